//! The log of the objects and its copy, and what a new process can load from either.

use crate::entry::{Bits, Position};

/// An object, and its stream.
pub type ObjectId = u8;
pub(super) const OBJECTS_MAX: usize = 3;

/// The first position that the stream of each object keeps.
pub(super) type TrimPoints = [Position; OBJECTS_MAX];

/// The state of the world.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct ObjectLog {
    pub(super) records: Vec<ObjectRecord>,
    pub(super) trim_points: TrimPoints,
    /// The object that the retention task has replayed, and the position up to which it did.
    pub(super) replayed: Option<(ObjectId, Position)>,
    pub(super) mirror: MirrorState,
}

/// A record of the log.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum ObjectRecord {
    /// It is a plain update if both objects are the same.
    Transaction { reads: ObjectId, writes: ObjectId },
    /// The outcome of the transaction at `of`, in the stream of the object that it writes.
    Outcome { of: Position, writes: ObjectId },
    /// The state of `object` below `as_of`. Its stream is another one, which is not trimmed here.
    Snapshot { object: ObjectId, as_of: Position },
}

/// The copy, and the memory of its copier.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub(super) struct MirrorState {
    pub(super) end: Position,
    pub(super) tombstones: Bits,
    pub(super) trim_points: TrimPoints,
    /// The end from which on the copy may be used.
    pub(super) consistent_from: Position,
    pub(super) copier: CopierMemory,
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub(super) struct CopierMemory {
    /// The next position has read as a tombstone, before the other fields were fetched.
    pub(super) has_met_tombstone: bool,
    pub(super) trim_points: Option<TrimPoints>,
    pub(super) source_end: Option<Position>,
    pub(super) has_sent_trim_points: bool,
}

/// One step of the copier.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MirrorStep {
    /// It copies the next record, or finds a tombstone in its place.
    Read,
    FetchTrimPoints,
    FetchEnd,
    /// It notes in the copy that this is inconsistent below the fetched end.
    MarkInconsistent,
    SendTrimPoints,
    StoreTombstone,
    /// It crashes, or begins its next round.
    Restart,
}

impl MirrorStep {
    pub(super) const ALL: [Self; 7] = [
        Self::Read,
        Self::FetchTrimPoints,
        Self::FetchEnd,
        Self::MarkInconsistent,
        Self::SendTrimPoints,
        Self::StoreTombstone,
        Self::Restart,
    ];
}

impl ObjectLog {
    pub(super) fn end(&self) -> Position {
        self.records.len() as Position
    }

    pub(super) fn view(&self) -> LogView<'_> {
        LogView {
            records: &self.records,
            trim_points: self.trim_points,
        }
    }
}

/// A log as a new process finds it.
#[derive(Clone, Copy)]
pub(super) struct LogView<'a> {
    pub(super) records: &'a [ObjectRecord],
    pub(super) trim_points: TrimPoints,
}

impl LogView<'_> {
    pub(super) fn loads_all(self) -> bool {
        (0..OBJECTS_MAX as ObjectId)
            .all(|object| self.replays(object, self.records.len() as Position))
    }

    /// True if the state of `object` below `to` can be computed, from the newest snapshot before.
    pub(super) fn replays(self, object: ObjectId, to: Position) -> bool {
        let from = self
            .snapshots_of(object)
            .filter(|as_of| *as_of <= to)
            .max()
            .unwrap_or(0);
        from >= self.trim_points[usize::from(object)]
            && (from..to).all(|of| match self.records[usize::from(of)] {
                ObjectRecord::Transaction { reads, writes }
                    if writes == object && reads != object =>
                {
                    self.records.contains(&ObjectRecord::Outcome { of, writes })
                        || self.replays(reads, of)
                }
                _ => true,
            })
    }

    pub(super) fn snapshots_of(self, wanted: ObjectId) -> impl Iterator<Item = Position> {
        self.records.iter().filter_map(move |record| match *record {
            ObjectRecord::Snapshot { object, as_of } if object == wanted => Some(as_of),
            _ => None,
        })
    }
}
