//! Repeats the calls of a store that fails or falls silent. It has the only timer on such calls.
//!
//! A call has no deadline. Only time without progress counts against it: the pauses between its
//! attempts, and the silence after which an attempt is given up. So a download takes as long as it
//! needs, and a listing is repeated page by page.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Host, Moment, Random};

use super::outcome::StoreError;
use super::store::{BackupStore, Creation, ListingPage, PageStart, StoreFuture};

/// The silence after which the first attempt is given up. It doubles with each silent attempt, so
/// that a store which is only slow gets its time.
const FIRST_SILENCE: Duration = Duration::from_secs(10);
/// The silence that any call may wait through, however short its limit is.
const SILENCES_MIN: Duration = Duration::from_secs(60);
/// The shortest and the longest pause between two attempts.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(3));
/// The limit until a store has answered once, so that a wrong address fails soon.
const FIRST_CONTACT_MAX: Duration = Duration::from_secs(8);
/// The bytes a second that the attempts at an upload have to reach, each after a silent one.
/// Buffers and proxies take megabytes at once, so the progress of an upload cannot be seen. TCP
/// ends a connection that takes no bytes much sooner.
const UPLOAD_RATES: [u64; 3] = [64 << 10, 16 << 10, 4 << 10];

tokio::task_local! {
    static PROGRESS: CallProgress;
}

/// The means by which a store shows that a long call goes on.
#[derive(Clone, Default)]
pub struct CallProgress(Arc<Mutex<Option<Moment>>>);

impl CallProgress {
    /// That of the call whose future is being polled.
    pub fn current() -> Self {
        PROGRESS.try_with(Self::clone).unwrap_or_default()
    }

    /// Notes that a part of the answer has arrived.
    pub fn note(&self) {
        *self.0.lock() = Some(Clock::real().now());
    }

    fn last(&self) -> Option<Moment> {
        *self.0.lock()
    }
}

/// The rules by which calls are repeated.
#[derive(Clone)]
pub struct StoreRetries {
    clock: Clock,
    random: Random,
    outage_max: Duration,
}

impl StoreRetries {
    /// Repeats each call until it has spent `outage_max` without progress.
    pub fn new(clock: Clock, random: Random, outage_max: Duration) -> Self {
        Self {
            clock,
            random,
            outage_max,
        }
    }

    pub(crate) fn on(host: &Host, outage_max: Duration) -> Self {
        Self::new(host.clock.clone(), host.random.clone(), outage_max)
    }
}

pub(super) struct RetryingStore {
    store: Arc<dyn BackupStore>,
    retries: StoreRetries,
    health: Mutex<StoreHealth>,
}

#[derive(Default)]
struct StoreHealth {
    has_answered: bool,
    /// The progress of the attempt that has followed a silent one, until any call is answered.
    after_silence: Option<CallProgress>,
    /// The error of the last call that has ended, if that was given up.
    outage: Option<String>,
}

/// The reason why an attempt is repeated.
enum AttemptFailure {
    Silence,
    Unavailable(String),
}

impl RetryingStore {
    pub(super) fn new(store: Arc<dyn BackupStore>, retries: StoreRetries) -> Self {
        Self {
            store,
            retries,
            health: Mutex::default(),
        }
    }

