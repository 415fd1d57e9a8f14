//! The room that full disks have left, and the size of the snapshots that fit into it.
//!
//! Deleted content leaves the disks only after a snapshot of all that its object keeps. So the
//! deletions themselves must leave room for that snapshot.
//!
//! - R14 An update that states what it frees gets the second half of the reserve only if it frees
//!   many times its own size.
//! - R15 Objects, cursors, users and leases are deleted one by one, and that takes more space than
//!   it frees. So this library refuses new ones once their table has an eighth of the reserve's
//!   size. Entries that existing work depends on get a small multiple of that.

use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::caretaking::{ProbedServer, probe_all};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Moment};
use milonga_wire::space::reserve_bytes;
use milonga_wire::{ServerDescription, ServerKind, ServerState, SpaceClass};

use crate::error::{PlayError, UpdateError};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes that a record takes on a disk besides its payload, if it is synced alone.
const RECORD_OVERHEAD_BYTES: u64 = 512;
/// Deletions that free this multiple of their size empty a disk with a quarter of its reserve.
const DELETION_GAIN_MIN: u64 = 16;
/// Deletions that may have been admitted, and that the units have not counted yet.
const CONCURRENT_DELETIONS: u64 = 256;
/// The size that a table may have on any disk.
pub(crate) const TABLE_BYTES_MIN: u64 = 1 << 20;
/// The size that counts for a cursor, or for an object in the directory: see
/// [`View::check_table`](crate::View::check_table).
pub const TABLE_ENTRY_BYTES: u64 = 256;
/// Pause between two checks for larger disks, while a table is full.
const CAPACITY_PAUSE: Duration = Duration::from_secs(5);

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
            let units = describe_open_units(log).await?;
            let full = units.iter().filter(|unit| unit.state == ServerState::Full);
            Ok(full.min_by_key(|unit| unit.free_bytes).map(|unit| Self {
                free_bytes: unit.free_bytes,
                reserve_bytes: reserve_of(unit),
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
                && disk.reserve_used_after(cost * CONCURRENT_DELETIONS) > disk.reserve_bytes / 2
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

/// The size limit of tables (R15), with the time at which the units were asked for it.
#[derive(Default)]
pub(crate) struct TableLimit(Mutex<Option<(u64, Moment)>>);

impl TableLimit {
    /// Refuses a table of `bytes`. Asks the units only if that exceeds the last known limit.
    pub(crate) async fn check(
        &self,
        log: &Log,
        what: &'static str,
        bytes: u64,
    ) -> Result<(), UpdateError> {
        let now = log.host().clock.now();
        let known = *self.0.lock();
        let limit = match known {
            _ if bytes <= TABLE_BYTES_MIN => return Ok(()),
            Some((limit, asked)) if bytes <= limit || now.since(asked) < CAPACITY_PAUSE => limit,
            Some(_) | None => {
                let units = describe_open_units(log).await.unwrap_or_default();
                // Without any answer, the append reports the failure.
                let Some(reserve) = units.iter().map(reserve_of).min() else {
                    return Ok(());
                };
                self.0.lock().insert((reserve / 8, now)).0
            }
        };

        if bytes > limit {
            return Err(UpdateError::TableFull { what });
        }
        Ok(())
    }
}

/// The answers of the units that take new records.
pub(crate) async fn describe_open_units(log: &Log) -> Result<Vec<ServerDescription>, PlayError> {
    let decided = log.layout().await?;
    let layout = &decided.layout;
    let open = layout.open_segment().chains.iter();
    let units: Vec<_> = open
        .flat_map(|chain| layout.units_of(chain))
        .cloned()
        .collect();

    let probed = probe_all(log, &units, ServerKind::LogUnit, PROBE_TIMEOUT).await;
    Ok(probed
        .iter()
        .filter_map(ProbedServer::answer)
        .cloned()
        .collect())
}

fn reserve_of(unit: &ServerDescription) -> u64 {
    reserve_bytes(unit.bytes.saturating_add(unit.free_bytes))
}
