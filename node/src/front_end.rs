//! Supervision of a front end: it starts again whenever it fails, while the servers go on (NODE-2).
//!
//! Only a failure of its first start that waiting cannot cure is final, such as a wrong flag.
//!
//! - NODE-3 A machine that was ejected for a broken link closes its front ends while that lasts.
//!   Stock clients then use other machines; after a mere error they would keep asking this one.

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use milonga_client::Unavailable;
use milonga_host::sync::watch;
use milonga_host::{BoxFuture, Clock, Host, Tasks, run_blocking};
use milonga_wire::{FrontendCondition, FrontendDescription, FrontendReport, SpaceClass};

use crate::budget::FrontendBudget;
use crate::error::NodeError;
use crate::local_calls::LocalServers;

/// Pause before a front end tries again to read its state from the log.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Pause before a front end tries again to start on a full disk, or on a damaged log.
const BLOCKED_PAUSE: Duration = Duration::from_secs(5);
/// Pause before a front end that has ended starts again. It doubles with each failed start.
const RESTART_PAUSE_MIN: Duration = Duration::from_secs(1);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Returns the reason why a running front end does not serve. It must not block.
pub type ServingCheck = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// A front end that can be run any number of times, one after the other.
pub trait Frontend: Send + Sync + 'static {
    /// Its name in messages, such as `etcd`.
    fn name(&self) -> &'static str;

    /// Its protocol and its listeners, for other machines and the status.
    fn describe(&self) -> FrontendDescription;

    /// The class of records that the log must take for it to be ready.
    fn required_space(&self) -> SpaceClass {
        SpaceClass::Essential
    }

    /// Reads its state from the log, reports to `run` that it serves, and serves until that tells
    /// it to stop. No task, port or connection of it may outlive the result.
    fn run(self: Arc<Self>, run: FrontendRun) -> BoxFuture<'static, Result<(), FrontendFailure>>;
}

/// The end of a run that was not asked to stop.
#[derive(Clone, Debug)]
pub struct FrontendFailure {
    /// Decides whether and when the next run begins.
    pub fault: FrontendFault,
    /// The reason, for operators.
    pub error: Arc<dyn Error + Send + Sync>,
}

/// The kinds of a [`FrontendFailure`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FrontendFault {
    /// The log did not answer.
    Unavailable,
    /// The log is full or damaged, or its content is in the way. A cure needs the servers.
    Blocked,
    /// The front end has a bug.
    Panic,
    /// Any other reason.
    Other,
}

/// The link from one run of a front end to its supervisor.
pub struct FrontendRun {
    /// Its share of the process (NODE-1).
    pub budget: FrontendBudget,
    local: Option<LocalServers>,
    state: watch::Sender<FrontendState>,
    order: watch::Receiver<FrontendOrder>,
}

/// The node's order to a front end.
enum FrontendOrder {
    Serve,
    /// It must stay closed for now, for this reason.
    Pause(Unavailable),
    Stop,
}

impl FrontendOrder {
    /// The reason why a run has ended without a failure, if another is to follow.
    fn explain_end(&self) -> Option<FrontendFailure> {
        let why = match self {
            Self::Serve => "it was closed for a moment".to_owned(),
            Self::Pause(why) => why.to_string(),
            Self::Stop => return None,
        };
        Some(FrontendFailure {
            fault: FrontendFault::Unavailable,
            error: Box::<dyn Error + Send + Sync>::from(why).into(),
        })
    }
}

impl FrontendRun {
    /// Lets the front end's `host` call the servers of its machine without the network. It must
    /// have that machine's certificate. Outside a machine, this changes nothing.
    pub fn with_local_servers(&self, host: Host) -> Host {
        match &self.local {
            Some(local) => local.attach(host),
            None => host,
        }
    }

    /// Reports that the front end has its port and its state. `check` now decides its readiness.
    pub fn report_serving(&self, check: ServingCheck) {
        self.state.send_replace(FrontendState::Serving(check));
    }

    /// Completes when the front end must stop.
    pub fn stopped(&self) -> BoxFuture<'static, ()> {
        let mut order = self.order.clone();
        Box::pin(async move {
            drop(
                order
                    .wait_for(|it| !matches!(it, FrontendOrder::Serve))
                    .await,
            );
        })
    }
}

