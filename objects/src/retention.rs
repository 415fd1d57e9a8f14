//! Retention: which records are still needed, and trimming the others.
//!
//! ```text
//!  0 ──────────────── lowest need ────────────── end of what may go by age and size ───────── end
//!      may be trimmed              is kept, since something needs it
//! ```
//! A named object needs its history from its newest snapshot on. A cursor needs everything from its
//! position on. A reader that loads a large snapshot pins the records that it reads. Records that
//! the retention policy keeps stay even if nothing needs them.
//!
//! - R1 [`RetentionPolicy::trim`] trims nothing at or above the lowest need.
//! - R2 A reader whose snapshot is trimmed while it loads it finds a part missing, looks again, and
//!   starts from a later one.
//! - R3 A snapshot written for a roll-back is needed until a later snapshot is as of a position at
//!   which no roll-back can refer to it any more.
//! - R4 A replica that starts from an object's newest snapshot may have to decide later
//!   transactions on it, and replays the objects that they checked. So every other object must keep
//!   a snapshot as of no later position, or its start.
//! - R5 Outcomes of transactions below a snapshot are published before the snapshot is written. So
//!   replicas that replay records below it need not decide them.
//! - R6 A position that was issued for an object's stream and never written is needed like a
//!   record: once it is trimmed, a reader cannot tell that it held nothing.
//! - R7 In a log without new records of clients, retention ends up writing no more records, even if
//!   a trim stays blocked. Exceptions: a limit of age makes its snapshots due again, and each round
//!   takes the lock for a blocking object that fails, or that the sequencer has forgotten.
//! - R9 An object is lost only by a trim. If its start depends on a record that no unit can read,
//!   nothing is trimmed until that is repaired, or declared lost.
//!
//! Age is measured by the time that most servers agree on, which retention tasks write to the log
//! now and then. Timestamps of records come from a single clock each, and trimmed records cannot be
//! restored.

mod decisions;
mod force;
mod lease_search;
mod leases;
mod needs;
mod pin;
mod size;
mod snapshots;
mod state;
mod task;

use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_host::clock::millis;
use milonga_wire::{Position, StreamId};

pub use force::ForcedTrim;
pub use leases::LeaseWatch;
pub use needs::{RangeOwner, RequiredRange, RetentionError, TrimResult};
pub(crate) use pin::ReadPin;
pub use snapshots::SNAPSHOT_LOCK;
pub use state::{Pin, Retention, RetentionState, RetentionUpdate, SnapshotInterval, TimedEnd};
pub use task::RetentionTask;

use crate::error::DecideError;
use crate::{Object, Objects, View};

/// Default limit for the size of snapshots that a retention task handles, in bytes.
pub const MEMORY: u64 = 256 << 20;

/// Retention policy of a log, and its pins.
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
            let pin = RetentionUpdate::Pin(Pin { from, lease_ms });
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
mod tests;
