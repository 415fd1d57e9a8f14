//! Rounds: the small batches of one client leave together, whatever their streams.
//!
//! ```text
//! a ─┐ ┌ tokens ─▶ writes ─▶ done ┐ ┌ tokens ─▶ …
//! b ─┴─┘   c ─────── d ───────────┴─┘
//! ```
//! The transport sends all requests that are ready in one datagram, and a unit commits all writes
//! that are waiting with one sync. Datagrams and syncs cost far more than the requests in them, so
//! a round costs little more than its first batch. Each batch keeps its own token and outcome.
//! The batches of a trusted client also share their writes (`chain/together.rs`).
//!
//! Callers that were answered together come back one after the other. So after a large round, the
//! next one waits a moment for as many appends as were in progress.
//!
//! - G3 A batch waits only during an earlier round or right after a large one, and for
//!   [`WAIT_MAX`] at most. A caller that gathers records first may wait that long before.

use std::sync::{Arc, Weak};
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Host, Moment};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// A round that takes longer has met a slow or dead server.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// Fewer appends than this are not worth a wait.
const GATHERED_MIN: usize = 8;
/// The longest wait for expected appends, as a multiple of the last round's duration.
const GATHER_ROUNDS: u32 = 2;

/// The rounds of one client.
#[derive(Default)]
pub(crate) struct AppendRounds {
    state: Mutex<RoundState>,
    /// The open round may be due sooner.
    changed: Notify,
}

#[derive(Default)]
struct RoundState {
    /// The round that new batches join.
    open: Option<Arc<AppendRound>>,
    /// The number of rounds that have begun.
    begun: u64,
    last: LastRound,
    /// Appends since the last round took any.
    arrivals: usize,
}

#[derive(Clone, Copy, Default)]
enum LastRound {
    /// It holds back no other.
    #[default]
    Ended,
    InFlight {
        since: Moment,
        appends: usize,
    },
    /// It was large, and its callers are expected back.
    Gathering {
        until: Moment,
        appends: usize,
    },
}

/// A round, which ends when its last batch drops it.
pub(crate) struct AppendRound {
    number: u64,
    begun: CancellationToken,
    rounds: Weak<AppendRounds>,
    clock: Clock,
}

impl AppendRounds {
    /// Counts an append that will be part of some batch.
    pub(crate) fn count_append(&self) {
        let mut state = self.state.lock();
        state.arrivals += 1;
        if matches!(state.last, LastRound::Gathering { appends, .. } if state.arrivals >= appends) {
            state.last = LastRound::Ended;
            self.changed.notify_one();
        }
    }

    /// Notes that a large batch leaves without a round, with appends that were counted.
    pub(crate) fn bypass(&self) {
        self.state.lock().arrivals = 0;
    }

    /// Joins the open round, or opens one, and waits until it begins. For a client that `is_far`,
    /// rounds overlap, since they spend their time on the way.
    pub(crate) async fn join(
        self: &Arc<Self>,
        host: &Host,
        is_far: impl FnOnce() -> bool,
    ) -> Arc<AppendRound> {
        let round = self.open_round(host, is_far);
        round.begun.cancelled().await;
        round
    }

    fn open_round(
        self: &Arc<Self>,
        host: &Host,
        is_far: impl FnOnce() -> bool,
    ) -> Arc<AppendRound> {
        let mut state = self.state.lock();
        if let Some(open) = &state.open {
            return Arc::clone(open);
        }

        let round = Arc::new(AppendRound {
            number: state.begun + 1,
            begun: CancellationToken::new(),
            rounds: Arc::downgrade(self),
            clock: host.clock.clone(),
        });
        state.open = Some(Arc::clone(&round));
        drop(state);

        let wait_max = if is_far() { Duration::ZERO } else { WAIT_MAX };
        // A task of its own, since the caller may pause. If it is aborted, no batch waits any more.
        let begins = round.begun.clone().drop_guard();
        let (rounds, clock) = (Arc::clone(self), host.clock.clone());
        host.tasks.spawn(async move {
            let since = rounds.wait_until_due(&clock, wait_max).await;
            drop(begins);
            // Tasks that are ready to run still join.
            tokio::task::yield_now().await;
            let _closed = rounds.state.lock().close(since);
        });
        round
    }

