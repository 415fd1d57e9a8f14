//! Reads a stream ahead of replay, for a record that usually follows closely.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{End, Entry, EntryKind, Log, StreamReader};
use milonga_host::Moment;
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, Position, Session, Span, StreamId, StreamLink};

use crate::codec::{ObjectRecord, TransactionOutcome, is_same_set};
use crate::error::PlayError;

/// Time for the writer of several records to append its next one. After it, replicas end the
/// attempt.
pub(crate) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Shortest and longest pause between two searches.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));
/// Positions of the first read, and the factor by which each read exceeds the one before.
const FIRST_WINDOW: u64 = 16;
const WINDOW_GROWTH: u64 = 4;

/// A record, with all of its streams.
pub(crate) struct StreamRecord {
    pub(crate) position: Position,
    pub(crate) session: Session,
    pub(crate) streams: Vec<StreamId>,
    pub(crate) payload: Bytes,
}

impl StreamRecord {
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        let EntryKind::Data {
            stamp,
            streams,
            payload,
            ..
        } = &entry.kind
        else {
            return None;
        };
        Some(Self {
            position: entry.position,
            session: stamp.session,
            streams: streams_of(streams),
            payload: payload.clone(),
        })
    }
}

pub(crate) fn streams_of(links: &[StreamLink]) -> Vec<StreamId> {
    links.iter().map(|link| link.stream).collect()
}

/// Returns the records of a stream in order and without a gap. It reads little at first, since the
/// stream may go on for gigabytes.
pub(crate) struct Lookahead {
    log: Log,
    stream: StreamId,
    /// The position after the last record that was returned.
    from: Position,
    window: u64,
    /// The end of the current pass, and the start of its next read.
    pass: Option<(End, Position)>,
    reader: Option<StreamReader>,
    ready: VecDeque<Entry>,
}

impl Lookahead {
    pub(crate) fn new(log: &Log, stream: StreamId, from: Position) -> Self {
        let options = log.options().clone().with_resolve_holes(true);
        Self {
            log: log.with_options(options),
            stream,
            from,
            window: FIRST_WINDOW,
            pass: None,
            reader: None,
            ready: VecDeque::new(),
        }
    }

    /// Limits the first read to this many positions.
    pub(crate) fn expecting(mut self, records: u64) -> Self {
        self.window = records.max(1);
        self
    }

    /// The next record; `None` at the end of the stream. A call after that confirms a new end.
    ///
    /// # Errors
    /// [`PlayError::Trimmed`] or [`PlayError::Lost`] if a record may be missing.
    pub(crate) async fn next(&mut self) -> Result<Option<StreamRecord>, PlayError> {
        loop {
            let Some(entry) = self.ready.pop_front() else {
                if Box::pin(self.fetch()).await? {
                    continue;
                }
                return Ok(None);
            };

            let confirmed = self.pass.as_ref().map(|(end, _)| end.term);
            match entry.kind {
                // A later term may also have written to positions that were just passed (O5).
                EntryKind::Data { term, .. } if Some(term) > confirmed => {
                    self.pass = None;
                    self.reader = None;
                    self.ready.clear();
                }
                EntryKind::Data { .. } => {
                    self.from = entry.position.next();
                    return Ok(StreamRecord::of(&entry));
                }
                EntryKind::Withheld { .. } => return Err(PlayError::Withheld(entry.position)),
                EntryKind::Junk { .. } => {}
                EntryKind::Trimmed | EntryKind::Collected => {
                    return Err(PlayError::Trimmed(entry.position));
                }
                EntryKind::Unknown | EntryKind::Unwritten => {
                    return Err(PlayError::Lost(entry.position));
                }
            }
        }
    }

    /// Like [`Lookahead::next`], but takes the record's cost from `bytes_left`, and returns `None`
    /// once those are used up.
    pub(crate) async fn next_within(
        &mut self,
        bytes_left: &mut usize,
    ) -> Result<Option<StreamRecord>, PlayError> {
        /// The least cost of a record.
        const RECORD_BYTES_MIN: usize = 4 << 10;
        if *bytes_left == 0 {
            return Ok(None);
        }
        let record = self.next().await?;
        let bytes = record.as_ref().map_or(0, |it| it.payload.len());
        *bytes_left = bytes_left.saturating_sub(bytes.max(RECORD_BYTES_MIN));
        Ok(record)
    }

