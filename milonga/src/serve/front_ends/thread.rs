//! A front end beside servers. Each run has its own thread, runtime and client of the log, so that
//! nothing outlives it.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use milonga_client::{ClusterConfig, Log, SpaceClass};
use milonga_host::{BoxFuture, CacheDisk, Host, SharedTrust, TaskPanic};
use milonga_node::{Frontend, FrontendFailure, FrontendFault, FrontendRun};
use milonga_objects::Objects;
use milonga_objects::users::Users;
use milonga_wire::FrontendDescription;
use tokio::sync::oneshot;

use super::role::{FrontendRole, OpenFrontend};
use crate::failure::{Failure, FailureKind};
use crate::output::notice;
use crate::serve::{runtime_with, threads};

/// Like [`classify`], for a step that reads the log: only a wrong flag is its own fault.
fn classify_in_log(failure: Failure) -> FrontendFailure {
    let is_in_log = failure.code != FailureKind::Usage;
    let mut failure = classify(failure);
    if is_in_log && failure.fault == FrontendFault::Other {
        failure.fault = FrontendFault::Blocked;
    }
    failure
}

/// The command that runs a front end beside servers.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum FrontendOwner {
    /// `milonga start`, whose caretakers maintain the cluster.
    Machine,
    /// `milonga dev`. It stops with its whole cluster, so there is nowhere to send clients to.
    Dev,
}

/// The reason why all ports of a process require logins from their start on, before any of them has
/// stored that for the cluster.
#[derive(Clone, Copy, Eq, PartialEq)]
enum LoginDemand {
    None,
    /// One of them has the flag.
    Flag,
    /// An earlier start of this machine had the flag, or another machine has it. That counts only
    /// until the cluster has stored the requirement; afterwards an admin may have ended it.
    Inherited,
}

pub(crate) struct FrontendThread {
    role: Arc<dyn FrontendRole>,
    config: ClusterConfig,
    owner: FrontendOwner,
    /// The trust record of its machine, if it has one.
    trust: Option<SharedTrust>,
    logins: LoginDemand,
    cache: Option<CacheDisk>,
}

impl FrontendThread {
    /// Prepares all front ends of this process. With `inherits_logins`, an earlier start or another
    /// machine has required logins.
    pub(crate) fn for_all(
        roles: Vec<Arc<dyn FrontendRole>>,
        config: &ClusterConfig,
        owner: FrontendOwner,
        trust: Option<&SharedTrust>,
        inherits_logins: bool,
        cache: Option<&CacheDisk>,
    ) -> Vec<Arc<dyn Frontend>> {
        let logins = if roles.iter().any(|role| role.asks_for_logins()) {
            LoginDemand::Flag
        } else if inherits_logins {
            LoginDemand::Inherited
        } else {
            LoginDemand::None
        };
        let thread = |role: Arc<dyn FrontendRole>| -> Arc<dyn Frontend> {
            let config = config.clone();
            let cache = cache.map(|cache| cache.kept_for(role.name()));
            Arc::new(Self {
                role,
                config,
                owner,
                trust: trust.cloned(),
                logins,
                cache,
            })
        };
        roles.into_iter().map(thread).collect()
    }

    async fn connect_and_serve(&self, run: &FrontendRun) -> Result<(), FrontendFailure> {
        let (log, transport) = self
            .config
            .connect_on(|host| Host {
                cache: self.cache.clone(),
                ..run.with_local_servers(host)
            })
            .map_err(|error| classify(error.into()))?;
        if let Some(trust) = &self.trust {
            transport.credentials().share_trust(trust.clone());
        }
        let log = log.with_options(
            log.options()
                .clone()
                .with_maintain(self.owner == FrontendOwner::Dev),
        );

        let serving = AssertUnwindSafe(self.serve(&log, run)).catch_unwind();
        let served = tokio::select! {
            biased;
            panic = log.host().tasks.until_panic() => Err(panic),
            served = serving => served.map_err(|_| TaskPanic(self.role.name())),
        };

        // Servers that drain would wait for this client.
        transport.close().await;
        served.map_err(after_panic)?
    }

    /// Only its port and its flags can fail permanently. Any other cause lies in the log, and is
    /// the same for all machines, whose servers are needed to remove it.
    async fn start(&self, log: &Log, run: &FrontendRun) -> Result<OpenFrontend, FrontendFailure> {
        let requires_login = match self.logins {
            LoginDemand::None => false,
            LoginDemand::Flag => true,
            LoginDemand::Inherited => {
                let users = Users::of(&Objects::new(log));
                let is_stored = users.read(|users| users.policy().has_port_ever_required_login());
                !is_stored
                    .await
                    .map_err(|error| classify_in_log(error.into()))?
            }
        };
        let listener = self
            .role
            .listen(
                log,
                &self.config,
                run.budget,
                self.trust.as_ref(),
                requires_login,
            )
            .await
            .map_err(classify)?;

        self.role.open(log, listener).await.map_err(classify_in_log)
    }

    async fn serve(&self, log: &Log, run: &FrontendRun) -> Result<(), FrontendFailure> {
        let opened = tokio::select! {
            biased;
            () = run.stopped() => return Ok(()),
            opened = self.start(log, run) => opened?,
        };

        if self.owner == FrontendOwner::Machine {
            tracing::info!("{}", opened.greeting);
            run.report_serving(opened.check.clone());
            return opened.run(run.stopped()).await.map_err(classify);
        }

        notice(&opened.greeting);
        run.report_serving(opened.check.clone());
        tokio::select! {
            biased;
            () = run.stopped() => Ok(()),
            served = opened.run(pending().boxed()) => served.map_err(classify),
        }
    }
}

impl Frontend for FrontendThread {
    fn name(&self) -> &'static str {
        self.role.name()
    }

    fn describe(&self) -> FrontendDescription {
        self.role.describe()
    }

    fn required_space(&self) -> SpaceClass {
        self.role.required_space()
    }

    fn run(self: Arc<Self>, run: FrontendRun) -> BoxFuture<'static, Result<(), FrontendFailure>> {
        let name = self.role.name();
        let (report, ended) = oneshot::channel();
        let work = move || {
            let runtime = runtime_with(self.role.port().1.threads).map_err(classify);
            let served = runtime.and_then(|runtime| runtime.block_on(self.connect_and_serve(&run)));
            let _ = report.send(served);
        };

        Box::pin(async move {
            threads::spawn(name, work).map_err(classify)?;
            ended.await.map_err(|_| after_panic(TaskPanic(name)))?
        })
    }
}

fn classify(failure: Failure) -> FrontendFailure {
    let fault = if matches!(
        failure.code,
        FailureKind::Unavailable | FailureKind::Unknown
    ) {
        FrontendFault::Unavailable
    } else if failure.is_disk_full || failure.code == FailureKind::Damage {
        FrontendFault::Blocked
    } else {
        FrontendFault::Other
    };
    FrontendFailure {
        fault,
        error: Arc::new(failure),
    }
}

fn after_panic(panic: TaskPanic) -> FrontendFailure {
    FrontendFailure {
        fault: FrontendFault::Panic,
        error: Arc::new(panic),
    }
}

#[cfg(test)]
mod tests;
