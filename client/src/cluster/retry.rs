//! Retries: the reaction to a server that refuses or does not answer.
//!
//! [`RetryAction::for_failure`] chooses it, as a pure function of the failure; `log.rs` carries it
//! out.

use std::time::Duration;

use milonga_host::{CallError, Clock, Moment, Random};
use milonga_wire::{ClusterId, Position, Refusal};

use crate::cluster::calls::ServerFailure;
use crate::cluster::layouts::LayoutsError;

/// The error of an operation that could not be carried out. The error that holds it says what is
/// true of the log.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Unavailable {
    /// The deadline passed after this time, while servers were silent, restarting or changing
    /// layout, with this last error. A retry may help.
    #[error("gave up after {time} ms: {1}", time = .0.as_millis())]
    Deadline(Duration, String),
    /// A server refused permanently: a retry gets the same answer.
    #[error("{0}: {1}")]
    Refused(String, Refusal),
    /// Incompatible versions, a missing permission, or another problem that a retry does not solve.
    #[error("{0}")]
    Protocol(String),
    /// Units of one chain hold different entries at one position: which units, and where.
    #[error("{0}")]
    Diverged(String),
    /// The log goes on in the named cluster, so this one cannot tell what is current.
    #[error(
        "this cluster has handed over to cluster {0}, and its data is outdated; use that cluster, or let this one follow it with `milonga cluster mirror`"
    )]
    HandedOver(ClusterId),
    /// The cluster is a mirror that lacks trimmed records, and below this position the snapshots
    /// that replace them.
    #[error(
        "this mirror is inconsistent until it has copied up to position {0}; wait for `milonga cluster mirror`, or use its source"
    )]
    Inconsistent(Position),
    /// The units have dropped the records, and no archiver can read them from the archive now, for
    /// this reason. A retry may help.
    #[error(
        "the records are in the archive, which cannot be read now: {0}; see `milonga archive status`"
    )]
    Archive(String),
}

impl Unavailable {
    /// Checks whether the same operation may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Deadline(..) | Self::Archive(_))
    }
}

/// The reaction to a failure.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum RetryAction {
    /// Retry after a pause; the layout may have changed meanwhile.
    Retry,
    /// A newer layout exists or is about to: read it.
    Refresh,
    /// A server failed or restarted, or a term is in progress: a control client handles it, others
    /// report it and wait.
    Supervise,
    /// This client exceeds its quota: slow down. No server is suspected.
    SlowDown,
    /// A retry is useless.
    GiveUp,
}

impl RetryAction {
    pub(crate) fn for_failure(failure: &ServerFailure) -> Self {
        match failure {
            ServerFailure::Call(CallError::Protocol { .. }) => Self::GiveUp,
            ServerFailure::Call(
                CallError::NotSent { .. }
                | CallError::Untrusted { .. }
                | CallError::PortClosed { .. }
                | CallError::Lost { .. }
                | CallError::Deadline { .. },
            ) => Self::Supervise,
            ServerFailure::Refused(_, refusal) => match refusal {
                Refusal::StaleTerm { .. } | Refusal::Decided { .. } => Self::Refresh,
                Refusal::WrongIncarnation { .. }
                | Refusal::WrongServer { .. }
                | Refusal::FutureTerm { .. }
                | Refusal::NotAnnounced { .. }
                | Refusal::NotBootstrapped { .. }
                | Refusal::Unknown { .. }
                | Refusal::DiskFailed { .. } => Self::Supervise,
                Refusal::Busy { .. }
                | Refusal::GrantsUnknown
                | Refusal::Draining
                | Refusal::Unconfirmed { .. }
                | Refusal::Outranked { .. }
                | Refusal::Behind { .. }
                | Refusal::TermJump { .. }
                // Clients with the permission resolve the positions below it.
                | Refusal::OutOfWindow { .. }
                // A trim came first: the next attempt finds the position trimmed.
                | Refusal::Trimmed { .. }
                // Another client resolves the position, and decides what it holds.
                | Refusal::Fenced { .. }
                // A unit may return, or a spare may replace it.
                | Refusal::TooFewReplicas { .. } => Self::Retry,
                Refusal::OverQuota { .. } | Refusal::UnusedPositions { .. } => Self::SlowDown,
                Refusal::WrongCluster { .. }
                | Refusal::WrongRole { .. }
                | Refusal::BeyondEnd { .. }
                | Refusal::AboveWatermark { .. }
                | Refusal::DiskFull
                | Refusal::TooLarge { .. }
                | Refusal::Malformed { .. }
                | Refusal::WrongKind { .. }
                | Refusal::NotListed
                | Refusal::AlreadyInitialised
                | Refusal::InUse { .. }
                | Refusal::Damaged
                | Refusal::Declined { .. }
                | Refusal::TooManyStreams { .. }
                | Refusal::OtherStream { .. }
                | Refusal::NotGranted { .. }
| Refusal::OverLimit { .. }
                | Refusal::InvalidVoucher
                | Refusal::Mirror => Self::GiveUp,
            },
        }
    }
}

/// The deadline of an operation, and the pauses between its attempts.
pub(crate) struct Backoff {
    clock: Clock,
    random: Random,
    began: Moment,
    limit: Duration,
    pause: Duration,
    check_after: Option<Duration>,
}

