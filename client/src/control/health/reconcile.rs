//! Restores appends after a failure, in one term: it finishes an unfinished one, lists restarted
//! servers, drops failed ones, and adds the substitutes that their chains need (6.2).

use std::sync::Arc;
use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_wire::{DecidedLayout, Layout, Refusal, ServerEntry, ServerName};

use crate::cluster::calls::ServerFailure;
use crate::cluster::layouts::MajorityAnswer;
use crate::control::change::drive::{await_newer, has_accepted, make_layout_with};
use crate::control::change::error::ChangeError;
use crate::control::change::finish::activate;
use crate::control::change::plan::{LayoutEdit, PlanError, is_closed_only};
use crate::control::copy::returns::explain_return;
use crate::control::health::substitutes::find_substitutes;
use crate::control::health::survey::HealthSurvey;
use crate::control::health::turns::time_until_turn;
use crate::log::Log;

/// Pause between two surveys.
const PAUSE: Duration = Duration::from_millis(300);
/// Time given to silent servers while others have just come back. Appends wait meanwhile.
const RESTART_GRACE: Duration = Duration::from_millis(1_500);
/// Time for which a client remembers that too few units answered for any new term.
const OUTAGE_MEMORY: Duration = Duration::from_secs(5);
/// Time after which returning servers no longer extend [`RESTART_GRACE`].
const RESTART_GRACE_MAX: Duration = Duration::from_secs(15);

/// The work of `Control::reconfigure`.
pub(crate) fn reconfigure<'a>(
    log: &'a Log,
    why: &'a str,
    suspect: Option<&'a ServerName>,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ChangeError>> {
    Box::pin(async move {
        let result = reconfigure_once(log, why, suspect).await;
        // A server that describes itself as healthy but takes no seal or announcement blocks every
        // change: the second attempt has the layout servers check it.
        let culprit = result.as_ref().err().and_then(culprit);
        match culprit.filter(|culprit| suspect != Some(culprit)) {
            Some(culprit) => reconfigure_once(log, why, Some(&culprit)).await,
            None => result,
        }
    })
}

/// The server that made a change fail because it did not answer or cannot write.
fn culprit(error: &ChangeError) -> Option<ServerName> {
    match error {
        ChangeError::Server(failure) => {
            let is_silent = match failure {
                ServerFailure::Call(_) => true,
                ServerFailure::Refused(_, refusal) => {
                    matches!(refusal, Refusal::DiskFailed { .. })
                }
            };
            failure.server().filter(|_| is_silent)
        }
        ChangeError::Plan(PlanError::Missing(names)) => names.first()?.parse().ok(),
        _ => None,
    }
}

async fn reconfigure_once(
    log: &Log,
    why: &str,
    suspect: Option<&ServerName>,
) -> Result<Arc<DecidedLayout>, ChangeError> {
    let (known, survey) = survey_when_steady(log, why, suspect).await?;
    let layout = &known.decided.layout;

    // Another client changed the layout during the survey.
    let newest = log.shared.layouts.known();
    if let Some(newer) = newest.filter(|newer| newer.layout.term > layout.term) {
        if !layout.has_machines() {
            activate(log, &newer, &survey.down).await?;
        }
        return Ok(newer);
    }

    let mut change = LayoutEdit {
        heal: true,
        ..LayoutEdit::default()
    };
    let missing = survey.missing_units(layout, &change);
    let is_stopped = match missing {
        Some(PlanError::TooFewReplicas { .. }) => true,
        Some(_) => false,
        None => layout.replica_shortfall() > 0,
    };
    if is_stopped && !survey.has_unconfirmed_failure() && !has_accepted(&known) {
        change = Box::pin(find_substitutes(log, &known, &survey)).await;
    }
    if missing.is_some() {
        let now = log.host().clock.now();
        log.shared.supervision.note_outage(layout.term, now);
    }

    if !survey.needs_new_term() && change.join.is_empty() {
        // A false alarm must not add to the overload that may have caused it.
        if suspect.is_none() || !survey.is_in_effect(layout) {
            activate(log, &known.decided, &survey.down).await?;
        }
        return Ok(Arc::new(known.decided));
    }
    let why = match explain_return(&change) {
        Some(returned) => format!("{why}; {returned}"),
        None => why.to_owned(),
    };
    make_layout_with(log, layout.term, &change, &why, Some(survey)).await
}

