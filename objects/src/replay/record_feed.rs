//! Reads the streams of some objects in order, from where it stopped.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use metrics::Gauge;
use milonga_client::{
    End, EntryKind, Log, MergedEntry, MergedReader, Options, StreamReader, Unavailable,
};
use milonga_host::Host;
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use milonga_wire::{Backpointers, Position, Span, StreamId, Term};
use tokio::sync::oneshot;

use crate::metrics::playback_lag;

/// After a batch of at least this many records, the next one is read ahead: more are likely to
/// follow.
const LARGE_BATCH: usize = 512;

/// Source of the next batch.
enum BatchSource {
    /// Reads it on request.
    Here(MergedReader),
    /// A task is reading it.
    Ahead(oneshot::Receiver<(MergedReader, FetchedBatch)>),
}

type FetchedBatch = Result<Option<Vec<MergedEntry>>, Unavailable>;

/// Progress in some streams: all their records below it were consumed, once and in order (O3).
pub(crate) struct Playback {
    log: Log,
    /// Each stream with the position from which it is needed.
    streams: Arc<BTreeMap<StreamId, Position>>,
    /// All records below it that were issued up to `term` were consumed.
    played: Position,
    term: Term,
    /// Position of the last consumed record.
    applied: Option<Position>,
    /// The read in progress, with its end and term.
    reading: Option<(BatchSource, Position, Term)>,
    /// Records that were read and not consumed yet.
    ready: VecDeque<MergedEntry>,
    lag: Gauge,
}

impl Playback {
    /// Starts before the first record, without streams.
    pub(crate) fn new(log: &Log) -> Self {
        // Holes must be filled before replay may pass them, whatever the client's options say.
        let options = Options {
            resolve_holes: true,
            ..log.options().clone()
        };
        Self {
            log: log.with_options(options),
            streams: Arc::default(),
            played: Position::FIRST,
            term: Term::GENESIS,
            applied: None,
            reading: None,
            ready: VecDeque::new(),
            lag: playback_lag(),
        }
    }

    #[allow(clippy::cast_precision_loss)]
    fn set_lag(&self, positions: u64) {
        self.lag.set(positions as f64);
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    /// Streams to query the sequencer for. None if there are more than a query may name.
    pub(crate) fn queried_streams(&self) -> Option<Vec<StreamId>> {
        let is_small = self.streams.len() <= STREAMS_PER_ENTRY_MAX;
        is_small.then(|| self.streams.keys().copied().collect())
    }

    /// Sets the streams to read. New ones must have been replayed up to the same position.
    pub(crate) fn set_streams(&mut self, streams: impl IntoIterator<Item = (StreamId, Position)>) {
        self.streams = Arc::new(streams.into_iter().collect());
        self.reading = None;
        self.ready.clear();
    }

    pub(crate) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Takes over the progress of another playback.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.applied = self.applied.max(other.applied);
    }

    /// Prepares to read up to `end`: up to the counter, since positions above it were not issued in
    /// its term (O5).
    pub(crate) fn begin(&mut self, end: &End) {
        let last = end
            .streams
            .iter()
            .map(|link| (link.stream, link.backpointers.clone()))
            .collect();
        self.begin_to(end.counter, end.term, last);
    }

    /// Prepares to read up to `end`. `last` holds the last positions of the streams.
    pub(crate) fn begin_to(
        &mut self,
        end: Position,
        term: Term,
        last: BTreeMap<StreamId, Backpointers>,
    ) {
        self.ready.clear();
        let behind = end.0.saturating_sub(self.played.0);
        self.set_lag(behind);
        let span = Span::new(self.next(term).min(end), end);
        let reader = MergedReader::new(&self.log, Arc::clone(&self.streams), last, span);
        self.reading = Some((BatchSource::Here(reader), end, term));
    }

    /// True if everything below `end` was consumed, perhaps in a later term.
    pub(crate) fn is_past(&self, end: &End) -> bool {
        (end.term, end.counter) <= (self.term, self.next(self.term)) && !self.has_begun()
    }

