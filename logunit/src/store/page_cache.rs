//! Keeps bulk writes from taking over the page cache. Pure.
//!
//! Followers read a record within moments, and most bulk data is not read again soon. Left in the
//! cache, it would push out the small records of other streams, and each write would need memory
//! that the kernel must first find and clear.

use std::collections::VecDeque;
use std::ops::Range;

/// Smaller batches stay in the cache for as long as the kernel likes.
const BULK_BATCH_BYTES: u64 = 128 << 10;
/// Bytes of the newest bulk batches that stay in the cache.
const CACHED_BYTES: u64 = 64 << 20;
/// Adjacent batches are dropped together, up to this size.
const RANGE_BYTES: u64 = 8 << 20;

/// The large batches that are still cached, oldest first, each with the number of its file.
#[derive(Debug, Default)]
pub(super) struct CachedBulk {
    ranges: VecDeque<(u64, Range<u64>)>,
    bytes: u64,
}

impl CachedBulk {
    /// Notes a durable batch.
    pub(super) fn add(&mut self, file: u64, batch: Range<u64>) {
        let bytes = batch.end - batch.start;
        if bytes < BULK_BATCH_BYTES {
            return;
        }
        self.bytes += bytes;
        match self.ranges.back_mut() {
            Some((of, last))
                if (*of, last.end) == (file, batch.start)
                    && batch.end - last.start <= RANGE_BYTES =>
            {
                last.end = batch.end;
            }
            Some(_) | None => self.ranges.push_back((file, batch)),
        }
    }

    /// Takes a range that should leave the cache.
    pub(super) fn take_excess(&mut self) -> Option<(u64, Range<u64>)> {
        let (file, range) = (self.bytes > CACHED_BYTES).then(|| self.ranges.pop_front())??;
        self.bytes -= range.end - range.start;
        Some((file, range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_large_batches_leave_the_cache() {
        let mut cached = CachedBulk::default();
        cached.add(1, 0..100);
        cached.add(1, 100..1 << 20);
        cached.add(1, 1 << 20..2 << 20);
        assert_eq!(cached.take_excess(), None);

        cached.add(2, 0..CACHED_BYTES);

        assert_eq!(cached.take_excess(), Some((1, 100..2 << 20)));
        assert_eq!(cached.take_excess(), None);
    }
}
