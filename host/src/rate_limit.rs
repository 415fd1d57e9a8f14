//! Limits on the bytes per second of many clients. Pure: time is an argument.
//!
//! Each account is the time at which its bytes are paid for: the generic cell rate algorithm. Bytes
//! are charged after their admission, so a request may be larger than the burst.

use std::collections::BTreeMap;
use std::time::Duration;

/// A client may be ahead of its rate by the bytes of this time.
const BURST: Duration = Duration::from_secs(1);
/// Most accounts. A client whose account is dropped begins again with a full burst.
const ACCOUNTS_MAX: usize = 65_536;

/// The accounts of all clients. Times count from any fixed moment.
#[derive(Clone, Debug)]
pub struct RateLimiter<K> {
    paid_at: BTreeMap<K, Duration>,
}

impl<K> Default for RateLimiter<K> {
    fn default() -> Self {
        Self {
            paid_at: BTreeMap::new(),
        }
    }
}

impl<K: Clone + Ord> RateLimiter<K> {
    /// Charges `bytes`, unless the client has used up its burst.
    ///
    /// # Errors
    /// The time after which it is admitted, in whole milliseconds. Nothing was charged.
    pub fn admit(
        &mut self,
        client: &K,
        bytes: u64,
        bytes_per_second: u64,
        now: Duration,
    ) -> Result<(), Duration> {
        let paid_at = self.paid_at.get(client);
        if let Some(excess) = paid_at.and_then(|paid_at| paid_at.checked_sub(now + BURST)) {
            return Err(Duration::from_millis(
                crate::clock::millis(excess).saturating_add(1),
            ));
        }

        self.charge(client, bytes, bytes_per_second, now);
        Ok(())
    }

    /// Charges `bytes` in any case. Returns the time for which the client has to pause.
    pub fn charge(
        &mut self,
        client: &K,
        bytes: u64,
        bytes_per_second: u64,
        now: Duration,
    ) -> Duration {
        if self.paid_at.len() >= ACCOUNTS_MAX {
            self.drop_smallest_debts();
        }

        let cost_ns = bytes
            .saturating_mul(1_000_000_000)
            .div_ceil(bytes_per_second.max(1));
        let paid_at = self.paid_at.entry(client.clone()).or_default();
        *paid_at = now
            .max(*paid_at)
            .saturating_add(Duration::from_nanos(cost_ns));
        paid_at.saturating_sub(now + BURST)
    }

    /// Drops at least half of the accounts, so that this is rare.
    fn drop_smallest_debts(&mut self) {
        let mut times: Vec<_> = self.paid_at.values().copied().collect();
        let (_, median, _) = times.select_nth_unstable(self.paid_at.len() / 2);
        self.paid_at.retain(|_, paid_at| paid_at > median);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a client could clear its debt by connecting from many addresses.
    #[test]
    fn many_new_clients_neither_exceed_the_limit_nor_clear_a_large_debt() {
        let mut limiter = RateLimiter::default();
        let now = Duration::ZERO;
        assert_eq!(limiter.charge(&0, 5_000, 1_000, now), 4 * BURST);

        for client in 1..2 * ACCOUNTS_MAX {
            assert_eq!(limiter.admit(&client, 1, 1_000, now), Ok(()));
        }

        assert!(limiter.paid_at.len() <= ACCOUNTS_MAX);
        assert_eq!(
            limiter.admit(&0, 1, 1_000, now),
            Err(Duration::from_millis(4_001))
        );
    }
}
