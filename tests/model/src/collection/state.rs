//! The state of the units, the copier and the reader, and the steps that these can take.

use crate::entry::{Bits, POSITIONS_MAX, Position, UNITS_MAX, UnitId};

/// A stream. The reader reads stream 0.
pub type StreamId = u8;
pub(super) const STREAMS: StreamId = 2;

/// The first position that each stream keeps.
pub(super) type TrimPoints = [Position; STREAMS as usize];

/// The state of the world.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct CollectingCluster {
    pub(super) units: [CollectingUnit; UNITS_MAX],
    /// The trim points in the log.
    pub(super) decided: TrimPoints,
    /// The units that have confirmed `decided` in this term.
    pub(super) told: Bits,
    /// The trim points whose trims have returned to their callers.
    pub(super) acknowledged: TrimPoints,
    /// The units that have reported that they hold no record of the deleted stream.
    pub(super) emptied: Bits,
    /// The entry that all units of its chain once held at the last position. No client sees this.
    pub(super) last_entry: Option<SlotContent>,
    /// The answer of a resume to the writer of the last record: true if it was appended.
    pub(super) resumed: Option<bool>,
    pub(super) copy: Option<PendingCopy>,
    pub(super) read: StreamRead,
    pub(super) trims: u8,
    pub(super) faults: u8,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct CollectingUnit {
    pub(super) slots: [SlotContent; POSITIONS_MAX],
    pub(super) trim_points: TrimPoints,
    /// The trim points on its disk.
    pub(super) saved_trim_points: TrimPoints,
    /// It has restarted or joined, and has yet to learn the trim points of its chain.
    pub(super) is_behind: bool,
}

/// A unit's answer for one position.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum SlotContent {
    Unwritten,
    Unknown,
    Record,
    Junk,
    Tombstone,
}

impl SlotContent {
    pub(super) fn is_held(self) -> bool {
        matches!(self, Self::Record | Self::Junk | Self::Tombstone)
    }
}

/// The copy of one position, between its steps.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct PendingCopy {
    pub(super) at: Position,
    pub(super) source: UnitId,
    pub(super) target: UnitId,
    pub(super) content: Option<SlotContent>,
    pub(super) trim_points: Option<TrimPoints>,
    pub(super) has_sent_trim_points: bool,
}

/// One step of the copier.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CopyStep {
    /// It chooses a position that `target` lacks.
    Begin {
        at: Position,
        source: UnitId,
        target: UnitId,
    },
    Read,
    FetchTrimPoints,
    SendTrimPoints,
    Store,
    /// It crashes, and the next copier knows nothing of its work.
    Crash,
    /// It writes junk where no unit holds anything (3.6).
    Fill(Position),
}

/// The stages of the read.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum StreamRead {
    NotBegun,
    Running(ReadProgress),
    /// It returned its records as all that the stream has there.
    Complete(ReadProgress),
    /// It said that the stream is trimmed beyond `from`.
    Trimmed {
        from: Position,
    },
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct ReadProgress {
    pub(super) from: Position,
    /// The records that acknowledged trims had made dead when the read began. The reader does not
    /// see this.
    pub(super) dead: Bits,
    /// The next position.
    pub(super) at: Position,
    pub(super) doubt: Option<TombstoneDoubt>,
    pub(super) records: Bits,
}

/// The progress with a position that has read as a tombstone.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum TombstoneDoubt {
    Open,
    /// This unit has a tombstone there, too.
    ConfirmedBy(UnitId),
    /// This unit's trim point was asked for too early, and did not pass the position.
    DeniedBy(UnitId),
}

/// One step of the reader.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReadStep {
    Begin { from: Position },
    Fetch(UnitId),
    FetchTrimPoint(UnitId),
}

impl StreamRead {
    pub(super) fn has_ended(self) -> bool {
        matches!(self, Self::Complete(_) | Self::Trimmed { .. })
    }
}

/// The loss with which a unit starts again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum UnitFault {
    /// Only its memory.
    Crash,
    /// The file with this position, be that a record, junk or a tombstone.
    LoseFile(Position),
    /// The file with its trim points.
    LoseTrimPoints,
    /// All changes since the start of the run: collected records are back.
    ReturnOlder,
    /// Everything: an empty spare takes its place.
    Replace,
}

impl CollectingCluster {
    pub(super) fn unit(&self, unit: UnitId) -> &CollectingUnit {
        &self.units[usize::from(unit)]
    }

    pub(super) fn unit_mut(&mut self, unit: UnitId) -> &mut CollectingUnit {
        &mut self.units[usize::from(unit)]
    }

    pub(super) fn slot(&self, unit: UnitId, at: Position) -> SlotContent {
        self.unit(unit).slots[usize::from(at)]
    }

    pub(super) fn slot_mut(&mut self, unit: UnitId, at: Position) -> &mut SlotContent {
        &mut self.unit_mut(unit).slots[usize::from(at)]
    }

    pub(super) fn highest_trim_points(&self, units: Bits) -> TrimPoints {
        units
            .iter()
            .map(|unit| self.unit(unit).trim_points)
            .fold(TrimPoints::default(), highest)
    }
}

pub(super) fn highest(one: TrimPoints, other: TrimPoints) -> TrimPoints {
    std::array::from_fn(|stream| one[stream].max(other[stream]))
}
