//! Reads the streams of some objects in order, from where it stopped.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use metrics::Gauge;
use milonga_client::{
    End, Entry, EntryKind, Log, MergedEntry, MergedReader, PassedWrite, StreamReader,
    StreamsBefore, Subscription, Unavailable,
};
use milonga_host::Host;
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use milonga_wire::{Position, Span, StreamId, StreamLink, Term};
use tokio::sync::oneshot;

use crate::metrics::playback_lag;

/// After a batch of at least this many records, the next one is read ahead: more are likely to
/// follow.
const LARGE_BATCH: usize = 512;

/// Source of the next batch.
#[allow(clippy::large_enum_variant)] // A playback has one, and nearly always the larger.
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
    streams: BTreeMap<StreamId, Position>,
    /// Has the same streams, if the playback serves a process.
    subscription: Option<Arc<Subscription>>,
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
        let options = log.options().clone().with_resolve_holes(true);
        Self {
            log: log.with_options(options),
            streams: BTreeMap::new(),
            subscription: None,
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

    /// Subscribes to the streams that are set from now on.
    pub(crate) fn subscribe(&mut self) -> Arc<Subscription> {
        let subscription = Arc::new(self.log.subscribe_as_writer());
        self.subscription = Some(Arc::clone(&subscription));
        subscription
    }

    /// Queries a confirmed end, and what the streams have below it.
    pub(crate) async fn query_end(&self) -> Result<End, Unavailable> {
        if let Some(subscription) = &self.subscription {
            return subscription.end().await;
        }
        // The reader asks for any others.
        let streams = self.streams.keys().take(STREAMS_PER_ENTRY_MAX);
        let streams: Vec<_> = streams.copied().collect();
        self.log.end_of(&streams).await
    }

    /// Sets the streams to read. New ones must have been replayed up to the same position.
    pub(crate) fn set_streams(&mut self, streams: impl IntoIterator<Item = (StreamId, Position)>) {
        self.streams = streams.into_iter().collect();
        if let Some(subscription) = &self.subscription {
            subscription.set_streams(self.streams.keys().copied());
        }
        self.reading = None;
        self.ready.clear();
    }

    /// Like [`Playback::set_streams`], but keeps the others, and does not visit them.
    pub(crate) fn add_streams(&mut self, streams: impl IntoIterator<Item = (StreamId, Position)>) {
        for (stream, start) in streams {
            self.streams.insert(stream, start);
            if let Some(subscription) = &self.subscription {
                subscription.add(stream);
            }
        }
        self.stop();
    }

    /// The number of streams, with those that an abandoned load has left in the subscription.
    pub(crate) fn stream_count(&self) -> usize {
        self.subscription
            .as_ref()
            .map_or(self.streams.len(), |it| it.stream_count())
    }

    /// Takes over the progress of another playback.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.applied = self.applied.max(other.applied);
    }

    /// Prepares to read up to `end`: up to the counter, since positions above it were not issued in
    /// its term (O5).
    pub(crate) fn begin(&mut self, end: &End) {
        if self.subscription.is_some() {
            self.begin_to(end.counter, end.term);
        } else {
            self.begin_after(end.counter, end.term, &end.streams);
        }
    }

    /// Like [`Playback::begin`], with the subscription of another playback, if it has these
    /// streams.
    pub(crate) fn begin_with(&mut self, subscription: &Subscription, end: &End) {
        if !self.streams.keys().all(|it| subscription.contains(*it)) {
            return self.begin(end);
        }
        let span = self.unread(end.counter, end.term);
        let reader = subscription.reader(&self.streams, span, end.term);
        self.start(reader, end.counter, end.term);
    }

    /// Prepares to read up to `own`, a record whose token named `before`.
    pub(crate) async fn begin_below(
        &mut self,
        own: Position,
        before: &StreamsBefore,
    ) -> Result<(), Unavailable> {
        let is_named = |stream: &StreamId| before.streams.iter().any(|it| it.stream == *stream);
        match &self.subscription {
            Some(subscription) if !self.streams.keys().all(is_named) => {
                subscription.learn_below(before.term, own).await?;
                self.begin_to(own, before.term);
            }
            Some(_) | None => self.begin_after(own, before.term, &before.streams),
        }
        Ok(())
    }

    /// Prepares to read up to `end`.
    pub(crate) fn begin_to(&mut self, end: Position, term: Term) {
        let Some(subscription) = &self.subscription else {
            return self.begin_after(end, term, &[]);
        };
        let reader = subscription.reader(&self.streams, self.unread(end, term), term);
        self.start(reader, end, term);
    }

    /// Like [`Playback::begin_to`], from the last positions of some streams. Visits all streams.
    fn begin_after(&mut self, end: Position, term: Term, last: &[StreamLink]) {
        let span = self.unread(end, term);
        let last = last.iter().map(|it| (it.stream, it.backpointers.clone()));
        let reader = MergedReader::new(&self.log, &self.streams, &last.collect(), span);
        self.start(reader, end, term);
    }

    fn unread(&self, end: Position, term: Term) -> Span {
        Span::new(self.next(term).min(end), end)
    }

    fn start(&mut self, reader: MergedReader, end: Position, term: Term) {
        self.ready.clear();
        self.set_lag(end.since(self.played));
        self.reading = Some((BatchSource::Here(reader), end, term));
    }

    /// Takes own writes in progress out of the read that has just been prepared.
    pub(crate) fn pass_own_writes(
        &mut self,
        may_pass: impl Fn(StreamId) -> bool,
    ) -> Vec<PassedWrite> {
        match &mut self.reading {
            Some((BatchSource::Here(reader), ..)) => reader.pass_own_writes(may_pass),
            Some(_) | None => vec![],
        }
    }

    /// True if no further read in the term of `write` covers its positions.
    pub(crate) fn is_beyond(&self, write: &PassedWrite) -> bool {
        write.span().end <= self.next(write.term())
    }

    /// Marks a record of a passed write as consumed.
    pub(crate) fn consume_passed(&mut self, position: Position) {
        self.applied = self.applied.max(Some(position));
    }

    /// Lets the subscription forget what was consumed.
    pub(crate) fn release_consumed(&self) {
        if let Some(subscription) = &self.subscription {
            subscription.release_below(self.term, self.played);
        }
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
                let later = |found: &MergedEntry| matches!(found.entry.kind, EntryKind::Data { term: written, .. } | EntryKind::Withheld { term: written, .. } if written > term);
                if let Some(first) = found.iter().position(later) {
                    let end = found[first].entry.position;
                    found.truncate(first);
                    let empty = Span::new(end, end);
                    let nothing =
                        MergedReader::new(&self.log, &BTreeMap::new(), &BTreeMap::new(), empty);
                    self.reading = Some((BatchSource::Here(nothing), end, term));
                }
                self.ready = found.into();
                Ok(true)
            }
            Ok(None) => {
                // A step back would cover the writes that were passed once more.
                (self.term, self.played) = (self.term, self.played).max((term, end));
                self.release_consumed();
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

/// True if `entry` is a record of `stream`, withheld or not.
pub(crate) fn is_in_stream(entry: &Entry, stream: StreamId) -> bool {
    let (EntryKind::Data { streams, .. } | EntryKind::Withheld { streams, .. }) = &entry.kind
    else {
        return false;
    };
    streams.iter().any(|link| link.stream == stream)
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
        let log = cluster.client(Role::Trusted);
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
        let writer = cluster.client(Role::Trusted);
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
        let log = cluster.client(Role::Trusted);
        let stream = StreamId([1; 16]);
        for _ in 0..3 {
            log.append_to("a", &[stream]).await.unwrap();
        }
        let mut playback = Playback::new(&log);
        playback.set_streams([(stream, Position::FIRST)]);
        let end = log.end_of(&[stream]).await.unwrap();
        playback.begin_to(Position(1), end.term);
        assert_eq!(all(&mut playback).await, [0]);
        playback.begin(&end);
        assert!(playback.fetch().await.unwrap());
        playback.advance();
        playback.stop();
        assert!(!playback.is_at(Position(1), end.term));
        assert!(playback.is_at(Position(2), end.term));
    }
}
