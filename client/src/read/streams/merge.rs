//! Reads several streams as one sequence, in the order of the log.
//!
//! Streams whose positions a subscription has listed are read together. Each of the others is read
//! by itself, and the results are merged. Records of other streams are read only if the sequencer
//! does not know a stream's past.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use milonga_wire::{Backpointers, Position, Span, StreamId, Term};

use super::bulk::names_all_from;
use super::listed::{ListedReader, StreamPart};
use super::passed::PassedWrite;
use super::reader::StreamReader;
use super::scan::SCAN_POSITIONS;
use crate::append::own::OwnAppends;
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};

/// An entry that the reader of several streams must see.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MergedEntry {
    /// The stream that a trimmed entry concerns; `None` for other entries.
    pub of: Option<StreamId>,
    /// A record of at least one of the streams, or a lost or trimmed position.
    pub entry: Entry,
}

/// Reads several streams up to a common end. Dropping a pending call loses nothing.
pub struct MergedReader {
    log: Log,
    end: Position,
    /// The parts and the client's own appends, until the first call hands them to readers.
    parts: Vec<StreamPart>,
    own: Option<(Arc<OwnAppends>, Term)>,
    listed: ListedReader,
    listed_lane: MergeLane,
    readers: Vec<(StreamReader, MergeLane)>,
}

/// The entries of one reader that wait for their turn.
#[derive(Default)]
struct MergeLane {
    stream: Option<StreamId>,
    ready: VecDeque<Entry>,
    is_done: bool,
}

impl MergedReader {
    /// Reads the entries in `span` of the streams in `starts`, each from its position on. `last`
    /// holds the last positions of the streams that the caller asked the sequencer for. Sends
    /// nothing yet.
    ///
    /// This visits every stream. For repeated reads of many, use
    /// [`Subscription::reader`](crate::Subscription::reader).
    pub fn new(
        log: &Log,
        starts: &BTreeMap<StreamId, Position>,
        last: &BTreeMap<StreamId, Backpointers>,
        span: Span,
    ) -> Self {
        let parts = starts.iter().map(|(stream, start)| StreamPart {
            stream: *stream,
            from: span.start.max(*start),
            last: last.get(stream).cloned(),
            positions: None,
        });
        Self::of_parts(log, parts.collect(), span.end, None)
    }

    pub(crate) fn of_parts(
        log: &Log,
        mut parts: Vec<StreamPart>,
        end: Position,
        own: Option<(Arc<OwnAppends>, Term)>,
    ) -> Self {
        parts.retain(|part| part.from < end);
        Self {
            log: log.clone(),
            end,
            parts,
            own,
            listed: ListedReader::default(),
            listed_lane: MergeLane::default(),
            readers: vec![],
        }
    }

    /// Leaves out each stream whose only unread records are those of one
    /// [`Log::append_passable`] in progress, if `may_pass` agrees. Returns those writes: the caller
    /// must get their entries from them.
    ///
    /// It has an effect only before the first read, and only for the reader of a
    /// [`Log::subscribe_as_writer`].
    pub fn pass_own_writes(&mut self, may_pass: impl Fn(StreamId) -> bool) -> Vec<PassedWrite> {
        let find = |part: &StreamPart| {
            let (own, term) = self.own.as_ref()?;
            let [span] = part.positions.as_deref()? else {
                return None;
            };
            let write = PassedWrite(own.find_passable(*term, *span)?);
            (write.stream() == part.stream && may_pass(part.stream)).then_some(write)
        };

        let mut passed = vec![];
        self.parts
            .retain(|part| find(part).map(|it| passed.push(it)).is_none());
        passed
    }

    /// The next entries, at least one, or `None` at the end.
    ///
    /// # Errors
    /// [`Unavailable`]. Call again to continue.
    pub async fn next(&mut self) -> Result<Option<Vec<MergedEntry>>, Unavailable> {
        self.read_next().await
    }

