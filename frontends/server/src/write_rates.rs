//! The write rates of users, for records that come by another protocol than Kafka's.
//!
//! Those protocols cannot ask a client to pause, so a request waits, and is refused if that would
//! take long. As in Kafka, each front end counts by itself.

use std::time::Duration;

use milonga_host::rate_limit::RateLimiter;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};

use crate::login::Rights;

/// A waiting request holds its memory, and its client's timeout runs.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The bytes that users have lately sent through one front end.
pub struct WriteRates {
    clock: Clock,
    began: Moment,
    /// By user and rate: a new quota begins a new account.
    accounts: Mutex<RateLimiter<(String, u64)>>,
}

/// The user has exceeded its write rate. Nothing was charged.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the user has exceeded its write rate; try again later")]
pub struct RateExceeded;

impl WriteRates {
    /// Creates the accounts, all empty.
    pub fn new(clock: &Clock) -> Self {
        Self {
            clock: clock.clone(),
            began: clock.now(),
            accounts: Mutex::default(),
        }
    }

    /// Waits until the client may send records of so many bytes, and charges them.
    ///
    /// # Errors
    /// [`RateExceeded`] if that would take more than two seconds.
    pub async fn admit(&self, rights: &Rights, bytes: usize) -> Result<(), RateExceeded> {
        let user = rights.user().filter(|_| bytes > 0);
        let Some(account) =
            user.and_then(|it| Some((it.to_owned(), rights.policy().rates_of(it).write?)))
        else {
            return Ok(());
        };

        let arrived = self.clock.now();
        loop {
            let now = self.clock.now();
            let admitted = self.accounts.lock().admit(
                &account,
                bytes as u64,
                account.1,
                now.since(self.began),
            );
            match admitted {
                Ok(()) => return Ok(()),
                Err(pause) if now.since(arrived) + pause > WAIT_MAX => return Err(RateExceeded),
                Err(pause) => self.clock.sleep(pause).await,
            }
        }
    }
}
