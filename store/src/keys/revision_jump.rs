//! The revision at which a keyspace goes on after it was set back. Pure.
//!
//! - ETCD-16 By default, a restored keyspace has compacted every revision that the original issued.
//!
//! The last of those is unknown. A fixed jump, like that of etcd's `--bump-revision`, would issue
//! the same revisions again when one backup is restored twice. So the clock gives the number.

/// The start of 2026, in milliseconds since 1970.
const ORIGIN_MS: u64 = 1_767_225_600_000;
/// More than a keyspace makes on average. For thirty years the result has at most 14 digits, which
/// Lua's JSON keeps.
const REVISIONS_PER_MS: i64 = 100;
/// The least jump of a keyspace that is ahead of the clock: the one that etcd's manual recommends.
const FIXED_JUMP: i64 = 1_000_000_000;

/// The revision to which a keyspace at `restored` jumps, at `wall_ms` since 1970.
pub fn revision_after_restore(restored: i64, wall_ms: u64) -> i64 {
    let elapsed_ms = wall_ms.saturating_sub(ORIGIN_MS).cast_signed();
    let by_clock = elapsed_ms.saturating_mul(REVISIONS_PER_MS);
    if by_clock > restored {
        by_clock
    } else {
        restored.saturating_add(by_clock).saturating_add(FIXED_JUMP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// ETCD-16.
    #[test]
    fn a_later_restore_jumps_further_and_one_without_a_clock_jumps_too() {
        for restored in [7, i64::MAX / 2] {
            let first = revision_after_restore(restored, ORIGIN_MS + 60_000);
            let second = revision_after_restore(restored, ORIGIN_MS + 61_000);

            assert_eq!(second - first, 100_000);
            assert_eq!(revision_after_restore(first, 0), first + FIXED_JUMP);
        }
    }
}
