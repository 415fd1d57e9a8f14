//! The trim points of streams, and how far each has been applied to the records. Pure.
//!
//! A *sweep* passes the records of a stream below its trim point. A record is dead once the sweeps
//! of all its streams have passed it (GC-3). A start repeats all sweeps.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use milonga_wire::{Position, Span, StreamId, StreamTrim};

const LOWEST: StreamId = StreamId([0; 16]);

#[derive(Copy, Clone, Debug, Default)]
pub(super) struct TrimPoint {
    pub(super) to: Position,
    /// The sweep has passed all lower records.
    pub(super) swept: Position,
    /// Number of records below `swept` that stay, since they are live in another stream.
    shared: u64,
    /// Number of its last change, from 1.
    change: u64,
}

impl TrimPoint {
    /// No record of the stream is held below this position.
    pub(super) fn held_from(self) -> Position {
        if self.shared == 0 {
            self.swept
        } else {
            Position::FIRST
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct TrimPoints {
    points: BTreeMap<StreamId, TrimPoint>,
    by_change: BTreeMap<u64, StreamId>,
    changes: u64,
    /// Streams whose sweep is behind their trim point.
    unswept: VecDeque<StreamId>,
    /// Positions of records with several streams, paired with each stream that has swept them.
    passed: BTreeSet<(Position, StreamId)>,
    /// The highest trim point that any stream ever had.
    pub(super) highest: Position,
}

impl TrimPoints {
    pub(super) fn len(&self) -> usize {
        self.points.len()
    }

    pub(super) fn of(&self, stream: StreamId) -> TrimPoint {
        self.points.get(&stream).copied().unwrap_or_default()
    }

    pub(super) fn first_from(&self, from: StreamId) -> Option<StreamId> {
        self.points.range(from..).next().map(|(stream, _)| *stream)
    }

    /// All trim points, in the order of ids.
    pub(super) fn all(&self) -> impl Iterator<Item = StreamTrim> {
        self.points
            .iter()
            .map(|(&stream, &TrimPoint { to, .. })| StreamTrim { stream, to })
    }

    /// Trim points whose last change has at least the number `from`, with that number, in order.
    pub(super) fn changed_from(&self, from: u64) -> impl Iterator<Item = (u64, StreamTrim)> {
        self.by_change.range(from..).map(|(&change, &stream)| {
            let to = self.of(stream).to;
            (change, StreamTrim { stream, to })
        })
    }

    /// Raises a trim point, and never lowers one (GC-2).
    pub(super) fn raise(&mut self, StreamTrim { stream, to }: StreamTrim) {
        if to <= self.of(stream).to {
            return;
        }
        let point = self.points.entry(stream).or_default();
        if point.swept == point.to {
            self.unswept.push_back(stream);
        }
        point.to = to;
        self.highest = self.highest.max(to);
        self.note_change(stream);
    }

    /// Lists `stream` again for copiers: its trim point or the tail below it has changed.
    pub(super) fn note_change(&mut self, stream: StreamId) {
        if let Some(point) = self.points.get_mut(&stream) {
            self.by_change.remove(&point.change);
            self.changes += 1;
            point.change = self.changes;
            self.by_change.insert(point.change, stream);
        }
    }

    /// Drops a trim point, if it is the named one and no record is held below it (GC-10).
    pub(super) fn forget(&mut self, trim: StreamTrim) -> bool {
        let point = self.of(trim.stream);
        let is_empty = point.to == trim.to && point.held_from() == point.to;
        if is_empty {
            self.points.remove(&trim.stream);
            self.by_change.remove(&point.change);
        }
        is_empty
    }

    /// The next stream to sweep, and the positions to pass.
    pub(super) fn next_sweep(&self) -> Option<(StreamId, Span)> {
        let stream = *self.unswept.front()?;
        let point = self.of(stream);
        Some((stream, Span::new(point.swept, point.to)))
    }

    /// Records how far the sweep of [`TrimPoints::next_sweep`] got. Streams take turns.
    pub(super) fn note_swept(&mut self, to: Position) {
        if let Some(stream) = self.unswept.pop_front()
            && let Some(point) = self.points.get_mut(&stream)
        {
            point.swept = to;
            if to < point.to {
                self.unswept.push_back(stream);
            }
        }
    }

    /// Notes that `stream` has passed a record of `links` streams. True if all of them have.
    pub(super) fn pass(&mut self, stream: StreamId, position: Position, links: usize) -> bool {
        if links <= 1 {
            return true;
        }
        if self.passed.insert((position, stream))
            && let Some(point) = self.points.get_mut(&stream)
        {
            point.shared += 1;
        }
        self.count_passed(position) == links
    }

    /// The number of streams that have swept the record at `position`, which others still keep.
    pub(super) fn count_passed(&self, position: Position) -> usize {
        self.passed_in(Span::one(position)).count()
    }

    /// Forgets which streams have swept the records in `span`, since those are no longer held.
    pub(super) fn release(&mut self, span: Span) {
        for passed in self.passed_in(span).collect::<Vec<_>>() {
            self.passed.remove(&passed);
            if let Some(point) = self.points.get_mut(&passed.1) {
                point.shared -= 1;
            }
        }
    }

    fn passed_in(&self, span: Span) -> impl Iterator<Item = (Position, StreamId)> {
        self.passed
            .range((span.start, LOWEST)..)
            .copied()
            .take_while(move |(position, _)| *position < span.end)
    }
}