enum FrontendState {
    Starting,
    /// It has never served, and waits for the log.
    Waiting(FrontendFailure),
    /// Its first start has failed permanently.
    Failed(FrontendFailure),
    Serving(ServingCheck),
    /// It has served and ended, or has panicked.
    Restarting(FrontendFailure),
}

impl FrontendState {
    /// The state after the failure of a run that began after `pause`, and the pause before the
    /// next run, if there is to be one.
    fn after(&self, failure: FrontendFailure, pause: Duration) -> (Self, Option<Duration>) {
        let waiting = match failure.fault {
            FrontendFault::Unavailable => Some(RETRY_PAUSE),
            FrontendFault::Blocked => Some(BLOCKED_PAUSE),
            FrontendFault::Panic | FrontendFault::Other => None,
        };
        let backoff = (pause * 2).clamp(RESTART_PAUSE_MIN, RESTART_PAUSE_MAX);

        match self {
            Self::Serving(_) => (Self::Restarting(failure), Some(RESTART_PAUSE_MIN)),
            Self::Restarting(_) => (Self::Restarting(failure), waiting.or(Some(backoff))),
            Self::Starting | Self::Waiting(_) | Self::Failed(_) => match failure.fault {
                FrontendFault::Unavailable | FrontendFault::Blocked => {
                    (Self::Waiting(failure), waiting)
                }
                FrontendFault::Panic => (Self::Restarting(failure), Some(backoff)),
                FrontendFault::Other => (Self::Failed(failure), None),
            },
        }
    }
}

/// A front end that is kept running. A drop tells it to stop.
pub struct SupervisedFrontend {
    name: &'static str,
    description: FrontendDescription,
    pub(crate) required_space: SpaceClass,
    /// Closed once the last run has ended.
    state: watch::Receiver<FrontendState>,
    order: watch::Sender<FrontendOrder>,
}

impl SupervisedFrontend {
    /// Starts `front_end`, with its supervisor as one of `tasks`.
    pub fn start(
        front_end: Arc<dyn Frontend>,
        budget: FrontendBudget,
        clock: &Clock,
        tasks: &Tasks,
    ) -> Self {
        Self::start_beside(None, front_end, budget, clock, tasks)
    }

    /// Like [`SupervisedFrontend::start`], in the process of the `local` servers.
    pub(crate) fn start_beside(
        local: Option<LocalServers>,
        front_end: Arc<dyn Frontend>,
        budget: FrontendBudget,
        clock: &Clock,
        tasks: &Tasks,
    ) -> Self {
        let (name, description) = (front_end.name(), front_end.describe());
        let required_space = front_end.required_space();
        let (reported, state) = watch::channel(FrontendState::Starting);
        let (order, ordered) = watch::channel(FrontendOrder::Serve);

        tasks.spawn_essential(
            "supervision",
            keep_serving(front_end, budget, local, clock.clone(), reported, ordered),
        );
        Self {
            name,
            description,
            required_space,
            state,
            order,
        }
    }

    /// Waits until its first run serves, or has failed.
    ///
    /// # Errors
    /// The failure of that run, even if there will be another.
    pub async fn until_started(&self) -> Result<(), NodeError> {
        let mut state = self.state.clone();
        drop(
            state
                .wait_for(|state| !matches!(state, FrontendState::Starting))
                .await,
        );

        match &*self.state.borrow() {
            FrontendState::Starting | FrontendState::Serving(_) => Ok(()),
            FrontendState::Waiting(failure)
            | FrontendState::Failed(failure)
            | FrontendState::Restarting(failure) => Err(NodeError::Platform(failure.error.clone())),
        }
    }

    /// Succeeds unless it will never serve.
    ///
    /// # Errors
    /// The failure of its first start.
    pub fn check_alive(&self) -> Result<(), NodeError> {
        if let FrontendState::Failed(failure) = &*self.state.borrow() {
            return Err(NodeError::Platform(failure.error.clone()));
        }
        Ok(())
    }

