//! The jobs that carry steps out, in the background. Each can be dropped at any time, and any
//! client can continue it.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use futures_util::FutureExt;
use milonga_host::join_all;
use milonga_wire::{DecidedLayout, Layout, ServerEntry, ServerName};
use tokio::sync::oneshot;

use crate::control::change::layout_servers::catch_up;
use crate::control::copy::heal::{CopyScope, heal_scope};
use crate::control::copy::repair::repair;
use crate::control::copy::reset::{ResetError, reset_unit};
use crate::control::copy::returns::{Returns, empty_for_return, list_emptied, may_return};
use crate::control::copy::rewind::ReturnError;
use crate::control::copy::salvage::search_sought;
use crate::control::machines::placer::place_servers;
use crate::control::machines::survey::{ServingMachine, survey};
use crate::control::reconcile::steps::{DueUnit, Finding, Step, Task};
use crate::log::Log;

/// The jobs that run. Dropping one cancels it.
#[derive(Default)]
pub(super) struct Jobs(BTreeMap<Task, Job>);

struct Job {
    decided: Arc<DecidedLayout>,
    findings: oneshot::Receiver<Vec<Finding>>,
}

/// A job that has ended.
pub(super) struct EndedJob {
    pub(super) task: Task,
    /// The layout under which it began.
    pub(super) decided: Arc<DecidedLayout>,
    pub(super) findings: Vec<Finding>,
}

impl Jobs {
    /// Starts `step`. A placement opens its servers on the `serving` machines.
    pub(super) fn start(
        &mut self,
        log: &Log,
        decided: Arc<DecidedLayout>,
        step: Step,
        serving: BTreeMap<ServerName, ServingMachine>,
    ) {
        let (mut done, findings) = oneshot::channel();
        let job = Job {
            decided: Arc::clone(&decided),
            findings,
        };
        self.0.insert(step.task(), job);

        log.background(|log| async move {
            let findings = tokio::select! {
                biased;
                () = done.closed() => return,
                findings = Box::pin(carry_out(&log, &decided.layout, step, &serving)) => findings,
            };
            let _ = done.send(findings);
        });
    }

    /// Cancels the job of `task`, if one runs.
    pub(super) fn cancel(&mut self, task: Task) -> Option<EndedJob> {
        self.0.remove(&task).map(|job| EndedJob {
            task,
            decided: job.decided,
            findings: vec![],
        })
    }

    /// Waits for the end of any job. One that has panicked has no findings.
    pub(super) async fn next_ended(&mut self) -> EndedJob {
        poll_fn(|context| {
            let ended = self.0.iter_mut().find_map(|(task, job)| {
                let Poll::Ready(findings) = job.findings.poll_unpin(context) else {
                    return None;
                };
                Some(EndedJob {
                    task: *task,
                    decided: Arc::clone(&job.decided),
                    findings: findings.unwrap_or_default(),
                })
            });
            ended.map_or(Poll::Pending, |ended| {
                self.0.remove(&ended.task);
                Poll::Ready(ended)
            })
        })
        .await
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Failures are logged, and a later round tries again.
async fn carry_out(
    log: &Log,
    layout: &Layout,
    step: Step,
    serving: &BTreeMap<ServerName, ServingMachine>,
) -> Vec<Finding> {
    match step {
        Step::UpdateVoters => {
            if let Err(error) = catch_up(log).await {
                tracing::info!(%error, "layout servers still lack the newest layout");
            }
        }
        Step::Repair(units) => return repair_units(log, units).await,
        Step::Relist(spares) => return Box::pin(return_empty(log, spares.iter())).await,
        Step::Return(due) => return Box::pin(return_units(log, layout, &due)).await,
        Step::Heal(scope) => Box::pin(heal(log, scope)).await,
        Step::SurveyMachines => {
            return vec![Finding::Machines(survey(log, layout, |_| true).await)];
        }
        Step::Place(step) => {
            let refusing = Box::pin(place_servers(log, layout, serving, *step)).await;
            return Vec::from_iter(refusing.map(Finding::TakesNoUnit));
        }
        Step::Empty(units) => empty_units(log, &units).await,
    }
    vec![]
}

async fn repair_units(log: &Log, units: Vec<ServerName>) -> Vec<Finding> {
    let mut findings = vec![];
    for name in units {
        match repair(log, &name).await {
            Ok(repaired) => {
                let lost: u64 = repaired.lost.iter().map(|span| span.len()).sum();
                tracing::info!(%name, restored = repaired.restored, lost, "repaired");
                findings.push(Finding::Lost(name, lost));
            }
            Err(error) => tracing::info!(%error, %name, "repair failed"),
        }
    }
    findings
}

async fn return_units(log: &Log, layout: &Layout, due: &[DueUnit]) -> Vec<Finding> {
    let ready = due.iter().map(|unit| async move {
        (may_return(log, layout, &unit.listed).await).then_some(&unit.listed)
    });
    let ready = join_all(ready.collect::<Vec<_>>()).await;
    let ready: Vec<&ServerEntry> = ready.into_iter().flatten().collect();
    if ready.is_empty() {
        return vec![];
    }

    let returns = match Returns::make(log, layout, &ready).await {
        Ok(returns) => returns,
        Err(error) => {
            tracing::info!(%error, "removed units cannot return yet");
            return vec![];
        }
    };
    let left_out = returns.left_out.iter();
    let mut findings: Vec<_> = (left_out.map(|unit| Finding::WastedTerm(unit.identity))).collect();
    for (unit, error) in &returns.failed {
        if let ReturnError::Reset(ResetError::HasSoleCopies(..)) = error {
            findings.push(Finding::SoleCopies(unit.identity));
        }
    }

    let unfit = due
        .iter()
        .filter(|unit| returns.unfit.contains(&&unit.listed));
    let (emptied, kept): (Vec<_>, Vec<_>) = unfit.partition(|unit| unit.may_empty);
    findings.extend(kept.iter().map(|unit| Finding::Unfit(unit.listed.identity)));
    let emptied: Vec<&ServerEntry> = emptied.iter().map(|unit| &unit.listed).collect();
    findings.extend(return_empty(log, emptied.into_iter()).await);
    findings
}

/// Resets `units`, and lists them in one term.
async fn return_empty(log: &Log, units: impl Iterator<Item = &ServerEntry>) -> Vec<Finding> {
    let (mut emptied, mut findings) = (vec![], vec![]);
    for unit in units {
        match empty_for_return(log, unit).await {
            Ok(unit) => emptied.push(unit),
            Err(error) => {
                tracing::info!(%error, unit = %unit.name, "a unit cannot be emptied yet");
                let has_sole_copies = matches!(error, ResetError::HasSoleCopies(..));
                findings.extend(has_sole_copies.then_some(Finding::SoleCopies(unit.identity)));
            }
        }
    }

    if let Err(error) = list_emptied(log, emptied).await {
        tracing::info!(%error, "emptied units could not be listed yet");
    }
    findings
}

async fn heal(log: &Log, scope: CopyScope) {
    if let Err(error) = search_sought(log).await {
        tracing::info!(%error, "the search for missing records has failed");
    }
    if let Err(error) = heal_scope(log, "the cluster was under-replicated", scope).await {
        tracing::info!(%error, "the cluster is still under-replicated");
    }
}

/// A unit with records that the log lacks stays as it is.
async fn empty_units(log: &Log, units: &[ServerEntry]) {
    for unit in units {
        if let Err(error) = reset_unit(log, &unit.address, Some(unit.identity), false).await {
            tracing::info!(unit = %unit.name, %error, "a unit that has left is not emptied yet");
        }
    }
}
