//! The quota of sequencers, for the clients of a front end. To a sequencer they are all one client.

use std::time::Duration;

use milonga_host::rate_limit::RateLimiter;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};

/// A limit on the bytes that each client writes in a second.
pub struct ByteQuota {
    bytes_per_second: u64,
    limiter: Mutex<RateLimiter<String>>,
    clock: Clock,
    began: Moment,
}

impl ByteQuota {
    /// Creates a quota in which each client begins with the bytes of one second.
    pub fn new(bytes_per_second: u64, clock: &Clock) -> Self {
        Self {
            bytes_per_second,
            limiter: Mutex::default(),
            clock: clock.clone(),
            began: clock.now(),
        }
    }

    /// Charges a client, by the name in its certificate or by its address. If the client is over
    /// its quota, this charges nothing and returns the time that it has to wait.
    pub fn charge(&self, client: &str, bytes: u64) -> Option<Duration> {
        let now = self.clock.now().since(self.began);
        self.limiter
            .lock()
            .admit(&client.to_owned(), bytes, self.bytes_per_second, now)
            .err()
    }
}