    /// Succeeds if it serves.
    ///
    /// # Errors
    /// The reason why it does not, for operators.
    pub fn check_ready(&self) -> Result<(), String> {
        let trouble = match &*self.state.borrow() {
            FrontendState::Starting => "is starting".to_owned(),
            FrontendState::Waiting(failure) => format!("is starting: {}", failure.error),
            FrontendState::Failed(failure) => format!("has ended: {}", failure.error),
            FrontendState::Restarting(failure) => format!("is starting again: {}", failure.error),
            FrontendState::Serving(check) => match check() {
                Ok(()) => return Ok(()),
                Err(why) => format!("does not serve: {why}"),
            },
        };
        Err(format!("the front end for {} {trouble}", self.name))
    }

    /// Its description and its state, for other machines and the status.
    pub(crate) fn report(&self) -> FrontendReport {
        let condition = match &*self.state.borrow() {
            FrontendState::Starting => FrontendCondition::Starting,
            FrontendState::Serving(_) => FrontendCondition::Serving,
            FrontendState::Waiting(failure)
            | FrontendState::Failed(failure)
            | FrontendState::Restarting(failure) => {
                FrontendCondition::Down(failure.error.to_string())
            }
        };

        FrontendReport {
            description: self.description.clone(),
            condition,
        }
    }

    /// Keeps it closed for as long as there is an `obstacle` (NODE-3).
    pub(crate) fn set_obstacle(&self, obstacle: Option<Unavailable>) {
        let next = match (&*self.order.borrow(), obstacle) {
            (FrontendOrder::Serve, Some(why)) => FrontendOrder::Pause(why),
            (FrontendOrder::Pause(_), None) => FrontendOrder::Serve,
            _ => return,
        };
        self.order.send_replace(next);
    }

    /// Tells it to stop, and waits for its end.
    pub async fn stop(&self) {
        self.order.send_replace(FrontendOrder::Stop);

        let mut state = self.state.clone();
        while state.changed().await.is_ok() {}
    }
}

async fn keep_serving(
    front_end: Arc<dyn Frontend>,
    budget: FrontendBudget,
    local: Option<LocalServers>,
    clock: Clock,
    state: watch::Sender<FrontendState>,
    mut order: watch::Receiver<FrontendOrder>,
) {
    let name = front_end.name();

    let mut pause = Duration::ZERO;
    loop {
        let run = FrontendRun {
            budget,
            local: local.clone(),
            state: state.clone(),
            order: order.clone(),
        };
        let ended = Arc::clone(&front_end).run(run).await;
        let Some(failure) = ended.err().or_else(|| order.borrow().explain_end()) else {
            return;
        };

        let error = &failure.error;
        match failure.fault {
            FrontendFault::Unavailable => {
                tracing::info!(%error, "the front end for {name} waits for the log");
            }
            FrontendFault::Blocked => {
                tracing::warn!(%error, "the front end for {name} cannot start yet");
            }
            FrontendFault::Panic | FrontendFault::Other => {
                tracing::error!(%error, "the front end for {name} has ended");
            }
        }

        // The old check may be the last owner of a million keys, and servers share this thread.
        let (next, next_pause) = state.borrow().after(failure, pause);
        let old = state.send_replace(next);
        run_blocking(&clock, move || {
            drop(catch_unwind(AssertUnwindSafe(|| drop(old))));
        })
        .await;

        let Some(next_pause) = next_pause else {
            return;
        };
        pause = next_pause;
        if !await_next_run(&clock, pause, &mut order).await {
            return;
        }
    }
}

/// Waits for `pause`, and then until the front end may serve. False if it is to stop.
async fn await_next_run(
    clock: &Clock,
    pause: Duration,
    order: &mut watch::Receiver<FrontendOrder>,
) -> bool {
    let stopped = order.wait_for(|it| matches!(it, FrontendOrder::Stop));
    if clock.within(pause, stopped).await.is_ok() {
        return false;
    }

    let next = order.wait_for(|it| !matches!(it, FrontendOrder::Pause(_)));
    next.await.is_ok() && !matches!(*order.borrow(), FrontendOrder::Stop)
}
