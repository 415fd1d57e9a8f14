//! Applies the quotas of users to their requests (AUTH-19).

use std::time::Duration;

use milonga_host::Clock;
use milonga_host::sync::Mutex;

use crate::service::access::Access;
use crate::state::user_traffic::{Direction, UserTraffic};

pub(crate) struct UserQuotas {
    clock: Clock,
    traffic: Mutex<UserTraffic>,
}

impl UserQuotas {
    pub(crate) fn new(clock: &Clock) -> Self {
        Self {
            clock: clock.clone(),
            traffic: Mutex::default(),
        }
    }

    /// Counts bytes of a client. Returns the time for which it has to pause.
    pub(crate) fn charge(&self, access: &Access, direction: Direction, bytes: usize) -> Duration {
        quota_of(access, direction).map_or(Duration::ZERO, |(user, rate)| {
            self.traffic
                .lock()
                .charge(user, (direction, rate), bytes, self.clock.now())
        })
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
