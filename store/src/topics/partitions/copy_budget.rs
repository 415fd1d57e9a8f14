//! Limits the copies of compactions while the disks refuse producers. Pure.
//!
//! Such copies take the room of offsets and heartbeats, and a stream is freed only from its
//! beginning. So a round copies the batches at the lowest positions, as far as its share reaches.
//! The trim behind them returns that share, and the garbage between them. Units free whole files,
//! each with batches of many partitions, so a round takes all partitions to the same position.

use std::collections::BTreeMap;

use milonga_wire::Position;

use crate::topics::partitions::page::{BatchEntry, UpdatePlace};

/// Copies may take this fraction of a full unit's free space: about half of its essential class.
const FREE_SPACE_DIVISOR: u64 = 4;
/// Bytes that the log and the index add to each copy, at most.
const COPY_OVERHEAD_BYTES: u64 = 256;
/// Batches that a round remembers.
const BATCHES_MAX: usize = 256 << 10;

/// Follows the free space of the units, so that space counts as returned only once it is.
#[derive(Default)]
pub struct CopyBudget {
    /// The most that was free since a unit became full.
    peak_bytes: u64,
}

impl CopyBudget {
    /// Bytes that one front end may copy now. A round that is interrupted frees nothing, so it
    /// leaves half for the next.
    pub fn share(&mut self, free_bytes: u64, is_full: bool, front_ends: usize) -> u64 {
        let peak = if is_full {
            self.peak_bytes.max(free_bytes)
        } else {
            free_bytes
        };
        self.peak_bytes = if is_full { peak } else { 0 };
        let left = (peak / FREE_SPACE_DIVISOR).saturating_sub(peak - free_bytes);
        left / 2 / front_ends.max(1) as u64
    }
}

/// Batches that a compaction could make smaller, but has not written.
#[derive(Default)]
pub struct PostponedBatches {
    /// The new sizes of the lowest ones.
    sizes: BTreeMap<UpdatePlace, u32>,
    /// The position above all of them, if there are any.
    pub end: Option<Position>,
}

impl PostponedBatches {
    /// Notes that the batch at `place` could shrink to `bytes`.
    pub fn add(&mut self, place: UpdatePlace, bytes: usize) {
        self.end = self.end.max(Some(place.position.next()));
        self.sizes.insert(place, bytes as u32);
        if self.sizes.len() > BATCHES_MAX {
            self.sizes.pop_last();
        }
    }

    /// The lowest position of a postponed batch.
    pub fn first(&self) -> Option<Position> {
        self.sizes.keys().next().map(|it| it.position)
    }

    /// The bytes of a batch once it is compacted.
    pub fn bytes_of(&self, batch: &BatchEntry) -> u32 {
        self.sizes.get(&batch.place).copied().unwrap_or(batch.bytes)
    }
}

/// The beginning of one or more streams whose copies fit a share.
pub struct CopyWindow {
    sizes: BTreeMap<Position, u64>,
    bytes: u64,
    /// Size limit of all copies together.
    pub bytes_max: u64,
    /// The batches below this position fit.
    pub end: Position,
}

impl CopyWindow {
    /// Creates a window without batches that reaches up to `end`.
    pub fn new(end: Position, bytes_max: u64) -> Self {
        Self {
            sizes: BTreeMap::new(),
            bytes: 0,
            bytes_max,
            end,
        }
    }

    /// Adds a batch, in any order, and lowers the end as far as necessary.
    pub fn add(&mut self, position: Position, bytes: u32) {
        self.add_copies(position, u64::from(bytes) + COPY_OVERHEAD_BYTES);
    }

    /// Adds the batches of another stream.
    pub fn include(&mut self, other: &Self) {
        for (position, bytes) in &other.sizes {
            self.add_copies(*position, *bytes);
        }
    }

    fn add_copies(&mut self, position: Position, bytes: u64) {
        if position >= self.end {
            return;
        }
        *self.sizes.entry(position).or_default() += bytes;
        self.bytes += bytes;
        while (self.bytes > self.bytes_max || self.sizes.len() > BATCHES_MAX)
            && let Some((highest, bytes)) = self.sizes.pop_last()
        {
            self.bytes -= bytes;
            self.end = highest;
        }
    }

    /// True if the window has no batch.
    pub fn is_empty(&self) -> bool {
        self.sizes.is_empty()
    }
}