    /// True if records below `position` may be missing, for a sequencer of `term`.
    pub(crate) fn is_behind(&self, position: Position, term: Term) -> bool {
        term >= self.term && self.next(term) < position
    }

    /// End and term of the last read that was completed.
    pub(crate) fn reached(&self) -> (Position, Term) {
        (self.played, self.term)
    }

    /// End and term of the read in progress.
    pub(crate) fn target(&self) -> Option<(Position, Term)> {
        self.reading.as_ref().map(|(_, end, term)| (*end, *term))
    }

    /// True while a read is in progress.
    pub(crate) fn has_begun(&self) -> bool {
        self.reading.is_some()
    }

    /// Reads the next batch. Returns false once everything was read and consumed.
    ///
    /// After an error, begin again: all records before the failure were consumed. Dropping this
    /// future loses and repeats nothing.
    pub(crate) async fn fetch(&mut self) -> Result<bool, Unavailable> {
        if !self.ready.is_empty() {
            return Ok(true);
        }
        let Some((reading, end, term)) = &mut self.reading else {
            return Ok(false);
        };
        let end = *end;
        let term = *term;
        match reading.next(self.log.host()).await {
            Ok(Some(mut found)) => {
                // Records of a later term may lie at positions that this term issued but never
                // wrote. Not all streams were queried for those, so they are read after a `begin`
                // for that term.
                let later = |found: &MergedEntry| matches!(found.entry.kind, EntryKind::Data { term: written, .. } if written > term);
                if let Some(first) = found.iter().position(later) {
                    let end = found[first].entry.position;
                    found.truncate(first);
                    let streams = Arc::clone(&self.streams);
                    let empty = Span::new(end, end);
                    let nothing = MergedReader::new(&self.log, streams, BTreeMap::new(), empty);
                    self.reading = Some((BatchSource::Here(nothing), end, term));
                }
                self.ready = found.into();
                Ok(true)
            }
            Ok(None) => {
                (self.played, self.term) = (end, term);
                self.set_lag(0);
                self.reading = None;
                Ok(false)
            }
            Err(error) => {
                self.reading = None;
                Err(error)
            }
        }
    }

    /// The next record to consume.
    pub(crate) fn next_ready(&self) -> Option<&MergedEntry> {
        self.ready.front()
    }

    /// Marks the next record as consumed.
    pub(crate) fn advance(&mut self) {
        if let Some(found) = self.ready.pop_front()
            && found.entry.payload().is_some()
        {
            self.applied = Some(found.entry.position);
        }
    }

    /// True if `position` is the next one to read in `term`. A read that failed may have passed it.
    pub(crate) fn is_at(&self, position: Position, term: Term) -> bool {
        !self.has_begun() && self.term == term && self.next(term) == position
    }

    /// Marks the record at `position`, the next one, as consumed without reading it.
    pub(crate) fn pass(&mut self, position: Position) {
        self.applied = Some(position);
        self.played = position.next();
    }

    /// Discards everything that was not consumed.
    pub(crate) fn stop(&mut self) {
        self.reading = None;
        self.ready.clear();
    }

    /// Lowest possible position of the next record, for a sequencer of `term` (O5).
    ///
    /// Records that existed when a term ended lie below the next term's open segment, so consumed
    /// ones stay valid. But positions that were issued and never written are issued again.
    fn next(&self, term: Term) -> Position {
        let behind = self.applied.map_or(Position::FIRST, Position::next);
        if term == self.term {
            behind.max(self.played)
        } else {
            behind
        }
    }
}

/// Reads a stream from `from` up to its end.
pub(crate) async fn read_stream(
    log: &Log,
    stream: StreamId,
    from: Position,
) -> Result<StreamReader, Unavailable> {
    let end = log.end_of(&[stream]).await?;
    let span = Span::new(from.min(end.counter), end.counter);
    let last = end.streams.first().map(|link| &link.backpointers);
    Ok(log.stream_reader(stream, span, last))
}

