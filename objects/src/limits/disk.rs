//! The room on the disks of a cluster, in bytes of one copy.

use std::collections::BTreeMap;

use milonga_client::Log;
use milonga_wire::ServerName;
use milonga_wire::space::{essential_bytes, reserve_bytes};

use super::kinds::Room;
use crate::PlayError;
use crate::full_disk::{TABLE_BYTES_MIN, describe_open_units};

/// Users share this fraction of the space that is free for keys and groups. Those take the room of
/// records first, and take it once more with each snapshot. So a user that has its share of records
/// must not get as large a share of what is left.
const ESSENTIAL_DIVISOR: u64 = 12;

/// The bytes that the log can still take, until the first of its disks is full.
///
/// A disk that is full already does not count. It leaves its chain, or else refuses the writes of
/// all users itself, with an error that they retry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct DiskRoom {
    /// The room for records of topics, streams and objects.
    pub bulk: Room,
    /// The room that users have for keys, groups and cursors. It lasts when that is used up.
    pub essential: Room,
    /// The reserve of the smallest disk, into which snapshots must fit.
    pub reserve_bytes: u64,
}

/// The units on one disk.
#[derive(Clone, Copy, Debug, Default)]
struct SharedDisk {
    units: u64,
    used_bytes: u64,
    free_bytes: u64,
}

impl DiskRoom {
    /// Asks the units that take new records.
    ///
    /// # Errors
    /// [`PlayError`] if the layout is unknown.
    pub async fn measure(log: &Log) -> Result<Self, PlayError> {
        let chains = log.layout().await?.layout.open_segment().chains.len();
        let mut disks = BTreeMap::<ServerName, SharedDisk>::new();
        for unit in describe_open_units(log).await? {
            let disk = disks.entry(unit.name.site()).or_default();
            disk.units += 1;
            disk.used_bytes = disk.used_bytes.saturating_add(unit.bytes);
            disk.free_bytes = disk.free_bytes.max(unit.free_bytes);
        }
        Ok(Self::of(
            &disks.into_values().collect::<Vec<_>>(),
            chains as u64,
        ))
    }

    /// The size that a table of objects, cursors or leases may have (R15).
    pub fn table_bytes(self) -> u64 {
        (self.reserve_bytes / 8).max(TABLE_BYTES_MIN)
    }

    /// Each unit gets the share of one chain in the new records.
    fn of(disks: &[SharedDisk], chains: u64) -> Self {
        let capacity = |disk: &SharedDisk| disk.used_bytes.saturating_add(disk.free_bytes);
        let room_above = |kept: fn(u64) -> u64| {
            let rooms = disks.iter().map(|disk| {
                let in_log = |bytes: u64| (bytes / disk.units).saturating_mul(chains);
                Room {
                    used: in_log(disk.used_bytes),
                    free: in_log(disk.free_bytes.saturating_sub(kept(capacity(disk)))),
                }
            });
            let tightest = rooms.filter(|it| it.free > 0).min_by_key(|it| it.free);
            tightest.unwrap_or(Room::ENDLESS)
        };

        let essential = match room_above(reserve_bytes) {
            Room::ENDLESS => Room::ENDLESS,
            Room { used, free } => Room {
                used,
                free: free / ESSENTIAL_DIVISOR,
            },
        };
        let smallest = disks.iter().map(capacity).min();
        Self {
            bulk: room_above(|capacity| reserve_bytes(capacity) + essential_bytes(capacity)),
            essential,
            reserve_bytes: reserve_bytes(smallest.unwrap_or(u64::MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(units: u64, used_bytes: u64) -> SharedDisk {
        SharedDisk {
            units,
            used_bytes,
            free_bytes: 3_000 - used_bytes,
        }
    }

    #[test]
    fn the_fullest_disk_that_has_room_decides_for_all_chains() {
        let three = DiskRoom::of(&[disk(1, 100), disk(1, 600), disk(1, 2_100)], 1);
        let six = DiskRoom::of(&[disk(3, 600); 6], 6);

        assert_eq!((three.bulk.used, three.bulk.free), (600, 1_500));
        assert_eq!((three.essential.used, three.essential.free), (2_100, 25));
        assert_eq!((six.bulk.used, six.bulk.free), (1_200, 3_000));
        assert_eq!(DiskRoom::of(&[disk(1, 2_100)], 1).bulk, Room::ENDLESS);
    }
}
