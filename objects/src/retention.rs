//! Retention: which records are still needed, and trimming the others.
//!
//! Each stream has a trim point of its own, which a [`RetentionTask`] raises:
//!
//! | stream | is trimmed up to |
//! |---|---|
//! | of an object, and of its snapshots | its newest snapshot, unless its history is small |
//! | of a removed object | its end |
//! | any other | what its retention releases; by default, nothing |
//!
//! A cursor keeps a stream, or all streams, from its position on. So does a pin, which expires. The
//! start of the whole log is trimmed only as far as no stream needs it.
//!
//! A stream with a *local retention* also has an offload point, below which only the archive has
//! its records (`offload.rs`). Trims take no notice of where a record is.
//!
//! - R1 Only a forced trim deletes records that an object, a cursor or a pin needs. Exception: a
//!   trim of the whole log may miss a cursor or a pin that is set while it runs.
//! - R2 A reader whose snapshot is trimmed while it loads it finds a part missing, looks again, and
//!   starts from a later one.
//! - R3 A snapshot written for a roll-back is needed until a later snapshot is as of a position at
//!   which no roll-back can refer to it any more.
//! - R5 Outcomes of transactions below a snapshot are published before the snapshot is written. So
//!   replicas that replay records below it need not decide them.
//! - R6 A position that was issued for an object's stream and never written is needed like a
//!   record: once it is trimmed, a reader cannot tell that it held nothing.
//! - R7 In a log without new records of clients, retention ends up writing no more records, even if
//!   a trim stays blocked. Exception: it takes the lock again and again for an object that fails.
//! - R9 An object is lost only by a trim. If its start depends on a record that no unit can read,
//!   nothing is trimmed until that is repaired, or declared lost.
//! - R16 While [`DIVERGED_CURSOR`] exists, retention writes no snapshot and trims nothing.
//!
//! Age is measured by the time that most servers agree on, which retention tasks write to the log
//! now and then. Timestamps of records come from a single clock each, and trimmed records cannot be
//! restored. Outages and the time in a backup do not count (`pauses.rs`).

mod decisions;
mod force;
mod holds;
mod lease_search;
mod leases;
mod needs;
mod offload;
mod pauses;
mod pin;
mod shared_sync;
mod size;
mod snapshot_lock;
mod snapshots;
mod state;
mod streams;
mod survey;
mod task;
mod tiers;
mod trim_points;
mod trimmer;

use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_host::clock::millis;
use milonga_wire::{Position, StreamId};

pub use crate::full_disk::FullDisk;
pub use force::ForcedTrim;
pub use holds::{RangeOwner, RequiredRange};
pub use leases::LeaseWatch;
pub use needs::{RetentionError, TrimResult};
pub use offload::{ArchivedRecords, DueOffload, LocalRetentionError};
pub use pauses::{MARK_INTERVAL_MS, Pauses};
pub(crate) use pin::ReadPin;
pub use snapshot_lock::SNAPSHOT_LOCK;
pub use state::{Pin, Retention, RetentionState, RetentionUpdate, SnapshotInterval, TimedEnd};
pub use streams::{BlockingCursor, NO_STREAM_NAME, StreamSummary, StreamTrimError};
pub use task::RetentionTask;
pub use tiers::{ArchiveUse, Offload, OffloadedRecords};

use crate::error::DecideError;
use crate::{Object, Objects, View};

/// Default limit for the size of snapshots that a retention task handles, in bytes.
pub const MEMORY: u64 = 256 << 20;
/// The cursor that caretakers set when replicas differ. While it exists, retention trims nothing
/// and writes no snapshot, since any copy of an object may have replayed the wrong records.
pub const DIVERGED_CURSOR: &str = "milonga/diverged";

/// Retention policy of a log and its streams, with their pins and trim points.
pub type RetentionPolicy = View<RetentionState>;

impl RetentionPolicy {
    /// Opens the policy of this log.
    pub fn of(objects: &Objects) -> Self {
        objects.host(StreamId::of_name(RetentionState::KIND))
    }

    /// Keeps all records at and above `from` for `lease`. To renew, pin again before it ends, then
    /// unpin this one.
    ///
    /// # Errors
    /// [`DecideError`].
    pub fn pin(
        &self,
        from: Position,
        lease: Duration,
    ) -> BoxFuture<'_, Result<Position, DecideError>> {
        Box::pin(async move {
            let lease_ms = millis(lease);
            let pin = RetentionUpdate::Pin(Pin {
                stream: None,
                from,
                lease_ms,
            });
            let (name, ()) = self.update(&pin).await?;
            Ok(name)
        })
    }

    /// Removes the pin of that name.
    ///
    /// # Errors
    /// [`DecideError`].
    pub fn unpin(&self, name: Position) -> BoxFuture<'_, Result<(), DecideError>> {
        Box::pin(async move {
            self.update(&RetentionUpdate::Unpin(name)).await?;
            Ok(())
        })
    }
}

#[cfg(test)]
mod stream_tests;
#[cfg(test)]
mod tests;