    async fn wait_until_due(&self, clock: &Clock, wait_max: Duration) -> Moment {
        let latest = clock.now().plus(wait_max);
        loop {
            let now = clock.now();
            let due = match self.state.lock().last {
                LastRound::Ended => now,
                LastRound::InFlight { .. } => latest,
                LastRound::Gathering { until, .. } => until.min(latest),
            };
            if due <= now
                || clock
                    .within(due.since(now), self.changed.notified())
                    .await
                    .is_err()
            {
                return clock.now();
            }
        }
    }
}

impl RoundState {
    /// Returns the open round, which must be dropped without the lock.
    fn close(&mut self, since: Moment) -> Option<Arc<AppendRound>> {
        let appends = std::mem::take(&mut self.arrivals);
        self.last = LastRound::InFlight { since, appends };
        self.begun += 1;
        self.open.take()
    }

    fn end(&mut self, number: u64, now: Moment) {
        if let (LastRound::InFlight { since, appends }, true) = (self.last, number == self.begun) {
            let expected = self.arrivals + appends - appends / 8;
            self.last = if expected < GATHERED_MIN || appends == 0 {
                LastRound::Ended
            } else {
                let wait = (now.since(since) * GATHER_ROUNDS).min(WAIT_MAX);
                LastRound::Gathering {
                    until: now.plus(wait),
                    appends: expected,
                }
            };
        }
    }
}

impl AppendRound {
    /// True if other batches of this round are in progress.
    pub(crate) fn has_others(self: &Arc<Self>) -> bool {
        let is_open = self
            .rounds
            .upgrade()
            .is_some_and(|it| it.state.lock().begun < self.number);
        Arc::strong_count(self) > 1 + usize::from(is_open)
    }
}

impl Drop for AppendRound {
    fn drop(&mut self) {
        if let Some(rounds) = self.rounds.upgrade() {
            rounds.state.lock().end(self.number, self.clock.now());
            rounds.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;
    use milonga_wire::Role;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Rounds, of which the first has had `appends` in flight for two milliseconds.
    async fn in_flight(appends: usize) -> (Host, Arc<AppendRounds>, Arc<AppendRound>) {
        let (host, _) = miniature::Cluster::new(1, 1, 1, 1).connect(Role::Writer);
        let rounds = Arc::new(AppendRounds::default());
        (0..appends).for_each(|_| rounds.count_append());
        let first = rounds.join(&host, || false).await;
        host.clock.sleep(2 * MS).await;
        (host, rounds, first)
    }

    async fn time_to_join(host: &Host, rounds: &Arc<AppendRounds>, is_far: bool) -> Duration {
        let began = host.clock.now();
        rounds.count_append();
        rounds.join(host, || is_far).await;
        host.clock.now().since(began)
    }

    /// G3.
    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_for_the_round_in_flight_but_not_for_a_stuck_or_far_one() {
        for (lasts, is_far, expected) in [
            (3 * MS, false, 3 * MS),
            (900 * MS, false, WAIT_MAX),
            (3 * MS, true, Duration::ZERO),
        ] {
            let (host, rounds, first) = in_flight(1).await;
            let end = async {
                host.clock.sleep(lasts).await;
                drop(first);
            };

            let (waited, ()) = join(time_to_join(&host, &rounds, is_far), end).await;

            assert_eq!(waited, expected);
        }
    }

    /// G3.
    #[tokio::test(start_paused = true)]
    async fn only_the_callers_of_a_large_round_are_awaited() {
        for (appends, returning, expected) in [
            (2, 0, Duration::ZERO),
            (16, 15, MS),
            (16, 3, GATHER_ROUNDS * 2 * MS),
        ] {
            let (host, rounds, first) = in_flight(appends).await;
            drop(first);
            let others = async {
                host.clock.sleep(MS).await;
                (0..returning).for_each(|_| rounds.count_append());
            };

            let (waited, ()) = join(time_to_join(&host, &rounds, false), others).await;

            assert_eq!(waited, expected);
        }
    }
}
