//! Reads several streams as one sequence, in the order of the log.
//!
//! A short part of the log is scanned once for all streams. In a long part, and where entries are
//! large, each stream is read by itself, and the results are merged.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{Backpointers, Position, Span, StreamId};

use super::reader::StreamReader;
use super::scan::{SCAN_POSITIONS, are_large, mean_bytes};
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::{Entry, EntryKind};

/// A scan of this many positions, or bytes, costs about as much as a read of one stream through the
/// indexes.
const LANE_POSITIONS: u64 = 128;
const LANE_BYTES: u64 = 128 << 10;

/// The streams that one read asks for. A process may follow thousands, so a short read must not
/// visit them all.
struct WantedStreams {
    starts: Arc<BTreeMap<StreamId, Position>>,
    last: BTreeMap<StreamId, Backpointers>,
    /// The part of the log that is left to read.
    rest: Span,
}

impl WantedStreams {
    /// Position from which a stream is read; `None` if it is known to have no entry in the rest.
    fn first_position(&self, stream: StreamId, start: Position) -> Option<Position> {
        let from = start.max(self.rest.start);
        let has_new = match self.last.get(&stream) {
            Some(Backpointers::Known(named)) => named.first().is_some_and(|last| *last >= from),
            Some(Backpointers::Unknown) | None => true,
        };
        (has_new && from < self.rest.end).then_some(from)
    }

    /// Streams that may have entries in the rest, with their first positions.
    fn pending_streams(&self) -> impl Iterator<Item = (StreamId, Position)> {
        let starts = self.starts.iter().take_while(|_| !self.rest.is_empty());
        starts.filter_map(|(stream, start)| Some((*stream, self.first_position(*stream, *start)?)))
    }

    /// Removes the positions below all pending streams from the rest.
    fn skip_to_first(&mut self) {
        let mut first = self.rest.end;
        for (_, from) in self.pending_streams() {
            first = first.min(from);
            if first == self.rest.start {
                break;
            }
        }
        self.rest.start = first;
    }

    /// True if enough streams share the rest that one scan is cheaper than a read of each.
    fn is_scan_cheaper(&self) -> bool {
        // Without last positions there may be thousands of streams, and each would need a query.
        let per_stream = if self.last.is_empty() {
            SCAN_POSITIONS
        } else {
            LANE_POSITIONS
        };
        let further = self.rest.len().saturating_sub(SCAN_POSITIONS);
        self.has_pending(further / per_stream + 2)
    }

    /// Like [`WantedStreams::is_scan_cheaper`], if the rest has entries like these.
    fn is_scan_cheaper_after(&self, entries: &[Entry]) -> bool {
        let bytes = self.rest.len().saturating_mul(mean_bytes(entries));
        !are_large(entries) || self.has_pending(bytes / LANE_BYTES + 1)
    }

    fn has_pending(&self, streams_min: u64) -> bool {
        let needed = usize::try_from(streams_min).unwrap_or(usize::MAX);
        self.pending_streams().take(needed).count() == needed
    }

    /// Selects the entries of these streams. `entries` begin at `rest.start`, and none is trimmed.
    fn select_entries(&self, mut entries: Vec<Entry>) -> Vec<MergedEntry> {
        entries.retain(|entry| match &entry.kind {
            EntryKind::Data { streams, .. } => streams.iter().any(|link| {
                let start = self.starts.get(&link.stream);
                let from = start.and_then(|start| self.first_position(link.stream, *start));
                from.is_some_and(|from| from <= entry.position)
            }),
            EntryKind::Unknown | EntryKind::Unwritten => true,
            EntryKind::Junk { .. } | EntryKind::Trimmed | EntryKind::Collected => false,
        });
        let found = |entry| MergedEntry { of: None, entry };
        entries.into_iter().map(found).collect()
    }

    fn open_lanes(&self, log: &Log) -> Vec<StreamLane> {
        let lane = |(stream, from)| {
            let span = Span::new(from, self.rest.end);
            let last = self.last.get(&stream);
            StreamLane {
                stream,
                reader: StreamReader::new(log, stream, span, last.cloned()),
                ready: VecDeque::new(),
                is_done: false,
            }
        };
        self.pending_streams().map(lane).collect()
    }
}

/// An entry that the reader of several streams must see.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MergedEntry {
    /// The stream that a trimmed entry concerns; `None` for all of them.
    pub of: Option<StreamId>,
    /// A record of at least one of the streams, or a lost or trimmed position.
    pub entry: Entry,
}

/// Reads several streams up to a common end. Dropping a pending call loses nothing.
pub struct MergedReader {
    log: Log,
    plan: MergePlan,
}

enum MergePlan {
    /// Read every position once. None was trimmed so far.
    Scan {
        wanted: WantedStreams,
        prefers_lanes: bool,
    },
    /// Read each stream by itself.
    Lanes(Vec<StreamLane>),
}

struct StreamLane {
    stream: StreamId,
    reader: StreamReader,
    ready: VecDeque<Entry>,
    is_done: bool,
}

