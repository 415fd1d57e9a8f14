//! The last positions of every stream, in bounded memory.
//!
//! Pure. Dropped streams are reported as unknown, never as empty.
//!
//! - Q1 An answer with fewer than K positions means that the stream never had more. If the table
//!   has not seen the stream from its start, the answer is [`Backpointers::Unknown`] until K later
//!   positions are known.
//! - Q2 The table never exceeds its limit; the least recently used stream is dropped first.
//!
//! Source: Balakrishnan et al., *Tango* (SOSP '13), "Streaming CORFU".

use std::collections::BTreeMap;

use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, Position, StreamId, StreamTail};

/// Node that closes the ring: following `newer` from it leads from the oldest stream to the newest.
const RING: u32 = 0;

#[derive(Copy, Clone, Debug)]
struct LastPositions {
    /// Newest first; only the first `known` are valid.
    positions: [Position; BACKPOINTERS],
    known: u8,
    /// True if the stream has no earlier positions.
    whole: bool,
}

impl LastPositions {
    fn none(whole: bool) -> Self {
        Self {
            positions: [Position::FIRST; BACKPOINTERS],
            known: 0,
            whole,
        }
    }

    fn before(&self) -> Backpointers {
        let known = usize::from(self.known);
        if known == BACKPOINTERS || self.whole {
            Backpointers::Known(self.positions[..known].to_vec())
        } else {
            Backpointers::Unknown
        }
    }

    /// Adds the `count` positions from `first`, which are the newest now.
    fn advance(&mut self, first: Position, count: u32) {
        let fresh = (count as usize).min(BACKPOINTERS);
        self.positions.rotate_right(fresh);
        let newest = first.0 + u64::from(count) - 1;
        for (back, slot) in self.positions[..fresh].iter_mut().enumerate() {
            *slot = Position(newest - back as u64);
        }
        self.known = (usize::from(self.known) + fresh).min(BACKPOINTERS) as u8;
    }
}

#[derive(Clone, Debug)]
struct StreamNode {
    stream: StreamId,
    last: LastPositions,
    newer: u32,
    older: u32,
}

/// Bounded table of streams, in order of use.
#[derive(Clone, Debug)]
pub(crate) struct StreamTable {
    /// The ring's own node, then one per stream.
    nodes: Vec<StreamNode>,
    index: BTreeMap<StreamId, u32>,
    count_max: u32,
    /// True if streams that are not in the table have no entries.
    complete: bool,
}

