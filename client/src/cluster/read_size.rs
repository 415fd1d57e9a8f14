//! Payload bytes that one read asks a log unit for: no more than its link carries in time.
//!
//! A late reply holds up those behind it, and uses the link even if it is discarded. So reads begin
//! small and grow while replies are quick.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_wire::Identity;
use milonga_wire::limits::READ_BYTES_MAX;

/// Size of the first read, as many bytes as QUIC sends before the first acknowledgement.
const FIRST: u32 = 64 << 10;
const LEAST: u32 = 4 << 10;

/// Sizes of reads, by unit.
#[derive(Debug, Default)]
pub(crate) struct ReadSizes(Mutex<BTreeMap<Identity, u32>>);

impl ReadSizes {
    /// Maximum payload bytes of the next read from `unit`.
    pub(crate) fn size(&self, unit: Identity) -> u32 {
        self.0.lock().get(&unit).copied().unwrap_or(FIRST)
    }

    /// Records that a read of at most `size` bytes got so many, and took so long. A lost reply
    /// takes forever.
    pub(crate) fn record(
        &self,
        unit: Identity,
        size: u32,
        got: usize,
        took: Duration,
        timeout: Duration,
    ) {
        // A short reply that came in time says nothing about a full one.
        if got < size as usize / 2 && took <= timeout {
            return;
        }

        let next = if took <= timeout / 4 {
            size.saturating_mul(4)
        } else if took <= timeout / 2 {
            size
        } else {
            size / 4
        };
        let next = next.clamp(LEAST, READ_BYTES_MAX);
        self.0.lock().insert(unit, next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// QUIC-7 lets a late reply succeed.
    #[test]
    fn a_short_reply_changes_the_size_only_if_it_was_late() {
        let (sizes, unit) = (ReadSizes::default(), Identity([1; 16]));
        let timeout = Duration::from_secs(1);

        for took in [Duration::ZERO, timeout] {
            sizes.record(unit, FIRST, 20_000, took, timeout);
            assert_eq!(sizes.size(unit), FIRST);
        }

        sizes.record(unit, FIRST, 20_000, timeout * 3, timeout);
        assert_eq!(sizes.size(unit), FIRST / 4);
    }
}
