//! The front ends of a machine, each on a thread of its own, with a client of its own.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use futures_util::FutureExt;
use milonga_client::{ClusterConfig, Log, Options};
use milonga_host::sync::Mutex;
use milonga_host::{Clock, TaskPanic};
use milonga_wire::Address;
use tokio::sync::{oneshot, watch};

use super::settings::MachineSettings;
use crate::failure::{Failure, FailureKind, Outcome};
use crate::serve::descriptors::PortShare;
use crate::serve::front_ends;
use crate::serve::front_ends::role::{FrontendRole, ServingCheck};

/// Pause before a front end tries again to read its state from the log.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Pause before a front end tries again to start on a full disk, or on a damaged log.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(5);
/// Pause before a front end that has ended starts again. It doubles with each failed start.
const RESTART_PAUSE_MIN: Duration = Duration::from_secs(1);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A front end with its checked flags.
#[derive(Clone)]
struct FrontendPlan {
    role: Arc<dyn FrontendRole>,
    /// The address or URL by which clients know it.
    advertised: String,
}

/// The progress of a front end, as other threads see it.
#[derive(Default)]
enum FrontendState {
    #[default]
    Starting,
    /// Its first start has failed, which ends the machine.
    Failed(Failure),
    Serving(ServingCheck),
    /// It has served and ended, or has panicked.
    Restarting(Failure),
}

impl FrontendState {
    fn is_serving(&self) -> bool {
        matches!(self, Self::Serving(_))
    }

    /// Notes a panic. Unlike a wrong flag, one at the first start does not end the machine.
    fn note_panic(&mut self, name: &'static str) -> Failure {
        let failure = Failure::from(TaskPanic(name));
        if matches!(self, Self::Starting) {
            *self = Self::Restarting(failure.clone());
        }
        failure
    }

    /// Notes the failure of a run that began after `pause`. Returns the pause before the next one,
    /// if there is any.
    fn note_failure(&mut self, failure: Failure, pause: Duration) -> Option<Duration> {
        let next = match self {
            Self::Starting | Self::Failed(_) => {
                *self = Self::Failed(failure);
                return None;
            }
            Self::Serving(_) => RESTART_PAUSE_MIN,
            Self::Restarting(_) => (pause * 2).clamp(RESTART_PAUSE_MIN, RESTART_PAUSE_MAX),
        };
        *self = Self::Restarting(failure);
        Some(next)
    }
}

pub(super) struct FrontendThreads {
    planned: Vec<(FrontendPlan, Arc<Mutex<FrontendState>>)>,
    stop: watch::Sender<bool>,
    ended: Vec<oneshot::Receiver<()>>,
}

impl FrontendThreads {
    /// Checks the flags of the front ends of the machine at `machine`.
    pub(super) fn plan(settings: &MachineSettings, machine: &Address) -> Outcome<Self> {
        let asked = &settings.front_ends;
        let planner = FrontendPlanner { settings, machine };
        let plans: Vec<Option<FrontendPlan>> = vec![
            #[cfg(feature = "etcd")]
            planner.plan::<front_ends::etcd::EtcdOptions>(
                "etcd",
                asked.etcd,
                &asked.etcd_option,
            )?,
            #[cfg(feature = "kafka")]
            planner.plan::<front_ends::kafka::KafkaOptions>(
                "kafka",
                asked.kafka,
                &asked.kafka_option,
            )?,
            #[cfg(feature = "http")]
            planner.plan::<front_ends::http::HttpOptions>(
                "http",
                asked.http,
                &asked.http_option,
            )?,
            #[cfg(feature = "console")]
            planner.plan::<front_ends::console::ConsoleOptions>(
                "console",
                asked.console,
                &asked.console_option,
            )?,
        ];

        Ok(Self {
            planned: plans
                .into_iter()
                .flatten()
                .map(|plan| (plan, Arc::default()))
                .collect(),
            stop: watch::Sender::new(false),
            ended: vec![],
        })
    }