    fn read_next(&mut self) -> BoxFuture<'_, Result<Option<Vec<MergedEntry>>, Unavailable>> {
        Box::pin(async move {
            if !self.parts.is_empty() {
                self.ask_last_positions().await?;
                self.assign_parts();
            }

            while self.listed_lane.ready.is_empty() && !self.listed.is_done() {
                let (entries, doubted) = self.listed.next(&self.log).await?;
                self.listed_lane.ready = entries.into();
                self.open_readers(doubted);
            }
            self.listed_lane.is_done = self.listed.is_done();

            let starved = self.readers.iter_mut().filter(|(_, it)| it.is_starved());
            let fills: Vec<_> = starved.map(|(reader, lane)| lane.fill(reader)).collect();
            join_all(fills)
                .await
                .into_iter()
                .collect::<Result<(), _>>()?;

            let lanes = self.readers.iter_mut().map(|(_, lane)| lane);
            let merged = merge(lanes.chain([&mut self.listed_lane]).collect());
            Ok((!merged.is_empty()).then_some(merged))
        })
    }

    /// Asks for the last positions that the caller did not have. The end was issued already, so the
    /// answers need no confirmation.
    async fn ask_last_positions(&mut self) -> Result<(), Unavailable> {
        let mut lacking: Vec<_> = self
            .parts
            .iter_mut()
            .filter(|it| it.last.is_none())
            .collect();
        for parts in lacking.chunks_mut(STREAMS_PER_ENTRY_MAX) {
            let streams: Vec<_> = parts.iter().map(|part| part.stream).collect();
            let end = self.log.unconfirmed_end_of(&streams).await?;
            for (part, link) in parts.iter_mut().zip(end.streams) {
                part.last = Some(link.backpointers);
            }
        }
        Ok(())
    }

    fn assign_parts(&mut self) {
        let mut parts = std::mem::take(&mut self.parts);
        // Each stream with an unknown past would scan the same positions, so they share one scan.
        let is_unknown =
            |it: &StreamPart| it.positions.is_none() && it.last == Some(Backpointers::Unknown);
        let unknown = parts.iter().filter(|it| is_unknown(it)).count() as u64;
        for part in parts.iter_mut().filter(|it| is_unknown(it)) {
            let span = Span::new(part.from, self.end);
            if span.len() <= SCAN_POSITIONS * (unknown - 1) {
                part.positions = Some(vec![span]);
            }
        }
        let (listed, others) = parts.into_iter().partition(|it| it.positions.is_some());
        self.listed = ListedReader::new(listed, self.own.take());
        self.open_readers(others);
    }

    fn open_readers(&mut self, parts: Vec<StreamPart>) {
        for part in parts {
            let span = Span::new(part.from, self.end);
            let last = part.last.and_then(|last| last_in(span, last));
            let reader = StreamReader::new(&self.log, part.stream, span, last);
            let lane = MergeLane {
                stream: Some(part.stream),
                ..MergeLane::default()
            };
            self.readers.push((reader, lane));
        }
    }
}

/// The last positions of a stream for a reader of `span`, from those at a later time. `None` if
/// newer positions may have displaced some that it needs.
fn last_in(span: Span, mut last: Backpointers) -> Option<Backpointers> {
    if let Backpointers::Known(named) = &mut last
        && named.first() >= Some(&span.end)
    {
        if !names_all_from(named, span.start) {
            return None;
        }
        named.retain(|position| *position < span.end);
    }
    Some(last)
}

impl MergeLane {
    fn is_starved(&self) -> bool {
        self.ready.is_empty() && !self.is_done
    }

    async fn fill(&mut self, reader: &mut StreamReader) -> Result<(), Unavailable> {
        match reader.next().await? {
            Some(entries) => self.ready = entries.into(),
            None => self.is_done = true,
        }
        Ok(())
    }

    /// The rank of the next entry. A gap comes before a record at the same position, which another
    /// of its streams may have kept.
    fn next_rank(&self) -> Option<(Position, bool)> {
        let entry = self.ready.front()?;
        Some((entry.position, entry.time_ms().is_some()))
    }
}

/// Merges all lanes in order, each record once, up to the point where one of them must be refilled.
/// None is starved at first.
fn merge(mut lanes: Vec<&mut MergeLane>) -> Vec<MergedEntry> {
    lanes.retain(|lane| !lane.ready.is_empty());
    if let [lane] = &mut lanes[..] {
        let stream = lane.stream;
        let entries = lane.ready.drain(..);
        return entries.map(|entry| found(stream, entry)).collect();
    }

    let mut merged = vec![];
    while !lanes.iter().any(|lane| lane.is_starved())
        && let Some(next) = lanes.iter().filter_map(|lane| lane.next_rank()).min()
    {
        let (_, is_record) = next;
        let due = lanes.iter_mut().filter(|it| it.next_rank() == Some(next));
        for (number, lane) in due.enumerate() {
            let entry = lane.ready.pop_front().filter(|_| number == 0 || !is_record);
            merged.extend(entry.map(|entry| found(lane.stream, entry)));
        }
    }
    merged
}

fn found(stream: Option<StreamId>, entry: Entry) -> MergedEntry {
    let of = stream.filter(|_| entry.kind == EntryKind::Trimmed);
    MergedEntry { of, entry }
}

#[cfg(test)]
mod tests {
    use milonga_wire::Role;
    use proptest::prelude::*;

    use super::*;
    use crate::End;
    use crate::testing::Cluster;

    fn stream(number: u8) -> StreamId {
        StreamId([number; 16])
    }

    /// Reads all entries of the streams that `end` names.
    fn reader(log: &Log, end: &End) -> MergedReader {
        let links = || end.streams.iter();
        let starts = links().map(|link| (link.stream, Position::FIRST));
        let last = links().map(|link| (link.stream, link.backpointers.clone()));
        let span = Span::new(Position::FIRST, end.counter);
        MergedReader::new(log, &starts.collect(), &last.collect(), span)
    }

    async fn all(mut together: MergedReader) -> Vec<u64> {
        let mut positions = vec![];
        while let Some(some) = together.next().await.unwrap() {
            positions.extend(some.into_iter().map(|found| found.entry.position.0));
        }
        positions
    }