impl MergedReader {
    /// Reads the entries in `span` of the streams in `starts`, each from its position on. `last`
    /// holds the last positions of the streams that the caller asked the sequencer for. Sends
    /// nothing yet.
    pub fn new(
        log: &Log,
        starts: Arc<BTreeMap<StreamId, Position>>,
        last: BTreeMap<StreamId, Backpointers>,
        span: Span,
    ) -> Self {
        let rest = span;
        let mut wanted = WantedStreams { starts, last, rest };
        wanted.skip_to_first();
        let plan = if wanted.is_scan_cheaper() {
            MergePlan::Scan {
                wanted,
                prefers_lanes: false,
            }
        } else {
            MergePlan::Lanes(wanted.open_lanes(log))
        };
        Self {
            log: log.clone(),
            plan,
        }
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
            if let MergePlan::Scan {
                wanted,
                prefers_lanes,
            } = &mut self.plan
            {
                while !wanted.rest.is_empty() && !*prefers_lanes {
                    let some = self.log.read_some(wanted.rest).await?;
                    if some
                        .iter()
                        .any(|entry| matches!(entry.kind, EntryKind::Trimmed))
                    {
                        break;
                    }
                    // Without an entry, a later term has begun, and the rest was never written.
                    let end = some.last().map(|entry| entry.position.next());
                    *prefers_lanes = !wanted.is_scan_cheaper_after(&some);
                    let picked = wanted.select_entries(some);
                    wanted.rest.start = end.unwrap_or(wanted.rest.end);
                    if !picked.is_empty() {
                        return Ok(Some(picked));
                    }
                }
                // A gap in one stream must be reported before all later entries of any stream, so
                // each is read by itself from here on.
                let mut lanes = wanted.open_lanes(&self.log);
                // Otherwise each would scan the same positions again.
                for lane in &mut lanes {
                    lane.reader.scan_positions = 0;
                }
                self.plan = MergePlan::Lanes(lanes);
            }
            let MergePlan::Lanes(lanes) = &mut self.plan else {
                return Ok(None);
            };
            let filled = join_all(lanes.iter_mut().map(StreamLane::fill)).await;
            filled.into_iter().collect::<Result<(), _>>()?;
            let merged = merge(lanes);
            Ok((!merged.is_empty()).then_some(merged))
        })
    }
}

impl StreamLane {
    async fn fill(&mut self) -> Result<(), Unavailable> {
        if self.ready.is_empty() && !self.is_done {
            match self.reader.next().await? {
                Some(entries) => self.ready = entries.into(),
                None => self.is_done = true,
            }
        }
        Ok(())
    }

    fn next_at(&self) -> Option<Position> {
        self.ready.front().map(|entry| entry.position)
    }
}

/// Merges all lanes in order, each record once, up to the point where one of them must be refilled.
fn merge(lanes: &mut [StreamLane]) -> Vec<MergedEntry> {
    if let [lane] = lanes {
        let stream = lane.stream;
        let entries = lane.ready.drain(..);
        return entries.map(|entry| found(stream, entry)).collect();
    }
    let mut merged = vec![];
    loop {
        if lanes
            .iter()
            .any(|lane| lane.ready.is_empty() && !lane.is_done)
        {
            return merged;
        }
        let Some(next) = lanes.iter().filter_map(StreamLane::next_at).min() else {
            return merged;
        };
        let mut is_added = false;
        for lane in lanes.iter_mut().filter(|lane| lane.next_at() == Some(next)) {
            let Some(entry) = lane.ready.pop_front() else {
                continue;
            };
            let is_data = matches!(entry.kind, EntryKind::Data { .. });
            if !(is_data && is_added) {
                merged.push(found(lane.stream, entry));
            }
            is_added |= is_data;
        }
    }
}

fn found(stream: StreamId, entry: Entry) -> MergedEntry {
    let of = matches!(entry.kind, EntryKind::Trimmed).then_some(stream);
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
        MergedReader::new(log, Arc::new(starts.collect()), last.collect(), span)
    }

    async fn all(mut together: MergedReader) -> Vec<u64> {
        let mut positions = vec![];
        while let Some(some) = together.next().await.unwrap() {
            positions.extend(some.into_iter().map(|found| found.entry.position.0));
        }
        positions
    }

    /// Each record is returned once and in order, whether the log is scanned or each stream is read
    /// by itself.
    #[tokio::test(start_paused = true)]
    async fn several_streams_come_as_one_sequence_and_nothing_twice() {
        for gap in [0, 9_000] {
            let cluster = Cluster::new(2, 2, 4);
            let log = cluster.client(Role::Writer);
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
            assert_eq!(matches!(together.plan, MergePlan::Scan { .. }), gap == 0);
            assert_eq!(all(together).await, expected);
        }
    }

    /// Large entries of other streams are not transferred.
    #[tokio::test(start_paused = true)]
    async fn where_entries_are_large_each_stream_is_read_by_itself() {
        let cluster = Cluster::new(1, 1, 1);
        let log = cluster.client(Role::Writer);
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
        let log = cluster.client(Role::Writer);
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
        for (streams, reads_max) in [(200, 31), (8, 10)] {
            let starts = (1..=streams).map(|number| (stream(number), Position::FIRST));
            let before = cluster.seen("u", "read");
            let together =
                MergedReader::new(&log, Arc::new(starts.collect()), BTreeMap::new(), span);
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
            let cluster = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
            let log = cluster.block_on(async { Cluster::new(1, 1, 4).client(Role::Writer) });
            let entry = |position: &u64| Entry {
                position: Position(*position),
                kind: EntryKind::Data { term: milonga_wire::Term::GENESIS, stamp: milonga_wire::Stamp { session: milonga_wire::Session([0; 16]), request: 0, record: 0 }, time_ms: 0, streams: vec![], payload: bytes::Bytes::new() },
            };
            let mut made: Vec<StreamLane> = (0_u8..).zip(&lanes).map(|(number, positions)| StreamLane {
                stream: stream(number),
                reader: StreamReader::new(&log, stream(number), Span::new(Position(0), Position(0)), None),
                ready: positions.iter().map(entry).collect(),
                is_done: true,
            }).collect();
            let all: std::collections::BTreeSet<u64> = lanes.into_iter().flatten().collect();
            let merged: Vec<u64> = merge(&mut made).iter().map(|found| found.entry.position.0).collect();
            prop_assert_eq!(merged, all.into_iter().collect::<Vec<_>>());
        }
    }
}