    /// The addresses that the front ends listen at.
    pub(super) fn ports(&self) -> Vec<SocketAddr> {
        self.planned
            .iter()
            .map(|(plan, _)| plan.role.port().0)
            .collect()
    }

    /// The names and addresses by which clients know the front ends.
    pub(super) fn hosts(&self) -> Vec<String> {
        let hosts = self.planned.iter().filter_map(|(plan, _)| {
            let uri = plan.advertised.parse::<axum::http::Uri>().ok()?;
            Some(uri.host()?.trim_matches(['[', ']']).to_owned())
        });
        hosts.collect()
    }

    /// Starts the threads. Each waits until the log is available.
    pub(super) fn start(&mut self, config: &ClusterConfig) -> Outcome {
        let share = PortShare::beside_servers(self.planned.len());
        for (plan, state) in self.planned.clone() {
            let (ends, ended) = oneshot::channel();
            let stop = self.stop.subscribe();
            let config = config.clone();
            let thread = std::thread::Builder::new().name(plan.role.name().to_owned());
            let run = move || {
                plan.keep_serving(&config, share, &state, &stop);
                let _ = ends.send(());
            };
            thread.spawn(run).map_err(Failure::failed)?;
            self.ended.push(ended);
        }
        Ok(())
    }

    /// Fails if a front end could not start. One that fails later is started again.
    pub(super) fn check_started(&self) -> Outcome {
        self.planned
            .iter()
            .try_for_each(|(_, state)| match &*state.lock() {
                FrontendState::Failed(failure) => Err(failure.clone()),
                FrontendState::Starting
                | FrontendState::Serving(_)
                | FrontendState::Restarting(_) => Ok(()),
            })
    }

    /// A check that all front ends serve.
    pub(super) fn check(&self) -> Box<dyn Fn() -> Result<(), String> + Send + Sync> {
        let planned = self.planned.clone();
        Box::new(move || {
            planned.iter().try_for_each(|(plan, state)| {
                let trouble = match &*state.lock() {
                    FrontendState::Starting => "is starting".to_owned(),
                    FrontendState::Failed(why) => format!("has ended: {why}"),
                    FrontendState::Restarting(why) => format!("is starting again: {why}"),
                    FrontendState::Serving(check) => match check() {
                        Ok(()) => return Ok(()),
                        Err(why) => format!("does not serve: {why}"),
                    },
                };
                Err(format!("the front end for {} {trouble}", plan.role.name()))
            })
        })
    }

    /// Lets the front ends finish their requests, and send their clients to other machines.
    pub(super) async fn stop(self) {
        self.stop.send_replace(true);
        for ended in self.ended {
            let _ = ended.await;
        }
    }
}

struct FrontendPlanner<'a> {
    settings: &'a MachineSettings,
    machine: &'a Address,
}

impl FrontendPlanner<'_> {
    /// Plans the front end `name` if it has an address.
    fn plan<R: FrontendRole + Parser + 'static>(
        &self,
        name: &str,
        listen: Option<SocketAddr>,
        options: &[String],
    ) -> Outcome<Option<FrontendPlan>> {
        let Some(listen) = listen else {
            return Ok(None);
        };

        let mut role: R = parse(name, listen, self.settings, options)?;
        let advertised = role.advertise_by_default(if listen.ip().is_unspecified() {
            format!("{}:{}", self.machine.host(), listen.port())
        } else {
            listen.to_string()
        });
        let role = Arc::new(role);
        Ok(Some(FrontendPlan { role, advertised }))
    }
}

/// Parses `options` as flags of the command `name`. They override those for all front ends.
fn parse<T: Parser>(
    name: &str,
    listen: SocketAddr,
    settings: &MachineSettings,
    options: &[String],
) -> Outcome<T> {
    let mut flags = vec![format!("milonga {name}"), format!("--listen={listen}")];
    let mut shared = settings.port_flags();
    shared.retain(|flag| options.iter().all(|it| key_of(it) != key_of(flag)));
    for option in shared.iter().chain(options) {
        let key = key_of(option);
        if ["admin", "import", "min-revision"].contains(&key) {
            return Err(Failure::usage(format!(
                "`{key}` is no option for --{name}-option; `milonga start` has `--admin`, and `milonga etcd` does the others once"
            )));
        }
        flags.push(format!("--{option}"));
    }
    T::try_parse_from(flags).map_err(|error| {
        let text = error.to_string();
        let lines: Vec<_> = text
            .lines()
            .map(str::trim)
            .take_while(|it| !it.is_empty())
            .collect();
        let first = lines.join(" ").replacen("error: ", "", 1);
        Failure::usage(format!(
            "--{name}-option: {first}; see `milonga {name} --help`"
        ))
    })
}