impl Backoff {
    const FIRST_PAUSE: Duration = Duration::from_millis(2);
    const LONGEST_PAUSE: Duration = Duration::from_millis(200);
    /// Longest pause early in a wait for a term.
    const TERM_PAUSE: Duration = Duration::from_millis(15);
    /// Longest time between two checks of the cluster for one operation that only waits.
    const LONGEST_CHECK_PAUSE: Duration = Duration::from_secs(5);

    pub(crate) fn new(clock: &Clock, random: &Random, limit: Duration) -> Self {
        Self {
            clock: clock.clone(),
            random: random.clone(),
            began: clock.now(),
            limit,
            pause: Self::FIRST_PAUSE,
            check_after: None,
        }
    }

    /// True if the cluster should be checked because servers keep asking an operation to wait:
    /// after `first`, then less and less often.
    pub(crate) fn should_check(&mut self, first: Duration) -> bool {
        let waited = self.waited();
        if waited < self.check_after.unwrap_or(first) {
            return false;
        }
        self.check_after = Some(waited + waited.min(Self::LONGEST_CHECK_PAUSE));
        true
    }

    /// Time spent so far.
    pub(crate) fn waited(&self) -> Duration {
        self.clock.now().since(self.began)
    }

    /// Time until the deadline.
    pub(crate) fn remaining(&self) -> Duration {
        self.limit.saturating_sub(self.waited())
    }

    /// Checks whether the deadline has passed.
    pub(crate) fn is_over(&self) -> bool {
        self.waited() >= self.limit
    }

    /// Keeps the next pause a small part of the time spent, since a new layout may come any moment.
    pub(crate) fn expect_layout(&mut self) {
        self.pause = self.pause.min(Self::TERM_PAUSE.max(self.waited() / 8));
    }

    /// Pauses before the next attempt, longer each time.
    ///
    /// # Errors
    /// [`Unavailable::Deadline`] with `last` if the deadline has passed.
    pub(crate) async fn pause(&mut self, last: impl FnOnce() -> String) -> Result<(), Unavailable> {
        if self.is_over() {
            return Err(Unavailable::Deadline(self.waited(), last()));
        }
        let left = self.limit.saturating_sub(self.waited());
        self.clock
            .sleep(self.random.jittered(self.pause).min(left))
            .await;
        self.pause = (self.pause * 2).min(Self::LONGEST_PAUSE);
        Ok(())
    }
}

/// Any error that interrupts an operation, transient or permanent.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Interruption {
    /// A server refused or did not answer. The units before it in a chain have carried out the
    /// request.
    #[error(transparent)]
    Server(#[from] ServerFailure),
    #[error(transparent)]
    Layouts(#[from] LayoutsError),
    /// Units of one chain hold different entries. Nothing was acknowledged there.
    #[error("{0}")]
    Diverged(String),
    /// Another operation, on which this one depends, failed.
    #[error(transparent)]
    GaveUp(#[from] Unavailable),
    /// A unit does not know what `span` held. A later term must recover it.
    #[error("positions {span} are missing on {unit}")]
    Unknown {
        unit: String,
        span: milonga_wire::Span,
    },
}

impl Interruption {
    /// The error of an operation that is not repeated.
    pub(crate) fn give_up(self) -> Unavailable {
        match self {
            Self::GaveUp(error) => error,
            Self::Diverged(why) => Unavailable::Diverged(why),
            Self::Server(ServerFailure::Refused(server, refusal)) => {
                Unavailable::Refused(server, refusal)
            }
            Self::Server(_) | Self::Layouts(_) | Self::Unknown { .. } => {
                Unavailable::Protocol(self.to_string())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::Term;

    use super::*;

    fn refused(refusal: Refusal) -> ServerFailure {
        ServerFailure::Refused("u-1".to_owned(), refusal)
    }

    /// H8: a token of an old term is not retried forever; the client reads the layout.
    #[test]
    fn a_stale_term_asks_for_the_newest_layout_and_a_restart_for_supervision() {
        let stale = Refusal::StaleTerm {
            asked: Term(1),
            current: Term(2),
            newest: None,
        };
        assert_eq!(
            RetryAction::for_failure(&refused(stale)),
            RetryAction::Refresh
        );
        assert_eq!(
            RetryAction::for_failure(&refused(Refusal::NotBootstrapped { term: Term(1) })),
            RetryAction::Supervise
        );
        assert_eq!(
            RetryAction::for_failure(&refused(Refusal::DiskFull)),
            RetryAction::GiveUp
        );
        let lost = CallError::Lost {
            peer: "u-1".to_owned(),
            why: "reset".to_owned(),
        };
        assert_eq!(
            RetryAction::for_failure(&ServerFailure::Call(lost)),
            RetryAction::Supervise
        );
    }

    /// A cluster that lacks replicas for minutes is not checked five times a second by each client.
    #[tokio::test(start_paused = true)]
    async fn an_operation_that_waits_has_the_cluster_checked_less_and_less_often() {
        let clock = Clock::simulated(0, 0);
        let random = Random::seeded(1);
        let second = Duration::from_secs(1);
        let mut backoff = Backoff::new(&clock, &random, second * 60);
        let mut checks = vec![];
        while backoff.pause(String::new).await.is_ok() {
            if backoff.should_check(second) {
                checks.push(backoff.waited().as_secs());
            }
        }
        assert_eq!(checks[..3], [1, 2, 4]);
        assert!((12..=15).contains(&checks.len()), "{checks:?}");
    }
}
