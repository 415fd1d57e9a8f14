//! Chooses the partitions that get a snapshot. Pure.
//!
//! A snapshot spares the next front end a replay, and lets the log free deleted batches. It is
//! written when either is worth many times its size, so an idle partition gets none.

use std::cmp::Reverse;

use milonga_objects::UpdateVolume;

/// A snapshot saves or frees this multiple of its own bytes.
const GAIN_MIN: u64 = 32;
/// Deleted batches are also freed once they reach this fraction of those that are kept.
const RELEASED_DIVISOR: u64 = 8;
/// Bytes that a log unit adds to each record.
const RECORD_HEAD_BYTES: u64 = 72;

/// The cost and the gains of a partition's next snapshot, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct SnapshotBalance {
    /// The estimated size of the snapshot.
    pub size: u64,
    /// Updates that the next front end would replay.
    pub unsaved: u64,
    /// Deleted batches that the last snapshot still lists.
    pub released: u64,
    /// Batches that the partition still has.
    pub kept: u64,
}

impl SnapshotBalance {
    /// True if the deleted batches alone are worth a snapshot.
    pub fn frees_space(&self) -> bool {
        self.released > (GAIN_MIN * self.size).min(self.kept / RELEASED_DIVISOR)
    }
}

/// The bytes that updates take in the log.
pub fn stored_bytes(volume: UpdateVolume) -> u64 {
    volume.bytes + volume.updates * RECORD_HEAD_BYTES
}

/// The partitions whose snapshots free space, and the fewest others that leave at most
/// `unsaved_max` bytes to replay, as far as those are worth their size.
pub fn choose<T>(
    mut all: Vec<(T, SnapshotBalance)>,
    unsaved_max: u64,
) -> Vec<(T, SnapshotBalance)> {
    let mut unsaved: u64 = all.iter().map(|(_, it)| it.unsaved).sum();
    all.sort_by_key(|(_, it)| Reverse((it.frees_space(), it.unsaved)));
    all.retain(|(_, it)| {
        let is_due = it.frees_space() || unsaved > unsaved_max && it.unsaved >= GAIN_MIN * it.size;
        if is_due {
            unsaved -= it.unsaved;
        }
        is_due
    });
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_bound_the_replay_and_are_a_small_part_of_what_is_written() {
        let balance = |size, unsaved, released, kept| SnapshotBalance {
            size,
            unsaved,
            released,
            kept,
        };
        let all = vec![
            ("idle", balance(100, 0, 0, 0)),
            ("slow", balance(100, 4_000, 0, 0)),
            ("busy", balance(100, 9_000, 0, 0)),
            ("costly", balance(1_000, 10_000, 10_000, 1 << 30)),
            ("emptied", balance(100, 0, 70, 0)),
        ];

        let chosen = |limit| {
            choose(all.clone(), limit)
                .iter()
                .map(|it| it.0)
                .collect::<Vec<_>>()
        };

        assert_eq!(chosen(23_000), ["emptied"]);
        assert_eq!(chosen(14_000), ["emptied", "busy"]);
        assert_eq!(chosen(0), ["emptied", "busy", "slow"]);
    }
}