impl BatchSource {
    /// Reads the next batch. Dropping this future loses nothing.
    async fn next(&mut self, host: &Host) -> FetchedBatch {
        let batch = match self {
            Self::Here(reader) => reader.next().await,
            Self::Ahead(receiver) => {
                let Ok((reader, batch)) = receiver.await else {
                    let why = "the read-ahead task was cancelled".to_owned();
                    return Err(Unavailable::Protocol(why));
                };
                *self = Self::Here(reader);
                batch
            }
        };
        if matches!(&batch, Ok(Some(found)) if found.len() >= LARGE_BATCH) {
            self.prefetch(host);
        }
        batch
    }

    /// Reads the next batch in a task of its own, while the current one is applied.
    fn prefetch(&mut self, host: &Host) {
        let (sender, receiver) = oneshot::channel();
        if let Self::Here(mut reader) = std::mem::replace(self, Self::Ahead(receiver)) {
            host.tasks.spawn(async move {
                let batch = reader.next().await;
                // The receiver is dropped if the playback was.
                let _ = sender.send((reader, batch));
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::Role;

    use super::*;
    use crate::testing::Cluster;

    async fn all(playback: &mut Playback) -> Vec<u64> {
        let mut positions = vec![];
        while playback.fetch().await.unwrap() {
            while let Some(found) = playback.next_ready() {
                positions.push(found.entry.position.0);
                playback.advance();
            }
        }
        positions
    }

    /// O3, O5: the sequencer had issued an unused position of one stream, so the other stream is
    /// not read. Then the term ends, and positions up to there are issued again, for both.
    #[tokio::test(start_paused = true)]
    async fn records_of_a_later_term_in_an_unread_stream_are_not_skipped() {
        let cluster = Cluster::new(2, 2, 2);
        let log = cluster.client(Role::Writer);
        let one = StreamId([1; 16]);
        let other = StreamId([2; 16]);
        for stream in [one, other] {
            log.append_to("a", &[stream]).await.unwrap();
        }
        let mut playback = Playback::new(&log);
        playback.set_streams([one, other].map(|it| (it, Position::FIRST)));
        playback.begin(&log.end_of(&[one, other]).await.unwrap());
        assert_eq!(all(&mut playback).await, [0, 1]);
        cluster.burn(4, &[one]);
        let end = log.end_of(&[one, other]).await.unwrap();

        cluster.restart_sequencer("q-0");
        cluster.next_term().await;
        let writer = cluster.client(Role::Writer);
        for stream in [other, one, other] {
            writer.append_to("b", &[stream]).await.unwrap();
        }
        playback.begin(&end);
        let mut positions = all(&mut playback).await;
        playback.begin(&log.end_of(&[one, other]).await.unwrap());
        positions.extend(all(&mut playback).await);
        assert_eq!(positions, [2, 3, 4]);
    }

    /// O3: a read consumed some records, and then failed. They are not taken for new ones.
    #[tokio::test(start_paused = true)]
    async fn records_consumed_by_a_failed_read_stay_consumed() {
        let cluster = Cluster::new(1, 2, 4);
        let log = cluster.client(Role::Writer);
        let stream = StreamId([1; 16]);
        for _ in 0..3 {
            log.append_to("a", &[stream]).await.unwrap();
        }
        let mut playback = Playback::new(&log);
        playback.set_streams([(stream, Position::FIRST)]);
        let end = log.end_of(&[stream]).await.unwrap();
        playback.begin_to(Position(1), end.term, BTreeMap::new());
        assert_eq!(all(&mut playback).await, [0]);
        playback.begin(&end);
        assert!(playback.fetch().await.unwrap());
        playback.advance();
        playback.stop();
        assert!(!playback.is_at(Position(1), end.term));
        assert!(playback.is_at(Position(2), end.term));
    }
}
