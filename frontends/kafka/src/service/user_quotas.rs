//! Applies the quotas of users, and the front end's write quota for each client, to requests.
//!
//! - AUTH-19 A quota holds for all connections of a user to a front end together, also for new
//!   ones, and for clients that ignore the throttle time. Bytes count afterwards, so each
//!   connection can be ahead by one request.

use std::time::Duration;

use milonga_host::rate_limit::RateLimiter;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};
use milonga_objects::users::ByteRates;

use crate::service::access::Access;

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

pub(crate) struct UserQuotas {
    clock: Clock,
    began: Moment,
    /// By user, direction and rate: a new quota begins a new account.
    traffic: Mutex<RateLimiter<(String, Direction, u64)>>,
    client_bytes_per_second: Option<u64>,
    /// By the name or address of a client.
    client_writes: Mutex<RateLimiter<String>>,
}

impl UserQuotas {
    pub(crate) fn new(client_bytes_per_second: Option<u64>, clock: &Clock) -> Self {
        Self {
            clock: clock.clone(),
            began: clock.now(),
            traffic: Mutex::default(),
            client_bytes_per_second,
            client_writes: Mutex::default(),
        }
    }

    /// Counts bytes of a user. Returns the time for which it has to pause.
    pub(crate) fn charge(&self, access: &Access, direction: Direction, bytes: usize) -> Duration {
        quota_of(access, direction).map_or(Duration::ZERO, |(user, rate)| {
            let account = (user.to_owned(), direction, rate);
            let now = self.clock.now().since(self.began);
            self.traffic
                .lock()
                .charge(&account, bytes as u64, rate, now)
        })
    }

    /// Counts the bytes of a write, for its user and for the `client` of that name or address.
    pub(crate) fn charge_write(&self, access: &Access, client: &str, bytes: usize) -> Duration {
        let for_client = self.client_bytes_per_second.map_or(Duration::ZERO, |rate| {
            let now = self.clock.now().since(self.began);
            self.client_writes
                .lock()
                .charge(&client.to_owned(), bytes as u64, rate, now)
        });
        for_client.max(self.charge(access, Direction::Write, bytes))
    }

    /// Counts the bytes of a fetch. Returns its `throttle_time_ms`.
    pub(crate) fn charge_fetch(&self, access: &Access, bytes: usize) -> i32 {
        self.charge(access, Direction::Read, bytes)
            .as_millis()
            .try_into()
            .unwrap_or(i32::MAX)
    }
}

/// Limits a fetch to the bytes of one second, so that the pause after it is short.
pub(crate) fn limit_fetch(access: &Access, bytes_max: i32) -> i32 {
    let rate = quota_of(access, Direction::Read).and_then(|(_, rate)| rate.try_into().ok());
    bytes_max.min(rate.unwrap_or(i32::MAX))
}

fn quota_of(access: &Access, direction: Direction) -> Option<(&str, u64)> {
    let (user, rights) = access.user()?;
    direction
        .rate_in(&mut rights.policy().rates_of(user))
        .map(|rate| (user, rate))
}