impl StreamTable {
    /// An empty table of at most `count_max` streams (at least 1). `complete` if no other streams
    /// exist.
    pub(crate) fn new(count_max: u32, complete: bool) -> Self {
        let ring = StreamNode {
            stream: StreamId([0; 16]),
            last: LastPositions::none(false),
            newer: RING,
            older: RING,
        };
        Self {
            nodes: vec![ring],
            index: BTreeMap::new(),
            count_max: count_max.max(1),
            complete,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    /// From now on, streams that are not in the table may have entries.
    pub(crate) fn forget_completeness(&mut self) {
        self.complete = false;
    }

    /// Backpointers of the next entry in `stream`.
    pub(crate) fn before(&self, stream: StreamId) -> Backpointers {
        match self.index.get(&stream) {
            Some(index) => self.nodes[*index as usize].last.before(),
            None => LastPositions::none(self.complete).before(),
        }
    }

    /// Returns the backpointers of `first` in `stream`, then adds the `count` positions from
    /// `first`.
    pub(crate) fn take(&mut self, stream: StreamId, first: Position, count: u32) -> Backpointers {
        let index = match self.index.get(&stream) {
            Some(index) => {
                let index = *index;
                self.unlink(index);
                self.link_newest(index);
                index
            }
            None => self.insert(stream, LastPositions::none(self.complete)),
        };

        let last = &mut self.nodes[index as usize].last;
        let before = last.before();
        last.advance(first, count);
        before
    }

    /// Adds a stream with its tail; false, without a change, if it is in the table already.
    pub(crate) fn restore(&mut self, tail: &StreamTail) -> bool {
        if self.index.contains_key(&tail.stream) {
            return false;
        }

        let last = match &tail.last {
            Backpointers::Unknown => LastPositions::none(false),
            Backpointers::Known(positions) => {
                let mut last = LastPositions::none(true);
                for (slot, position) in last.positions.iter_mut().zip(positions) {
                    *slot = *position;
                    last.known += 1;
                }
                last
            }
        };
        self.insert(tail.stream, last);
        true
    }

    fn insert(&mut self, stream: StreamId, last: LastPositions) -> u32 {
        let node = StreamNode {
            stream,
            last,
            newer: RING,
            older: RING,
        };
        let index = if self.index.len() as u64 >= u64::from(self.count_max) {
            let dropped = self.drop_oldest();
            self.nodes[dropped as usize] = node;
            dropped
        } else {
            self.nodes.push(node);
            (self.nodes.len() - 1) as u32
        };

        self.index.insert(stream, index);
        self.link_newest(index);
        debug_assert!(self.index.len() as u64 <= u64::from(self.count_max), "Q2");
        index
    }

    /// Drops the least recently used stream and returns its free node.
    fn drop_oldest(&mut self) -> u32 {
        let oldest = self.nodes[RING as usize].newer;
        debug_assert_ne!(oldest, RING, "a full table has an oldest stream");
        self.unlink(oldest);
        self.index.remove(&self.nodes[oldest as usize].stream);
        self.complete = false; // Q1: a dropped stream is not empty.
        oldest
    }

    fn unlink(&mut self, index: u32) {
        let StreamNode { newer, older, .. } = self.nodes[index as usize];
        self.nodes[newer as usize].older = older;
        self.nodes[older as usize].newer = newer;
    }

    /// `older` of the ring's node is the newest stream, `newer` the oldest: following `newer` walks
    /// from old to new.
    fn link_newest(&mut self, index: u32) {
        let newest = self.nodes[RING as usize].older;
        self.nodes[newest as usize].newer = index;
        self.nodes[RING as usize].older = index;
        let node = &mut self.nodes[index as usize];
        (node.older, node.newer) = (newest, RING);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stream(number: u8) -> StreamId {
        StreamId([number; 16])
    }

    fn known(positions: &[u64]) -> Backpointers {
        Backpointers::Known(positions.iter().map(|p| Position(*p)).collect())
    }

    /// Q1, for a stream seen from its start.
    #[test]
    fn a_stream_remembers_its_last_positions_newest_first() {
        let mut streams = StreamTable::new(10, true);

        assert_eq!(streams.take(stream(1), Position(0), 1), known(&[]));
        assert_eq!(streams.take(stream(1), Position(5), 2), known(&[0]));
        assert_eq!(streams.take(stream(1), Position(9), 1), known(&[6, 5, 0]));
        assert_eq!(
            streams.take(stream(1), Position(20), 100),
            known(&[9, 6, 5, 0])
        );
        assert_eq!(streams.before(stream(1)), known(&[119, 118, 117, 116]));
    }

    /// Q1, H39: two positions known after an unknown past do not make a stream of two entries.
    #[test]
    fn an_unknown_past_stays_unknown_until_k_later_positions_are_known() {
        let mut streams = StreamTable::new(10, false);

        for position in 0..4 {
            assert_eq!(
                streams.take(stream(1), Position(position), 1),
                Backpointers::Unknown
            );
        }
        assert_eq!(streams.before(stream(1)), known(&[3, 2, 1, 0]));
        assert_eq!(
            streams.take(stream(2), Position(4), 4),
            Backpointers::Unknown
        );
        assert_eq!(streams.before(stream(2)), known(&[7, 6, 5, 4]));
    }

    /// Q1, Q2: a stream dropped from the table is unknown, and so is every one that was never
    /// there.
    #[test]
    fn the_stream_used_least_recently_is_dropped_and_unknown_from_then_on() {
        let mut streams = StreamTable::new(2, true);
        streams.take(stream(1), Position(0), 1);
        streams.take(stream(2), Position(1), 1);
        streams.take(stream(1), Position(2), 1);

        assert_eq!(streams.take(stream(3), Position(3), 1), known(&[]));

        assert_eq!(streams.before(stream(2)), Backpointers::Unknown);
        assert_eq!(streams.before(stream(9)), Backpointers::Unknown);
        assert_eq!(streams.before(stream(1)), known(&[2, 0]));
        assert_eq!(
            streams.take(stream(2), Position(4), 1),
            Backpointers::Unknown
        );
        assert_eq!(streams.before(stream(2)), Backpointers::Unknown);
    }

    #[test]
    fn a_restored_stream_goes_on_from_its_tail() {
        let mut streams = StreamTable::new(10, true);
        let tail = |number, last| StreamTail {
            stream: stream(number),
            last,
        };

        assert!(streams.restore(&tail(1, known(&[8, 3]))));
        assert!(streams.restore(&tail(2, Backpointers::Unknown)));
        assert!(!streams.restore(&tail(1, known(&[]))));

        assert_eq!(streams.take(stream(1), Position(9), 1), known(&[8, 3]));
        assert_eq!(streams.before(stream(1)), known(&[9, 8, 3]));
        assert_eq!(
            streams.take(stream(2), Position(10), 1),
            Backpointers::Unknown
        );
        assert_eq!(streams.before(stream(2)), Backpointers::Unknown);
    }

    proptest! {
        /// Q1, Q2, compared with the full history of every stream: an answer is true or unknown.
        #[test]
        fn an_answer_is_the_whole_truth_or_unknown(
            takes in prop::collection::vec((0_u8..8, 1_u32..7), 1..200),
            count_max in 1_u32..6,
            complete: bool,
        ) {
            let mut streams = StreamTable::new(count_max, complete);
            let mut truth: BTreeMap<u8, Vec<u64>> = BTreeMap::new();
            let mut next = 100;
            if !complete {
                (0..8).for_each(|number| { truth.insert(number, vec![u64::from(number)]); });
            }
            for (number, count) in takes {
                let history = truth.entry(number).or_default();
                let expected: Vec<u64> = history.iter().rev().take(BACKPOINTERS).copied().collect();
                let answer = streams.take(stream(number), Position(next), count);
                if answer != Backpointers::Unknown {
                    prop_assert_eq!(answer, known(&expected));
                }
                history.extend(next..next + u64::from(count));
                next += u64::from(count);
                prop_assert!(streams.len() <= count_max as usize);
            }
        }
    }
}