/// Surveys the cluster, and again after each wait that a change must allow for: for the caretakers
/// with an earlier turn, for another proposer, and for servers that are starting (H19). Each needed
/// server that comes back gives the others the same time once more, up to a limit. A newer layout
/// ends all waits.
async fn survey_when_steady(
    log: &Log,
    why: &str,
    suspect: Option<&ServerName>,
) -> Result<(MajorityAnswer, HealthSurvey), ChangeError> {
    let clock = &log.host().clock;
    let began = clock.now();
    let (mut known, mut survey) = survey_cluster(log, suspect).await?;
    let layout = known.decided.layout.clone();
    let term = layout.term;

    let is_away = |machine: &ServerName| is_away_or_starting(&layout, &survey, machine);
    let turn = time_until_turn(&layout, &log.caller().name, is_away);
    if !turn.is_zero() && (survey.needs_new_term() || layout.replica_shortfall() > 0) {
        // The others may not know of the trouble yet.
        let needed = (layout.units.iter()).filter(|unit| !is_closed_only(&layout, unit));
        let mut needed = needed.chain([&layout.sequencer]);
        if let Some(failed) = needed.find(|server| !survey.has_kept_running(server)) {
            log.report_suspect_to_all(&failed.name, why);
        }
        await_newer(log, term, turn).await;
        if log.is_newer_than(term) {
            return Ok((known, survey));
        }
        (known, survey) = survey_cluster(log, suspect).await?;
    }

    let outage = log.shared.supervision.last_outage();
    let follows_outage =
        outage.is_some_and(|(of, at)| of == term && began.since(at) < OUTAGE_MEMORY);
    let expects_more = |survey: &HealthSurvey| {
        (survey.servers_returned || follows_outage)
            && survey.lacks_needed_servers()
            && !is_return_cheap(&layout, survey)
    };
    let mut waited_since = began;
    while survey.unfinished_term || expects_more(&survey) {
        let timeout = if expects_more(&survey) {
            RESTART_GRACE
        } else {
            Duration::ZERO
        };
        await_newer(log, term, PAUSE).await;
        if log.is_newer_than(term) {
            break;
        }

        let missing = survey.missing_servers();
        (known, survey) = survey_cluster(log, suspect).await?;
        let now = clock.now();
        if survey.missing_servers() < missing && now.since(began) < RESTART_GRACE_MAX {
            waited_since = now;
        }
        if known.decided.layout.term > term || now.since(waited_since) >= timeout {
            break;
        }
    }
    Ok((known, survey))
}

/// True if the caretaker of `machine` may not run.
fn is_away_or_starting(layout: &Layout, survey: &HealthSurvey, machine: &ServerName) -> bool {
    let has_failed =
        |unit: &ServerEntry| unit.name.is_on(machine) && !survey.has_kept_running(unit);
    survey.is_away(layout, machine) || layout.units.iter().any(has_failed)
}

/// True if a unit that is dropped now can return with its records: no spare takes its place, and
/// its chain has a witness (6.8b).
fn is_return_cheap(layout: &Layout, survey: &HealthSurvey) -> bool {
    let mut chains = layout.open_segment().chains.iter();
    layout.has_machines()
        && chains.all(|chain| (layout.units_of(chain)).any(|unit| survey.has_kept_running(unit)))
}

async fn survey_cluster(
    log: &Log,
    suspect: Option<&ServerName>,
) -> Result<(MajorityAnswer, HealthSurvey), ChangeError> {
    let known = log.shared.layouts.read().await?;
    let mut survey =
        HealthSurvey::collect(log, &known.decided, suspect, &LayoutEdit::default()).await;
    survey.unfinished_term |= has_accepted(&known);
    Ok((known, survey))
}
