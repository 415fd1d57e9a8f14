//! Restores appends after a failure, in one term: it finishes an unfinished one, lists restarted
//! servers, drops failed ones, and adds the substitutes that their chains need (6.2).

use std::collections::BTreeSet;
use std::sync::Arc;

use milonga_host::{BoxFuture, Moment};
use milonga_wire::{DecidedLayout, Refusal, ServerName};

use crate::cluster::calls::ServerFailure;
use crate::control::change::await_term::await_newer;
use crate::control::change::drive::{has_accepted, make_layout_with};
use crate::control::change::error::ChangeError;
use crate::control::change::finish::activate;
use crate::control::change::plan::{LayoutEdit, PlanError};
use crate::control::copy::returns::explain_return;
use crate::control::health::survey::needed_servers;
use crate::control::reconcile::facts::ServerFacts;
use crate::control::reconcile::stall::{Stall, StallStep};
use crate::control::reconcile::substitutes::find_substitutes;
use crate::log::Log;

/// The work of `Control::reconfigure`.
pub(crate) fn reconfigure<'a>(
    log: &'a Log,
    why: &'a str,
    suspect: Option<&'a ServerName>,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ChangeError>> {
    Box::pin(async move {
        let suspects = suspect.iter().map(|suspect| suspect.site()).collect();
        let facts = ServerFacts::observe(log, &suspects).await?;
        if facts.is_stalled() {
            let since = facts.asked_at;
            return restore_appends(log, facts, since, suspects, Some(why)).await;
        }

        // A false alarm must not add to the overload that may have caused it.
        if suspect.is_none() {
            activate(log, &facts.known.decided, &facts.survey.down).await?;
        }
        Ok(Arc::new(facts.known.decided))
    })
}

/// Ends the stall that `facts` show, and that has lasted `since` then, unless another client does.
/// Without `why`, the next layout names the servers that have caused it.
pub(super) fn restore_appends<'a>(
    log: &'a Log,
    mut facts: ServerFacts,
    since: Moment,
    mut suspects: BTreeSet<ServerName>,
    why: Option<&'a str>,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ChangeError>> {
    Box::pin(async move {
        let clock = &log.host().clock;
        let mut stall = Stall::new(since);
        let mut term = facts.layout().term;
        loop {
            let newest = log.shared.layouts.known();
            if let Some(newer) = newest.filter(|newer| newer.layout.term > term) {
                if !newer.layout.has_machines() {
                    activate(log, &newer, &facts.survey.down).await?;
                }
                return Ok(newer);
            }

            match stall.decide(&facts, &log.caller().name, clock.now()) {
                StallStep::AwaitProposer(time) => {
                    report_failure(log, &facts);
                    await_newer(log, term, time).await;
                }
                StallStep::AwaitServers(time) => await_newer(log, term, time).await,
                StallStep::Act => {
                    // A server that describes itself, but takes no seal or announcement, blocks
                    // every change: the next attempt has the layout servers check it.
                    let result = Box::pin(make_term(log, &facts, why)).await;
                    let culprit = result.as_ref().err().and_then(culprit);
                    if !culprit.is_some_and(|culprit| suspects.insert(culprit.site())) {
                        return result;
                    }
                    facts = ServerFacts::observe(log, &suspects).await?;
                    (stall, term) = (Stall::new(since), facts.layout().term);
                    continue;
                }
            }
            if !log.is_newer_than(term) {
                facts = ServerFacts::observe(log, &suspects).await?;
            }
        }
    })
}

/// The caretakers with earlier turns may not know of the trouble yet.
fn report_failure(log: &Log, facts: &ServerFacts) {
    let (layout, survey) = (facts.layout(), &facts.survey);
    if let Some(failed) = needed_servers(layout).find(|server| !survey.has_kept_running(server))
        && layout.has_machines()
    {
        log.report_suspect_to_all(&failed.name, &survey.explain(layout));
    }
}

async fn make_term(
    log: &Log,
    facts: &ServerFacts,
    why: Option<&str>,
) -> Result<Arc<DecidedLayout>, ChangeError> {
    let (known, survey, layout) = (&facts.known, &facts.survey, facts.layout());
    let mut change = LayoutEdit {
        heal: true,
        ..LayoutEdit::default()
    };
    let lacks_units = match survey.missing_units(layout, &change) {
        Some(PlanError::TooFewReplicas { .. }) => true,
        Some(_) => false,
        None => layout.replica_shortfall() > 0,
    };
    if lacks_units && !survey.has_unconfirmed_failure() && !has_accepted(known) {
        change = Box::pin(find_substitutes(log, known, survey)).await;
    }

    if !survey.needs_new_term() && change.join.is_empty() {
        if survey.awaits_activation(layout) {
            activate(log, &known.decided, &survey.down).await?;
        }
        return Ok(Arc::new(known.decided.clone()));
    }

    let mut why = why.map_or_else(|| survey.explain(layout), str::to_owned);
    if let Some(returned) = explain_return(&change) {
        why = format!("{why}; {returned}");
    }
    make_layout_with(log, layout.term, &change, &why, Some(survey.clone())).await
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
