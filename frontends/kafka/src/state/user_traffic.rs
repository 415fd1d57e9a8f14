//! The bytes that users with a quota have lately written and read at one front end. Pure.
//!
//! - AUTH-19 A quota holds for all connections of a user to a front end together, also for new
//!   ones, and for clients that ignore the throttle time. Bytes count afterwards, so each
//!   connection can be ahead by one request.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;
use milonga_objects::users::ByteRates;

/// A user may be ahead of its quota by the bytes of this time.
const BURST: Duration = Duration::from_secs(1);
/// Accounts beyond which those without a debt are dropped.
const ACCOUNTS_KEPT: usize = 4_096;

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Direction {
    Write,
    Read,
}

impl Direction {
    pub(crate) fn rate_in(self, rates: &mut ByteRates) -> &mut Option<u64> {
        match self {
            Self::Write => &mut rates.write,
            Self::Read => &mut rates.read,
        }
    }
}

/// The time at which the bytes of each user are paid for. A new quota begins a new account.
#[derive(Debug, Default)]
pub(crate) struct UserTraffic(BTreeMap<(String, Direction, u64), Moment>);

impl UserTraffic {
    /// Counts bytes against a `rate` per second. Returns the time until the user may go on.
    pub(crate) fn charge(
        &mut self,
        user: &str,
        (direction, rate): (Direction, u64),
        bytes: usize,
        now: Moment,
    ) -> Duration {
        let key = (user.to_owned(), direction, rate);
        if self.0.len() >= ACCOUNTS_KEPT && !self.0.contains_key(&key) {
            self.0.retain(|_, paid| *paid > now);
        }
        let cost = Duration::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate.max(1));
        let paid = self.0.entry(key).or_insert(now);
        *paid = now.max(*paid).plus(cost);
        paid.since(now).saturating_sub(BURST)
    }
}
