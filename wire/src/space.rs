//! The share of a disk that is kept for each [`SpaceClass`](crate::SpaceClass). Log units enforce
//! the shares, and clients judge by them how much of the reserve is left.

/// Limit of the space for essential records, and of that for the reserve.
const CLASS_BYTES_MAX: u64 = 2 << 30;
/// The reserve is a fifth of the disk up to this size, a quarter of a keyspace's default quota.
const SNAPSHOT_BYTES_MAX: u64 = 512 << 20;

/// The bytes that a disk of `capacity_bytes` keeps for essential records, besides the reserve.
pub fn essential_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / 10).min(CLASS_BYTES_MAX)
}

/// The size of the reserve. An object that has filled the disk returns space only after a snapshot
/// of what it keeps, so about a quarter of it must fit.
pub fn reserve_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / 16).clamp(
        (capacity_bytes / 5).min(SNAPSHOT_BYTES_MAX),
        CLASS_BYTES_MAX,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_disks_keep_more_than_a_sixteenth_in_reserve() {
        let mebibytes = [150, 4 << 10, 16 << 10, 1 << 20].map(|it| reserve_bytes(it << 20) >> 20);

        assert_eq!(mebibytes, [30, 512, 1 << 10, 2 << 10]);
    }
}