fn key_of(option: &str) -> &str {
    option.split('=').next().unwrap_or_default()
}

impl FrontendPlan {
    /// Serves until `stop`. Each run has a runtime of its own, so that no task outlives it.
    fn keep_serving(
        &self,
        config: &ClusterConfig,
        share: PortShare,
        state: &Mutex<FrontendState>,
        stop: &watch::Receiver<bool>,
    ) {
        let name = self.role.name();
        let mut pause = Duration::ZERO;
        loop {
            let mut stop = stop.clone();
            let run = async move {
                if Clock::real().within(pause, stop.changed()).await.is_ok() {
                    return Ok(());
                }

                let served = AssertUnwindSafe(self.serve(config, share, state, stop));
                served
                    .catch_unwind()
                    .await
                    .unwrap_or_else(|_| Err(state.lock().note_panic(name)))
            };
            let runtime = crate::serve::runtime_with(self.role.port().1.threads);
            let Err(failure) = runtime.and_then(|it| it.block_on(run)) else {
                return;
            };
            tracing::error!(%failure, "the front end for {name} has ended");
            let Some(next) = state.lock().note_failure(failure, pause) else {
                return;
            };
            pause = next;
            tracing::info!("the front end for {name} starts again in {pause:?}");
        }
    }

    async fn serve(
        &self,
        config: &ClusterConfig,
        share: PortShare,
        state: &Mutex<FrontendState>,
        stop: watch::Receiver<bool>,
    ) -> Outcome {
        let (log, transport) = config.connect_with_transport()?;
        // Copies are the work of caretakers.
        let log = log.with_options(Options {
            maintain: false,
            ..log.options().clone()
        });
        let outcome = loop {
            match self
                .open_and_run(&log, config, share, state, stop.clone())
                .await
            {
                Err(failure)
                    if !state.lock().is_serving()
                        && [FailureKind::Unavailable, FailureKind::Unknown]
                            .contains(&failure.code) =>
                {
                    tracing::info!(%failure, "the front end for {} waits for the log", self.role.name());
                    log.host().clock.sleep(RETRY_PAUSE).await;
                }
                // The machine's servers must run, or nothing could be freed or repaired.
                Err(failure)
                    if !state.lock().is_serving()
                        && (failure.is_disk_full || failure.code == FailureKind::Damage) =>
                {
                    tracing::warn!(%failure, "the front end for {} waits for space or a repair", self.role.name());
                    let mut stop = stop.clone();
                    let _ = log
                        .host()
                        .clock
                        .within(FULL_DISK_PAUSE, stop.changed())
                        .await;
                }
                outcome => break outcome,
            }
        };
        transport.close().await;
        outcome
    }

    async fn open_and_run(
        &self,
        log: &Log,
        config: &ClusterConfig,
        share: PortShare,
        state: &Mutex<FrontendState>,
        mut stop: watch::Receiver<bool>,
    ) -> Outcome {
        let stopped = async move { drop(stop.wait_for(|stops| *stops).await) }.shared();
        let opened = tokio::select! {
            biased;
            () = stopped.clone() => return Ok(()),
            panic = log.host().tasks.until_panic() => return Err(state.lock().note_panic(panic.0)),
            opened = self.role.start(log, config, share) => opened?,
        };

        tracing::info!("{}", opened.greeting);
        *state.lock() = FrontendState::Serving(opened.check.clone());
        opened.run(log.clone(), stopped.boxed()).await
    }
}

#[cfg(test)]
mod tests;
