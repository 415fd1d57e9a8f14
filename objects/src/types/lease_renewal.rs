//! Leases that are renewed in the background until their handle is dropped.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Clock, Host, Moment};
use milonga_wire::StreamId;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::error::{DecideError, UpdateError};

/// The shortest lease. A term change after a crash takes a second or two, and nothing can be
/// renewed meanwhile.
pub const LEASE_MIN: Duration = Duration::from_secs(1);

/// Stream that lists leased objects, for [`crate::retention::LeaseWatch`].
pub(crate) const LEASES_STREAM: &str = "milonga/leases";

/// The stream that has each grant and renewal of a lease, beside that of its object.
pub fn leases_stream() -> StreamId {
    StreamId::of_name(LEASES_STREAM)
}

/// Renews a lease once. Returns false if it has ended.
type Renew = dyn Fn() -> BoxFuture<'static, Result<bool, DecideError>> + Send + Sync;

/// A lease with background renewal. Dropping it ends the renewals.
pub(crate) struct LeaseRenewal {
    shared: Arc<LeaseClock>,
    _until_dropped: DropGuard,
}

struct LeaseClock {
    clock: Clock,
    ttl: Duration,
    /// The lease cannot have expired before this time of the local clock; `None` once it has ended.
    until: Mutex<Option<Moment>>,
    ended: CancellationToken,
    renew: Box<Renew>,
}

impl LeaseRenewal {
    /// Renews a lease of length `ttl`, which was taken by an update made after `began`. Watchers
    /// start to count when they see that update, which is later. `renew` runs at a third of `ttl`
    /// and returns false if the lease has ended.
    pub(crate) fn new(host: &Host, ttl: Duration, began: Moment, renew: Box<Renew>) -> Self {
        let shared = Arc::new(LeaseClock {
            clock: host.clock.clone(),
            ttl,
            until: Mutex::new(Some(began.plus(ttl))),
            ended: CancellationToken::new(),
            renew,
        });
        let dropped = CancellationToken::new();
        let renewal = Self {
            shared: Arc::clone(&shared),
            _until_dropped: dropped.clone().drop_guard(),
        };

        let renewing = async move {
            loop {
                shared.clock.sleep(ttl / 3).await;
                if matches!(shared.renew().await, Ok(false)) {
                    return;
                }
            }
        };
        host.tasks.spawn(async move {
            dropped.run_until_cancelled(renewing).await;
        });
        renewal
    }

    pub(crate) fn is_held(&self) -> bool {
        self.shared.held_until().is_some()
    }

    /// Time until the lease may expire, if it is not renewed again.
    pub(crate) fn remaining(&self) -> Duration {
        let until = self.shared.held_until();
        until.map_or(Duration::ZERO, |until| until.since(self.shared.clock.now()))
    }

    /// Renews the lease now. Returns false if it has ended.
    pub(crate) async fn renew(&self) -> Result<bool, DecideError> {
        self.shared.renew().await
    }

    /// Marks the lease as ended, before it is released.
    pub(crate) fn cancel(&self) {
        *self.shared.until.lock() = None;
        self.shared.ended.cancel();
    }

    /// Waits until the lease has ended, or may have.
    pub(crate) async fn lost(&self) {
        while let Some(until) = self.shared.held_until() {
            let ended = self.shared.clock.sleep_until(until);
            self.shared.ended.run_until_cancelled(ended).await;
        }
    }
}

impl LeaseClock {
    fn held_until(&self) -> Option<Moment> {
        let until = *self.until.lock();
        until.filter(|until| self.clock.now() < *until)
    }

    async fn renew(&self) -> Result<bool, DecideError> {
        let began = self.clock.now();
        let is_held = match (self.renew)().await {
            Err(DecideError::Update(UpdateError::Removed)) => false,
            renewed => renewed?,
        };

        let mut until = self.until.lock();
        *until = match *until {
            Some(until) if is_held => Some(until.max(began.plus(self.ttl))),
            Some(_) | None => None,
        };
        if until.is_none() {
            self.ended.cancel();
        }
        Ok(is_held)
    }
}
