//! Things in the log, which many processes add to. `ledger.rs` decides, and this measures.

use std::sync::Arc;
use std::time::Duration;

use milonga_client::Log;
use milonga_host::sync::{AsyncMutex, Mutex};
use milonga_host::{BoxFuture, Clock, Moment};
use tokio::sync::oneshot;

use super::account::{Account, LimitError, LimitUsage};
use super::kinds::{Limit, LimitValue, Room};
use super::ledger::{Judgement, Ledger};
use crate::OpenError;

/// Age from which a measurement is repeated in the background.
const AGE_MAX: Duration = Duration::from_secs(5);
/// Longest wait of a request for a measurement. The estimates then decide.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// After a measurement comes a pause of this multiple of its duration, within these bounds. So
/// refused requests take little of a front end's time.
const PAUSE_FACTOR: u32 = 8;
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Measures one shared thing, with every write that was acknowledged before the call.
pub trait Meter: Send + Sync {
    /// The amounts that are in use and free.
    fn room(&self) -> BoxFuture<'_, Result<Room, OpenError>>;

    /// The amount that counts for one user.
    fn used_by<'a>(&'a self, account: &'a Account) -> BoxFuture<'a, Result<u64, OpenError>>;
}

/// Admits the writes that add to one thing in the log. Clones share their estimates. It sends
/// nothing until a client with limits writes, and admits all writes while the log cannot be read.
#[derive(Clone)]
pub struct MeteredPool(Arc<PoolState>);

struct PoolState {
    limit: Limit,
    log: Log,
    meter: Box<dyn Meter>,
    ledger: Mutex<Ledger>,
    /// Locked during a measurement; holds the end of the pause after the last one.
    turn: Arc<AsyncMutex<Option<Moment>>>,
}

/// An admitted amount. Drop it once its write has ended, with whatever outcome.
#[derive(Default)]
#[must_use]
pub struct Charge(Option<(MeteredPool, Arc<str>, u64)>);

impl MeteredPool {
    /// Creates the pool of the thing that `meter` measures.
    pub fn new(limit: Limit, log: &Log, meter: impl Meter + 'static) -> Self {
        Self(Arc::new(PoolState {
            limit,
            log: log.clone(),
            meter: Box::new(meter),
            ledger: Mutex::new(Ledger::new(limit)),
            turn: Arc::new(AsyncMutex::new(None)),
        }))
    }

    /// Admits a write that adds `amount`. It waits only near a limit, and for the first write.
    ///
    /// # Errors
    /// [`LimitError`].
    pub async fn take(&self, account: Option<&Account>, amount: u64) -> Result<Charge, LimitError> {
        let is_limited = |it: &&Account| it.value(self.0.limit) != LimitValue::Unlimited;
        let Some(account) = account.filter(|_| amount > 0).filter(is_limited) else {
            return Ok(Charge::default());
        };

        match self.judge(account, amount) {
            Judgement::Fits {
                measured,
                is_spent: false,
            } => {
                if self.clock().now().since(measured) > AGE_MAX {
                    self.refresh(account, amount);
                }
            }
            Judgement::Fits { is_spent: true, .. }
            | Judgement::Exceeds { .. }
            | Judgement::Unknown => Box::pin(self.await_certainty(account, amount)).await,
        }

        self.admit(account, amount)
    }

    /// True if [`MeteredPool::take`] would wait for a measurement. Let earlier writes end before
    /// that, since they would count twice in it.
    pub fn would_wait(&self, account: &Account, amount: u64) -> bool {
        let is_known_to_fit = matches!(
            self.judge(account, amount),
            Judgement::Fits {
                is_spent: false,
                ..
            }
        );
        !is_known_to_fit && account.value(self.0.limit) != LimitValue::Unlimited
    }

    /// Checks that a user has room left, for writes that do not pass this process. Waits up to
    /// `wait_max` for a measurement.
    ///
    /// # Errors
    /// [`LimitError`].
    pub async fn check(&self, account: &Account, wait_max: Duration) -> Result<(), LimitError> {
        if account.value(self.0.limit) != LimitValue::Unlimited {
            self.await_measurement(account, 1, wait_max).await;
        }
        self.admit(account, 1).map(drop)
    }