    /// Fails from the end of a silent attempt until the store shows progress again.
    pub(super) fn check_silence(&self) -> Result<(), StoreError> {
        match &self.health.lock().after_silence {
            Some(progress) if progress.last().is_none() => {
                Err(StoreError::Unavailable(silence(FIRST_SILENCE)))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn repeat<'a, T: Send + 'a>(
        &'a self,
        upload_bytes: usize,
        call: impl Fn() -> StoreFuture<'a, T> + Send + Sync + 'a,
    ) -> StoreFuture<'a, T> {
        Box::pin(async move {
            let mut budget = RetryBudget::default();
            let mut progress = CallProgress::default();
            loop {
                let silence_max = budget.silence() + budget.upload_time(upload_bytes);
                let attempt = self.attempt(call(), &progress, silence_max);
                let failure = match attempt.await {
                    None => AttemptFailure::Silence,
                    Some(Err(StoreError::Unavailable(why))) => AttemptFailure::Unavailable(why),
                    Some(answer) => {
                        *self.health.lock() = StoreHealth {
                            has_answered: true,
                            ..StoreHealth::default()
                        };
                        return answer;
                    }
                };

                progress = CallProgress::default();
                let pause = self.note_failure(failure, &mut budget, &progress)?;
                let StoreRetries { clock, random, .. } = &self.retries;
                clock.sleep(pause + random.jittered(pause) / 4).await;
            }
        })
    }

    /// The answer of `call`; `None` once it has shown no progress for `silence_max`.
    async fn attempt<T>(
        &self,
        call: StoreFuture<'_, T>,
        progress: &CallProgress,
        silence_max: Duration,
    ) -> Option<Result<T, StoreError>> {
        let clock = &self.retries.clock;
        let mut call = std::pin::pin!(PROGRESS.scope(progress.clone(), call));
        let (mut seen, mut left) = (None, silence_max);
        loop {
            if let Ok(answer) = clock.within(left, &mut call).await {
                return Some(answer);
            }
            let last = progress.last().filter(|last| Some(*last) > seen)?;
            (seen, left) = (
                Some(last),
                silence_max.checked_sub(clock.now().since(last))?,
            );
        }
    }

    /// Returns the pause before the `next` attempt, or the error with which the call ends.
    fn note_failure(
        &self,
        failure: AttemptFailure,
        budget: &mut RetryBudget,
        next: &CallProgress,
    ) -> Result<Duration, StoreError> {
        let mut health = self.health.lock();
        let mut limit = self.retries.outage_max;
        if !health.has_answered {
            limit = limit.min(FIRST_CONTACT_MAX);
        }

        let (pause, why) = match failure {
            AttemptFailure::Silence => {
                health.after_silence = Some(next.clone());
                (budget.after_silence(limit), silence(budget.spent))
            }
            AttemptFailure::Unavailable(why) => (budget.after_failure(limit), why),
        };
        let Some(pause) = pause else {
            health.outage = Some(why.clone());
            return Err(StoreError::Unavailable(why));
        };

        if budget.takes_warning() {
            tracing::warn!(why, "the store fails; trying again");
        }
        Ok(pause)
    }
}

fn silence(time: Duration) -> String {
    format!("the store has not answered for {} s", time.as_secs())
}

impl BackupStore for RetryingStore {
    fn create<'a>(&'a self, name: &'a str, bytes: Bytes) -> StoreFuture<'a, Creation> {
        self.repeat(bytes.len(), move || self.store.create(name, bytes.clone()))
    }

    fn get<'a>(&'a self, name: &'a str) -> StoreFuture<'a, Option<Bytes>> {
        self.repeat(0, move || self.store.get(name))
    }

    fn read_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<u64>,
    ) -> StoreFuture<'a, Option<Bytes>> {
        self.repeat(0, move || self.store.read_range(name, range.clone()))
    }

    fn list_page<'a>(&'a self, folder: &'a str, start: PageStart) -> StoreFuture<'a, ListingPage> {
        self.repeat(0, move || self.store.list_page(folder, start.clone()))
    }

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        // The cleanup after a call that was given up would wait as long again.
        if let Some(why) = self.health.lock().outage.clone() {
            return Box::pin(std::future::ready(Err(StoreError::Unavailable(why))));
        }
        self.repeat(0, move || self.store.delete(name))
    }
}

/// The time that one call has spent without progress.
#[derive(Default)]
struct RetryBudget {
    spent: Duration,
    silences: u32,
    pause: Duration,
    has_warned: bool,
}

impl RetryBudget {
    /// The silence after which the next attempt is given up.
    fn silence(&self) -> Duration {
        FIRST_SILENCE.saturating_mul(2_u32.saturating_pow(self.silences))
    }

    /// The further time that it gets to send so many bytes.
    fn upload_time(&self, bytes: usize) -> Duration {
        let rate = UPLOAD_RATES[(self.silences as usize).min(UPLOAD_RATES.len() - 1)];
        Duration::from_secs(bytes as u64 / rate)
    }

    /// The pause before the next attempt; `None` if there is none.
    fn after_silence(&mut self, limit: Duration) -> Option<Duration> {
        self.spent += self.silence();
        self.silences += 1;
        (self.spent < limit.max(SILENCES_MIN)).then_some(Duration::ZERO)
    }

    /// The same, after an error.
    fn after_failure(&mut self, limit: Duration) -> Option<Duration> {
        if self.spent >= limit {
            return None;
        }
        self.pause = (2 * self.pause).clamp(PAUSES.0, PAUSES.1);
        self.spent += self.pause;
        Some(self.pause)
    }

    /// True once for each call, when its trouble has lasted long enough to be noticed.
    fn takes_warning(&mut self) -> bool {
        self.spent >= FIRST_SILENCE && !std::mem::replace(&mut self.has_warned, true)
    }
}

#[cfg(test)]
mod tests;
