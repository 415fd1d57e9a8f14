//! Continues the input of a producer after an unknown outcome, without appending a record twice.
//!
//! Any subset of the slice in doubt may be in the log: a reader can complete one of its records
//! just before the only unit with the others fails. So each record is judged alone (4.6).
//!
//! A resume can be interrupted in the same way. Its records therefore join a stream that is named
//! after the saved append, and their stamps say which records of the input they are: each resume
//! has a session of its own, in which a request has the number of its first record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_wire::{Position, Session, Span, Stamp, StreamId, Term};

use crate::append::outcome::AppendError;
use crate::append::producer::Producer;
use crate::append::saved::{RecordOutcome, SavedAppend};
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::EntryKind;

/// The reason why it is not known which records of an input are in the log. Nothing was appended.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ResumeError {
    /// The log could not be read, or has too few copies of a record so far. Try again.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The position of the record with this number, counted from 0, cannot be read any more.
    #[error("the outcome of record {0} cannot be found: it was trimmed, or lost on every unit")]
    RecordUnknown(u64),
    /// An earlier resume may have appended a record at this position, which cannot be read.
    #[error("the records of an earlier resume cannot be found: position {0} is trimmed or lost")]
    ResumeUnknown(Position),
    /// The saved append has gaps, so no [`Producer`] made it. [`Log::resume`] finds its outcome.
    #[error("this is not the stamp of an ordered append; resume it without input")]
    Unordered,
    /// An earlier resume appended records to these streams. All resumes of an input are trimmed
    /// together, so call again with the same ones.
    #[error("an earlier resume of this input went to other streams; name the same ones again")]
    OtherStreams(Vec<StreamId>),
}

/// An interrupted input, and the records of it that are in the log. Records are numbered from 0;
/// all below [`ResumedInput::doubtful`] were appended before the interruption.
pub struct ResumedInput {
    doubtful: Range<u64>,
    producer: Producer,
    session: Session,
    found: RecordPositions,
}

impl Log {
    /// Finds out which records of an interrupted [`Producer`] are in the log, so that the others
    /// can be appended to `streams`. Any process may do this, and repeat it with the same `saved`
    /// after each interruption, but only one at a time.
    ///
    /// # Errors
    /// [`ResumeError`].
    pub fn resume_input<'a>(
        &'a self,
        saved: &'a SavedAppend,
        streams: &'a [StreamId],
    ) -> BoxFuture<'a, Result<ResumedInput, ResumeError>> {
        Box::pin(async move {
            let outcomes = self.resume(saved).await?;
            let start = outcomes.first().map_or(saved.before, |(record, _)| *record);
            let doubtful = start..start + outcomes.len() as u64;
            if !outcomes
                .iter()
                .map(|(record, _)| *record)
                .eq(doubtful.clone())
            {
                return Err(ResumeError::Unordered);
            }

            let mut found = RecordPositions::default();
            for (record, outcome) in outcomes {
                match outcome {
                    RecordOutcome::Appended(position) => found.insert(record, position),
                    RecordOutcome::NotAppended => {}
                    RecordOutcome::Unknown => return Err(ResumeError::RecordUnknown(record)),
                }
            }

            find_resumed(self, saved, streams, &mut found).await?;
            Ok(ResumedInput {
                doubtful,
                producer: self.producer(&[streams, &[saved.resume_stream()]].concat()),
                session: Session::new(&self.caller().name, self.host().random.id()),
                found,
            })
        })
    }
}

/// Adds the records that earlier resumes of `saved` appended. Reading their stream resolves
/// what those left half written, so the result is final.
async fn find_resumed(
    log: &Log,
    saved: &SavedAppend,
    wanted: &[StreamId],
    found: &mut RecordPositions,
) -> Result<(), ResumeError> {
    let stream = saved.resume_stream();
    let wanted: BTreeSet<StreamId> = wanted.iter().copied().collect();
    let end = log.end_of(&[stream]).await?;
    // If the sequencer does not know the stream, each trimmed position in the span is a doubt.
    let lowest = lowest_issued_after(log, saved, end.term).await;
    let span = Span::new(log.trimmed().await?.min(lowest), end.counter);

    let last = end.streams.first().map(|link| &link.backpointers);
    let mut reader = log.stream_reader(stream, span, last);
    while let Some(entries) = reader.next().await? {
        for entry in entries {
            match entry.kind {
                EntryKind::Data { stamp, streams, .. }
                | EntryKind::Withheld { stamp, streams, .. } => {
                    let all = streams.iter().map(|link| link.stream);
                    let earlier: BTreeSet<StreamId> = all.filter(|it| *it != stream).collect();
                    if earlier != wanted {
                        return Err(ResumeError::OtherStreams(Vec::from_iter(earlier)));
                    }
                    log.await_replicas(entry.position).await?;
                    let record = stamp.request.saturating_add(stamp.record.into());
                    found.insert(record, entry.position);
                }
                EntryKind::Junk { .. } => {}
                EntryKind::Trimmed
                | EntryKind::Collected
                | EntryKind::Unwritten
                | EntryKind::Unknown => {
                    return Err(ResumeError::ResumeUnknown(entry.position));
                }
            }
        }
    }
    Ok(())
}