    /// Each record is returned once and in order, from a short or a long part of the log.
    #[tokio::test(start_paused = true)]
    async fn several_streams_come_as_one_sequence_and_nothing_twice() {
        for gap in [0, 9_000] {
            let cluster = Cluster::new(2, 2, 4);
            let log = cluster.client(Role::Trusted);
            let mut expected = vec![];
            for number in 0..24_u8 {
                let streams: Vec<_> = (1..4).filter(|s| number % 4 >= s - 1).map(stream).collect();
                let position = log.append_to("a", &streams).await.unwrap();
                if streams.contains(&stream(2)) || streams.contains(&stream(3)) {
                    expected.push(position.0);
                }
            }
            if gap > 0 {
                cluster.burn(gap, &[]);
            }
            let end = log.end_of(&[stream(2), stream(3)]).await.unwrap();
            let together = reader(&log, &end);
            assert_eq!(all(together).await, expected);
        }
    }

    /// Large entries of other streams are not transferred.
    #[tokio::test(start_paused = true)]
    async fn where_entries_are_large_each_stream_is_read_by_itself() {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Trusted);
        for number in 0..100 {
            let stream = stream(if number % 10 < 2 { number % 10 } else { 9 });
            log.append_to(vec![0; 8 << 10], &[stream]).await.unwrap();
        }
        let end = log.end_of(&[stream(0), stream(1)]).await.unwrap();
        // Each read returns one entry.
        let log = log.with_options(crate::Options {
            read_bytes: 1,
            ..log.options().clone()
        });
        let before = cluster.seen("u", "read");
        let together = reader(&log, &end);
        assert_eq!(all(together).await.len(), 20);
        let reads = cluster.seen("u", "read") - before;
        assert!(reads < 50, "{reads} reads");
    }

    /// Regression: a process with 5,000 objects read large records of others 2,000 times.
    #[tokio::test(start_paused = true)]
    async fn many_streams_read_large_entries_of_others_at_most_once() {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Trusted);
        for number in [0; 30].into_iter().chain([7]) {
            log.append_to(vec![0; 100 << 10], &[stream(number)])
                .await
                .unwrap();
        }
        let span = Span::new(Position::FIRST, log.end().await.unwrap().counter);
        // Each read returns one entry.
        let log = log.with_options(crate::Options {
            read_bytes: 1,
            ..log.options().clone()
        });
        for (streams, is_known, reads_max) in [(200, true, 1), (8, true, 1), (200, false, 31)] {
            if !is_known {
                (1..=streams).for_each(|number| cluster.forget_stream(stream(number)));
                cluster.next_term().await;
            }
            let starts = (1..=streams).map(|number| (stream(number), Position::FIRST));
            let before = cluster.seen("u", "read");
            let together = MergedReader::new(&log, &starts.collect(), &BTreeMap::new(), span);
            assert_eq!(all(together).await, [30]);
            let reads = cluster.seen("u", "read") - before;
            assert!(reads <= reads_max, "{streams} streams, {reads} reads");
        }
    }

    /// C9: a trim is not reported for a stream that lost nothing.
    #[tokio::test(start_paused = true)]
    async fn a_trim_is_reported_for_the_stream_that_it_touched() {
        let cluster = Cluster::new(2, 2, 4);
        let log = cluster.client(Role::Control);
        log.append_to("a", &[stream(1)]).await.unwrap();
        log.append_to("a", &[stream(2)]).await.unwrap();
        for _ in 0..4 {
            log.append_to("a", &[stream(1)]).await.unwrap();
        }
        log.trim(Position(1)).await.unwrap();
        let end = log.end_of(&[stream(1), stream(2)]).await.unwrap();
        let mut together = reader(&log, &end);
        let mut reported = vec![];
        while let Some(some) = together.next().await.unwrap() {
            reported.extend(
                some.into_iter()
                    .map(|found| (found.of, found.entry.position.0)),
            );
        }
        let own = (1..6).map(|position| (None, position));
        let mut expected = vec![(Some(stream(1)), 0)];
        expected.extend(own);
        assert_eq!(reported, expected);
    }

    proptest! {
        /// Merging keeps the order, and neither repeats nor drops a record.
        #[test]
        fn merging_keeps_order_and_loses_nothing(lanes in prop::collection::vec(prop::collection::btree_set(0_u64..30, 0..12), 1..4)) {
            let entry = |position: &u64| Entry {
                position: Position(*position),
                kind: EntryKind::Data { term: milonga_wire::Term::GENESIS, stamp: milonga_wire::Stamp { session: milonga_wire::Session([0; 16]), request: 0, record: 0 }, time_ms: 0, streams: vec![], payload: bytes::Bytes::new() },
            };
            let mut made: Vec<MergeLane> = (0_u8..).zip(&lanes).map(|(number, positions)| MergeLane {
                stream: Some(stream(number)),
                ready: positions.iter().map(entry).collect(),
                is_done: true,
            }).collect();
            let all: std::collections::BTreeSet<u64> = lanes.into_iter().flatten().collect();
            let merged: Vec<u64> = merge(made.iter_mut().collect()).iter().map(|found| found.entry.position.0).collect();
            prop_assert_eq!(merged, all.into_iter().collect::<Vec<_>>());
        }
    }
}