    /// Takes one step towards more entries. Returns false at the end of a pass.
    async fn fetch(&mut self) -> Result<bool, PlayError> {
        if let Some(reader) = &mut self.reader
            && let Some(entries) = reader.next().await?
        {
            self.ready = entries.into();
            return Ok(true);
        }

        self.reader = None;
        let (end, start) = match self.pass.take() {
            Some(pass) => pass,
            None => (self.log.end_of(&[self.stream]).await?, self.from),
        };
        if start >= end.counter {
            return Ok(false);
        }

        let last = end.streams.first().map(|link| &link.backpointers);
        let are_few_left = matches!(last, Some(Backpointers::Known(named))
            if named.get(BACKPOINTERS - 1).is_none_or(|oldest| *oldest < start));
        let (stop, last) = if are_few_left || end.counter.since(start) <= self.window {
            (end.counter, last)
        } else {
            (start.plus(self.window), None)
        };
        let span = Span::new(start, stop);
        self.reader = Some(self.log.stream_reader(self.stream, span, last));
        self.window = self.window.saturating_mul(WINDOW_GROWTH);
        self.pass = Some((end, stop));
        Ok(true)
    }
}

/// Measures the silence of a writer. It outlasts callers that give up, or short deadlines would
/// keep a replica waiting forever.
///
/// After a wait has timed out, the timeout halves with each further one for a record that was
/// already in the log halfway through the first. So any number of dead writers cost two timeouts in
/// all. It does not drop to zero, since a live writer may have waited for a dead one.
#[derive(Default)]
pub(crate) struct WriterSilence {
    wait: Option<SuccessorWait>,
    /// The `end` of the last wait that timed out, and the divisor of the next timeout below it.
    overdue: Option<(End, u32)>,
}

/// A wait for the record that follows the one at `last`.
struct SuccessorWait {
    last: Position,
    since: Moment,
    divisor: u32,
    /// The end of the log halfway through the wait. Records below it get shorter timeouts.
    end: Option<End>,
}

impl WriterSilence {
    /// Pauses before the next search for the record that follows the one at `last`. Returns false
    /// once that has been missing for `timeout`.
    pub(crate) async fn pause(&mut self, log: &Log, last: Position, timeout: Duration) -> bool {
        let host = log.host();
        let wait = match &mut self.wait {
            Some(wait) if wait.last == last => wait,
            other => {
                other.insert(Box::pin(SuccessorWait::begin(log, last, self.overdue.as_ref())).await)
            }
        };

        let waited = host.clock.now().since(wait.since);
        if waited >= timeout / wait.divisor {
            if let Some(end) = wait.end.take() {
                self.overdue = Some((end, wait.divisor.saturating_mul(2)));
            }
            return false;
        }

        if wait.end.is_none() && waited >= timeout / 2 {
            wait.end = Box::pin(log.end()).await.ok();
        }
        let pause = (waited / 2).clamp(PAUSES.0, PAUSES.1);
        host.clock.sleep(host.random.jittered(pause)).await;
        true
    }
}

impl SuccessorWait {
    async fn begin(log: &Log, last: Position, overdue: Option<&(End, u32)>) -> Self {
        let mut wait = Self {
            last,
            since: log.host().clock.now(),
            divisor: 1,
            end: None,
        };
        // A later term issues unwritten positions again (O5).
        if let Some((end, divisor)) = overdue
            && last < end.counter
            && log
                .layout()
                .await
                .is_ok_and(|it| it.layout.term == end.term)
        {
            (wait.end, wait.divisor) = (Some(end.clone()), *divisor);
        }
        wait
    }
}

/// Searches `stream` for the first published outcome of the transaction at `of` in `streams`.
pub(crate) async fn find_decision(
    log: &Log,
    stream: StreamId,
    of: Position,
    streams: &[StreamId],
) -> Result<Option<TransactionOutcome>, PlayError> {
    next_decision(&mut Lookahead::new(log, stream, of.next()), of, streams).await
}

/// Like [`find_decision`] in the first of `streams`, but searches again until there is an outcome.
pub(crate) async fn await_published(
    log: &Log,
    of: Position,
    streams: &[StreamId],
) -> Result<TransactionOutcome, PlayError> {
    let mut ahead = Lookahead::new(log, streams[0], of.next());
    loop {
        log.host().clock.sleep(PAUSES.1).await;
        if let Some(verdict) = next_decision(&mut ahead, of, streams).await? {
            return Ok(verdict);
        }
    }
}

async fn next_decision(
    ahead: &mut Lookahead,
    of: Position,
    streams: &[StreamId],
) -> Result<Option<TransactionOutcome>, PlayError> {
    while let Some(record) = ahead.next().await? {
        let Ok(parsed) = ObjectRecord::parse(&record.payload) else {
            continue;
        };
        for (published, decision) in parsed.decisions(record.streams) {
            if decision.of == of && is_same_set(&published, streams) {
                return Ok(Some(decision.verdict));
            }
        }
    }
    Ok(None)
}