/// A lower bound of the positions that were issued after those of `saved`, up to the term
/// `newest`. A later term may have started below the saved positions.
async fn lowest_issued_after(log: &Log, saved: &SavedAppend, newest: Term) -> Position {
    let tokens = saved.placed.iter().map(|it| (it.term, it.first));
    let (term, first) = tokens.max().unwrap_or_default();
    if term == newest {
        return first;
    }
    let next = log.layout_of(term.next()).await;
    next.map_or(Position::FIRST, |it| {
        it.layout.open_segment().start.min(first)
    })
}

impl ResumedInput {
    /// The numbers of the records whose outcome the interrupted append did not know.
    pub fn doubtful(&self) -> Range<u64> {
        self.doubtful.clone()
    }

    /// The position of a doubtful or later record, if it is known to be in the log.
    pub fn position_of(&self, record: u64) -> Option<Position> {
        self.found.position_of(record)
    }

    /// All such records with their positions, in the order of the input.
    pub fn positions(&self) -> impl Iterator<Item = (u64, Position)> + '_ {
        self.found
            .0
            .iter()
            .flat_map(|(first, span)| (*first..=u64::MAX).zip(span.positions()))
    }

    /// The number of the first record that is not in the log. Later ones may be.
    pub fn first_missing(&self) -> u64 {
        let mut record = self.doubtful.start;
        while self.has(record) {
            record += 1;
        }
        record
    }

    /// Appends those of `records` that are not in the log, in their order. `first` is the number of
    /// the first of them in the input. A record that was missing before one that survived now lies
    /// behind it.
    ///
    /// # Errors
    /// [`AppendError`], for a part of the records. Ignore its details, and call
    /// [`Log::resume_input`] with the original saved append again.
    pub async fn append(&mut self, first: u64, records: &[Bytes]) -> Result<(), AppendError> {
        let end = first + records.len() as u64;
        let mut next = first;
        while let Some(from) = (next..end).find(|record| !self.has(*record)) {
            next = (from..end).find(|record| self.has(*record)).unwrap_or(end);
            let missing = &records[(from - first) as usize..(next - first) as usize];
            let stamp = Stamp {
                session: self.session,
                request: from,
                record: 0,
            };

            let appended = self.producer.append_stamped(missing, Some(stamp)).await;
            let positions = match &appended {
                Ok(positions) => positions.iter().copied().map(Some).collect(),
                Err(error) => error.positions().to_vec(),
            };
            for (record, position) in (from..).zip(positions) {
                if let Some(position) = position {
                    self.found.insert(record, position);
                }
            }
            appended?;
        }
        Ok(())
    }

    fn has(&self, record: u64) -> bool {
        record < self.doubtful.start || self.position_of(record).is_some()
    }
}

/// Positions of records, by their numbers. Consecutive records at consecutive positions share an
/// entry, so that a long input takes little memory.
#[derive(Default)]
struct RecordPositions(BTreeMap<u64, Span>);

impl RecordPositions {
    fn insert(&mut self, record: u64, position: Position) {
        if self.position_of(record).is_some() {
            return;
        }
        match self.0.range_mut(..record).next_back() {
            Some((first, span)) if record - first == span.len() && span.end == position => {
                span.end = position.next();
            }
            Some(_) | None => {
                self.0.insert(record, Span::one(position));
            }
        }
    }

    fn position_of(&self, record: u64) -> Option<Position> {
        let (first, span) = self.0.range(..=record).next_back()?;
        let offset = record - first;
        (offset < span.len()).then(|| span.start.plus(offset))
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::Role;

    use super::*;
    use crate::testing::Cluster;

    /// 4.6: the records of all resumes are trimmed with the streams of the first.
    #[tokio::test(start_paused = true)]
    async fn a_resume_into_other_streams_than_the_one_before_is_refused() {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Trusted);
        let [a, b] = ["a", "b"].map(StreamId::of_name);
        let saved = SavedAppend {
            session: log.session(),
            request: 1,
            first: 0,
            placed: vec![],
            before: 0,
        };
        let streams = [a, b, saved.resume_stream()];
        log.append_batch(&["x".into()], &streams).await.unwrap();

        assert!(log.resume_input(&saved, &[b, a]).await.is_ok());
        for other in [&[a][..], &[]] {
            let refused = log.resume_input(&saved, other).await.err().unwrap();
            assert!(refused.to_string().contains("other streams"), "{refused}");
        }
    }
}