    /// Measures what a user has, and its limit.
    ///
    /// # Errors
    /// [`OpenError`] if the log cannot be read.
    pub fn usage<'a>(
        &'a self,
        account: &'a Account,
    ) -> BoxFuture<'a, Result<LimitUsage, OpenError>> {
        Box::pin(async move {
            let arrived = self.clock().now();
            let mut turn = self.0.turn.lock().await;
            self.measure(&mut turn, account, None, arrived).await?;

            let limit = self.0.limit;
            let ledger = self.0.ledger.lock();
            let used = ledger.used_by(account.name(), self.clock().now());
            let room = ledger.room().unwrap_or(Room::ENDLESS);
            let allowed = account.value(limit).allowed(used, room);
            Ok(LimitUsage {
                limit,
                used,
                allowed: allowed.filter(|it| *it < Room::ENDLESS.free / 2),
            })
        })
    }

    fn judge(&self, account: &Account, amount: u64) -> Judgement {
        let user = (&**account.name(), account.value(self.0.limit));
        self.0.ledger.lock().judge(user, amount, self.clock().now())
    }

    fn admit(&self, account: &Account, amount: u64) -> Result<Charge, LimitError> {
        let (name, now) = (account.name(), self.clock().now());
        let mut ledger = self.0.ledger.lock();
        let judgement = ledger.judge((name, account.value(self.0.limit)), amount, now);
        if let Judgement::Exceeds { used, allowed } = judgement {
            drop(ledger);
            return Err(account.refuse(self.0.limit, used, allowed, amount));
        }

        ledger.admit(name, amount, now);
        Ok(Charge(Some((self.clone(), Arc::clone(name), amount))))
    }

    /// Measures in the background, unless a measurement or its pause is in progress.
    fn refresh(&self, account: &Account, amount: u64) {
        let now = self.clock().now();
        if let Ok(mut turn) = Arc::clone(&self.0.turn).try_lock_owned()
            && turn.is_none_or(|pause_end| pause_end <= now)
        {
            let (pool, account) = (self.clone(), account.clone());
            self.0.log.host().tasks.spawn(async move {
                let _ = pool.measure(&mut turn, &account, Some(amount), now).await;
            });
        }
    }

    /// Measures until the request fits, or is refused by more than writes that may count twice.
    async fn await_certainty(&self, account: &Account, amount: u64) {
        let deadline = self.clock().now().plus(WAIT_MAX);
        loop {
            let left = deadline.since(self.clock().now());
            self.await_measurement(account, amount, left).await;

            let Judgement::Exceeds { used, allowed } = self.judge(account, amount) else {
                return;
            };
            let doubtful = self.0.ledger.lock().unmeasured_of(account.name());
            if used.saturating_sub(doubtful) + amount > allowed || self.clock().now() >= deadline {
                return;
            }
        }
    }

    /// Waits for measurements that begin after this call. They run in a task, so that a slow one
    /// still serves later requests.
    async fn await_measurement(&self, account: &Account, amount: u64, wait_max: Duration) {
        let arrived = self.clock().now();
        let measured = async {
            let mut turn = Arc::clone(&self.0.turn).lock_owned().await;
            let (pool, account) = (self.clone(), account.clone());
            let (done, ended) = oneshot::channel();
            self.0.log.host().tasks.spawn(async move {
                let _ = done.send(
                    pool.measure(&mut turn, &account, Some(amount), arrived)
                        .await,
                );
            });
            ended.await
        };

        if let Ok(Ok(Err(error))) = self.clock().within(wait_max, measured).await {
            tracing::debug!(%error, limit = %self.0.limit, "cannot measure the use of a user");
        }
    }

    /// Measures the room, and the user unless `amount` fits anyway. It skips what was measured
    /// after `arrived`.
    async fn measure(
        &self,
        pause_end: &mut Option<Moment>,
        account: &Account,
        amount: Option<u64>,
        arrived: Moment,
    ) -> Result<(), OpenError> {
        let PoolState { ledger, meter, .. } = &*self.0;
        let (clock, name) = (self.clock(), account.name());
        let begin = |user| ledger.lock().begin_measurement(user, arrived, clock.now());
        let value = account.value(self.0.limit);
        let needs_user = || amount.is_none_or(|it| !ledger.lock().fits_any_user(value, it));
        if begin(None).is_none() && (!needs_user() || begin(Some(name)).is_none()) {
            return Ok(());
        }

        if let Some(end) = *pause_end {
            clock.sleep_until(end).await;
        }
        let began = clock.now();
        let measured = async {
            if let Some(start) = begin(None) {
                let room = self.0.meter.room().await?;
                ledger.lock().note_room(room, start);
            }
            if let Some(start) = begin(Some(name)).filter(|_| needs_user()) {
                let used = meter.used_by(account).await?;
                ledger.lock().note_use(name, used, start);
            }
            Ok(())
        };
        let outcome = measured.await;

        let pause = clock.now().since(began) * PAUSE_FACTOR;
        *pause_end = Some(clock.now().plus(pause.clamp(PAUSE_MIN, PAUSE_MAX)));
        outcome
    }

    fn clock(&self) -> &Clock {
        &self.0.log.host().clock
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some((pool, user, amount)) = &self.0 {
            pool.0.ledger.lock().end(user, *amount);
        }
    }
}
