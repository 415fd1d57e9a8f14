//! The room that full disks have left, and the size of the snapshots that fit into it.
//!
//! Deleted content leaves the disks only after a snapshot of all that its object keeps. So the
//! deletions themselves must leave room for that snapshot.
//!
//! - R14 An update that states what it frees gets the second half of the reserve only if it frees
//!   many times its own size.

use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::{ProbedServer, probe_all};
use milonga_host::BoxFuture;
use milonga_wire::space::reserve_bytes;
use milonga_wire::{ServerKind, ServerState, SpaceClass};

use crate::error::PlayError;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes that a record takes on a disk besides its payload, if it is synced alone.
const RECORD_OVERHEAD_BYTES: u64 = 512;
/// Deletions that free this multiple of their size empty a disk with a quarter of its reserve.
const DELETION_GAIN_MIN: u64 = 16;

/// The room at the fullest of the units that take new records.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FullDisk {
    /// Bytes that records of [`SpaceClass::Reserve`] may still take.
    pub free_bytes: u64,
    /// The size of the whole reserve, estimated from that of the disk.
    pub reserve_bytes: u64,
    /// True if records of [`SpaceClass::Essential`] are refused, too.
    pub has_only_reserve: bool,
}

impl FullDisk {
    /// Asks the units. Returns `None` if none of those that answer refuses bulk.
    ///
    /// # Errors
    /// [`PlayError`] if the layout is unknown.
    pub fn find(log: &Log) -> BoxFuture<'_, Result<Option<Self>, PlayError>> {
        Box::pin(async move {
            let decided = log.layout().await?;
            let layout = &decided.layout;
            let open = layout.open_segment().chains.iter();
            let units: Vec<_> = open
                .flat_map(|chain| layout.units_of(chain))
                .cloned()
                .collect();
            let probed = probe_all(log, &units, ServerKind::LogUnit, PROBE_TIMEOUT).await;
            let answers = probed.iter().filter_map(ProbedServer::answer);
            let full = answers.filter(|unit| unit.state == ServerState::Full);
            Ok(full.min_by_key(|unit| unit.free_bytes).map(|unit| Self {
                free_bytes: unit.free_bytes,
                reserve_bytes: reserve_bytes(unit.bytes.saturating_add(unit.free_bytes)),
                has_only_reserve: unit.refused_space >= Some(SpaceClass::Essential),
            }))
        })
    }

    /// The size to which an object that takes `stored_bytes` must shrink, so that its snapshot is
    /// worth writing, and fits beside the deletions.
    pub fn content_bytes_max(self, stored_bytes: u64) -> u64 {
        (stored_bytes / 4).min(self.free_bytes / 4 * 3)
    }

    /// The bytes of the reserve that are in use after a record of `record_bytes`.
    pub fn reserve_used_after(self, record_bytes: u64) -> u64 {
        let left = self.free_bytes.saturating_sub(record_bytes);
        self.reserve_bytes.saturating_sub(left)
    }

    /// The bytes that a record of `record_bytes` must free to get into the reserve (R14). Sends no
    /// request unless a unit has told this client that it is full.
    pub(crate) fn required_gain(log: &Log, record_bytes: u64) -> BoxFuture<'_, u64> {
        Box::pin(async move {
            let cost = record_bytes + RECORD_OVERHEAD_BYTES;
            if log.has_full_unit().await
                && let Ok(Some(disk)) = Self::find(log).await
                && disk.reserve_used_after(cost) > disk.reserve_bytes / 2
            {
                return cost * DELETION_GAIN_MIN;
            }
            0
        })
    }

    /// The bytes that snapshots may take. The rest is for the trims that follow.
    pub(crate) fn snapshot_bytes_max(self) -> u64 {
        self.free_bytes / 8 * 7
    }
}
