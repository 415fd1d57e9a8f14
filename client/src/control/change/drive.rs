//! The way to the next layout: Paxos, seals, announcement, bootstrap, recovery. `plan.rs` decides
//! what it contains.
//!
//! A proposer may die anywhere. Before a majority accepted, the next proposer adopts its layout or
//! outranks it; after that, any client learns the decision and finishes it. Announcement and
//! bootstrap are idempotent, and recovery is repeated by any client that meets a missing record.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use futures_util::stream::{FuturesUnordered, StreamExt};
use milonga_host::{BoxFuture, Host, Moment, join_all};
use milonga_wire::{
    Acceptance, DecidedLayout, FeatureLevel, Layout, LayoutOrigin, LayoutReply, LayoutRequest,
    Rank, Refusal, ServerEntry, ServerName, Term, truncate,
};

use crate::cluster::calls::ServerFailure;
use crate::cluster::layouts::MajorityAnswer;
use crate::cluster::phases::ChangeTimings;
use crate::control::change::await_term::await_newer;
use crate::control::change::catch_up::LastCopies;
use crate::control::change::error::{ChangeError, TRIES, is_over};
use crate::control::change::finish::activate;
use crate::control::change::held_copies::{add_partial_copies, find_first_gap, find_full_copies};
use crate::control::change::layout_servers::{self, send_layouts};
use crate::control::change::lost::find_missing;
use crate::control::change::plan::{
    LayoutEdit, PlanError, SealAnswers, continues_on_trust, is_closed_only, next,
};
use crate::control::change::seal::{raise_trim_points, seal_sequencer, seal_unit};
use crate::control::change::stream_names;
use crate::control::change::stream_trims::share_trims;
use crate::control::change::summary;
use crate::control::health::survey::HealthSurvey;
use crate::log::Log;

/// Pause of a proposer after another one came first; it doubles with each attempt.
const YIELD_PAUSE: Duration = Duration::from_millis(40);

/// Round trips that a proposal takes, at the most: to the layout servers, then to all servers.
const PROPOSAL_ROUNDS: u32 = 10;
/// Least round trip to the layout servers, which sync their votes.
const ROUND_MIN: Duration = Duration::from_millis(4);
/// Maximum number of rival proposers to wait for.
const RIVALS_MAX: u32 = 4;

/// Makes the next layout now, with `change`; without any, the same servers take part in their
/// present incarnations.
///
/// # Errors
/// [`ChangeError`].
pub fn change<'a>(
    log: &'a Log,
    change: &'a LayoutEdit,
    why: &'a str,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ChangeError>> {
    Box::pin(async move {
        let term = log.shared.layouts.read().await?.decided.layout.term;
        make_layout(log, term, change, why).await
    })
}

/// Makes the layout that follows `from`. If another proposer decides one first, that one is
/// finished instead; the caller checks again under it, so one failure makes one term.
///
/// # Errors
/// [`ChangeError`].
pub(crate) fn make_layout<'a>(
    log: &'a Log,
    from: Term,
    change: &'a LayoutEdit,
    why: &'a str,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ChangeError>> {
    Box::pin(async move { make_layout_with(log, from, change, why, None).await })
}

/// [`make_layout`], with the caller's survey of the layout of `from`, if there is one. Without one,
/// a unit that misses its seal is checked, and the term is tried once more (6.2).
pub(crate) async fn make_layout_with(
    log: &Log,
    from: Term,
    change: &LayoutEdit,
    why: &str,
    mut last_survey: Option<HealthSurvey>,
) -> Result<Arc<DecidedLayout>, ChangeError> {
    let host = log.host();
    let mut own = log.shared.supervision.abandoned_rank(from);
    let proposal = log.shared.supervision.begin_proposal();
    let mut may_survey_again = last_survey.is_none();
    let mut suspects = BTreeSet::new();
    for attempt in 0..TRIES {
        if attempt > 0 {
            let pause = host.random.jittered(YIELD_PAUSE * (1 << attempt.min(5)));
            await_newer(log, from, pause).await;
        }
        let known = await_rivals(log, from, own).await?;
        if known.decided.layout.term > from {
            activate(log, &known.decided, &BTreeSet::new()).await?;
            return Ok(Arc::new(known.decided));
        }

        let highest = highest_promise(&known).max(own);
        let rank = Rank {
            number: highest.map_or(0, |rank| rank.number).saturating_add(1),
            proposer: host.random.id(),
        };

        // Seals stop service, so failures are confirmed, and the change is checked, before anything
        // is promised.
        let old = &known.decided.layout;
        let survey = match &mut last_survey {
            Some(survey) => survey,
            None => last_survey
                .insert(HealthSurvey::collect(log, &known.decided, &suspects, change).await),
        };

        let mut is_newest = Ok(());
        if let Some(doubt) = survey.doubt(old, change) {
            is_newest =
                layout_servers::find_forgotten_layouts(log, old, doubt, highest.is_some()).await;
            if log.is_newer_than(from) {
                continue;
            }
        }

        // An accepted layout has stopped service already. It is finished also by a client that
        // could not make one, for example since it has no spare to offer.
        survey.adapt_to(log, change).await;
        if !has_accepted(&known) {
            survey.check_change(old, change)?;
        }
        is_newest?;

        own = Some(rank);
        proposal.note_rank(from, rank);
        if let Some(servers) = &change.layout_servers {
            layout_servers::send_history(log, servers, &known.decided).await?;
            stream_names::copy_names(log, servers, old.term).await;
        }

        let began = host.clock.now();
        match propose(log, &known.decided, rank, change, survey, why).await {
            Ok((decided, sealed)) => {
                let voted = host.clock.now();
                activate(log, &decided, &survey.down).await?;
                log.shared.changes.note(ChangeTimings {
                    term: decided.layout.term,
                    began,
                    seal: sealed.since(began),
                    decide: voted.since(sealed),
                    bootstrap: host.clock.now().since(voted),
                });
                return Ok(Arc::new(decided));
            }
            Err(ProposalError::Outranked) => {}
            Err(ProposalError::Failed(ChangeError::Plan(PlanError::Missing(units))))
                if may_survey_again =>
            {
                let names = units.iter().filter_map(|unit| unit.parse().ok());
                suspects = names.map(|name: ServerName| name.site()).collect();
                (last_survey, may_survey_again) = (None, false);
            }
            Err(ProposalError::Failed(error)) => return Err(error),
        }
    }
    Err(ChangeError::Outranked)
}

/// Reads the newest layout. If another proposer is at work on the term after `from`, waits until it
/// has decided that, or has had the time to: outbidding it takes longer than letting it finish
/// (H19).
async fn await_rivals(
    log: &Log,
    from: Term,
    own: Option<Rank>,
) -> Result<MajorityAnswer, ChangeError> {
    let Host { clock, random, .. } = log.host();
    let rounds = PROPOSAL_ROUNDS + random.below(PROPOSAL_ROUNDS.into()) as u32;
    let began = clock.now();
    let mut rival = (None, began);
    loop {
        let asked = clock.now();
        let known = log.shared.layouts.read().await?;
        let now = clock.now();
        let highest = highest_promise(&known);
        if known.decided.layout.term > from || highest <= own {
            return Ok(known);
        }

        if rival.0 != highest {
            rival = (highest, now);
        }
        let timeout = now.since(asked).max(ROUND_MIN) * rounds;
        if now.since(rival.1) >= timeout || now.since(began) >= timeout * RIVALS_MAX {
            return Ok(known);
        }
        await_newer(log, from, timeout.saturating_sub(now.since(rival.1))).await;
    }
}

/// True if a layout server has accepted a layout for the next term.
pub(crate) fn has_accepted(known: &MajorityAnswer) -> bool {
    known.progress.iter().any(|next| next.accepted.is_some())
}

/// The highest rank that a layout server has promised for the next term.
pub(crate) fn highest_promise(known: &MajorityAnswer) -> Option<Rank> {
    let promised = known.progress.iter().map(|next| next.promised);
    promised.max().flatten()
}

/// The error of a proposal that this client did not get decided.
enum ProposalError {
    /// Another proposer came first: read the layout again.
    Outranked,
    Failed(ChangeError),
}

impl<E: Into<ChangeError>> From<E> for ProposalError {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// Runs Paxos once for the term after `previous`. Returns the decision, and when the seals were
/// done.
async fn propose(
    log: &Log,
    previous: &DecidedLayout,
    rank: Rank,
    change: &LayoutEdit,
    survey: &HealthSurvey,
    why: &str,
) -> Result<(DecidedLayout, Moment), ProposalError> {
    let old = &previous.layout;
    let term = old.term.next();
    let promises =
        call_layout_servers(log, previous, term, &LayoutRequest::Prepare { rank }).await?;
    let accepted = promises
        .into_iter()
        .filter_map(|(_, reply)| match reply {
            LayoutReply::Promised(promise) => promise.accepted,
            _ => None,
        })
        .max_by_key(|(rank, _)| *rank);

    // An accepted layout may be decided already (H21): it is finished, and not used before.
    let layout = match accepted {
        Some((_, layout)) => *layout,
        None => seal_and_plan(log, previous, term, change, survey, why).await?,
    };
    let sealed = log.host().clock.now();

    let request = LayoutRequest::Propose {
        rank,
        layout: Box::new(layout.clone()),
    };
    let accepted = call_layout_servers(log, previous, term, &request).await?;
    let acceptances = accepted
        .into_iter()
        .filter_map(|(server, reply)| match reply {
            LayoutReply::Accepted { rank } => Some(Acceptance {
                server: server.identity,
                rank,
            }),
            _ => None,
        })
        .collect();
    let decided = DecidedLayout {
        layout,
        acceptances,
    };
    decided.check(old).map_err(ChangeError::from)?;

    let learn = LayoutRequest::Learn {
        decided: Box::new(decided.clone()),
    };
    // A server that misses this learns it from the next client that reads a majority.
    let _ = call_layout_servers(log, previous, term, &learn).await;
    log.shared.layouts.adopt(decided.clone());
    Ok((decided, sealed))
}

/// Seals the term and computes its layout from the answers (C7).
fn seal_and_plan<'a>(
    log: &'a Log,
    previous: &'a DecidedLayout,
    term: Term,
    change: &'a LayoutEdit,
    survey: &'a HealthSurvey,
    why: &'a str,
) -> BoxFuture<'a, Result<Layout, ProposalError>> {
    Box::pin(async move {
        // The check before the promises is left out if a layout was accepted, but this majority may
        // have missed that one.
        let old = &previous.layout;
        survey.check_change(old, change)?;

        let is_down = |server: &&ServerEntry| survey.down.contains(&server.identity);
        let listed = old.units.iter().chain(&old.spares);
        let is_new = |unit: &&ServerEntry| {
            listed.clone().all(|known| known.identity != unit.identity)
                && !change.learners.contains_key(&unit.identity)
        };
        let all = listed.clone().chain(change.arrivals().filter(is_new));
        let asked = all.filter(|unit| !is_down(unit));
        let seals =
            join_all(asked.map(|unit| async move { (unit, seal_unit(log, unit, term).await) }));
        let sequencers = change.sequencers_after(old);
        let up = sequencers.clone().filter(|it| !is_down(it));
        let counters =
            join_all(up.map(|it| async move { (it, seal_sequencer(log, it, term).await) }));
        let (mut seals, counters) = join(seals, counters).await;

        survey.check_sealed_histories(log, old, &mut seals).await;
        raise_trim_points(log, term, &mut seals).await;

        let mut units = BTreeMap::new();
        let mut damaged = BTreeSet::new();
        for (unit, sealed) in seals {
            let failure = match sealed {
                Ok((sealed, is_damaged)) => {
                    damaged.extend(is_damaged.then_some(sealed.identity));
                    units.insert(sealed.identity, sealed);
                    continue;
                }
                Err(failure) => failure,
            };
            if is_over(&failure) {
                return Err(ProposalError::Outranked);
            }
            tracing::info!(%failure, %term, "a unit could not be sealed");
            let must = old.unit(unit.identity).is_some() && !change.leaves(&unit.identity);
            if must && !is_closed_only(old, unit) {
                // It answered a moment ago, and its failure is not confirmed: the next attempt
                // checks it again.
                return Err(PlanError::Missing(vec![unit.name.to_string()]).into());
            }
        }

        let (missing, reported_end) = find_missing(log, old, change, &units).await?;
        survey
            .directories
            .distrust_unchecked(old, change, &mut units);
        let full_copies = find_full_copies(log, old, term, change, &units, &damaged).await;

        // Only the old sequencer's counter counts; a standby's is of an earlier term. The first
        // sequencer that answers issues positions next.
        let wanted = change.sequencer.as_ref();
        let mut counter = None;
        let mut first = None;
        let down = sequencers.filter(is_down);
        let mut silent: Vec<String> = down.map(|it| format!("{} is down", it.name)).collect();
        for (server, sealed) in counters {
            match sealed {
                Ok((present, sealed)) => {
                    if server.identity == old.sequencer.identity {
                        // A sequencer that has not restarted and has no counter never issued a
                        // position of the open segment.
                        let is_as_listed = present.incarnation == old.sequencer.incarnation;
                        counter = sealed.or(is_as_listed.then_some(old.open_segment().start));
                    }
                    if first.is_none() || wanted == Some(&server.name) {
                        first = Some(present);
                    }
                }
                Err(failure) if is_over(&failure) => return Err(ProposalError::Outranked),
                Err(failure) => silent.push(failure.to_string()),
            }
        }
        let first = first.ok_or(ChangeError::NoSequencer(silent))?;

        let mut seals = SealAnswers {
            first_gap: find_first_gap(log, old, &units).await,
            units,
            counter,
            full_copies,
            partial_copies: vec![],
            damaged,
            missing,
            reported_end,
        };
        let change = &seal_learners(log, old, change, &mut seals).await;
        add_partial_copies(log, old, change, &mut seals).await?;
        let layout = plan_layout(log, old, change, &seals, &first, why)?;

        let highest = match share_trims(log, old, &layout, &seals.units).await {
            Err(failure) if is_over(&failure) => return Err(ProposalError::Outranked),
            shared => shared?,
        };
        if layout.settings.is_mirror() || highest <= layout.open_segment().start {
            return Ok(layout);
        }

        // A chain has lost its last records. New ones below a trim point would be dead at once.
        seals.reported_end = highest;
        let layout = plan_layout(log, old, change, &seals, &first, why)?;
        share_trims(log, old, &layout, &seals.units).await?;
        Ok(layout)
    })
}

/// Adds the learners of `change` to `seals`. Returns the change with what they have turned out to
/// hold, and without those that have failed: service has stopped, and must go on.
async fn seal_learners(
    log: &Log,
    old: &Layout,
    change: &LayoutEdit,
    seals: &mut SealAnswers,
) -> LayoutEdit {
    let copies = &LastCopies {
        log,
        old,
        change,
        seals,
    };
    let learners = change.arrivals().filter_map(|unit| {
        let listed = change.learners.get(&unit.identity)?;
        Some(async move { (unit, Box::pin(copies.seal(unit, listed)).await) })
    });
    let learners: Vec<_> = learners.collect();

    let mut rest = change.clone();
    for (unit, sealed) in join_all(learners).await {
        match sealed {
            Ok((sealed, listed)) => {
                seals.units.insert(unit.identity, sealed);
                rest.learners.insert(unit.identity, listed);
            }
            Err(error) => {
                tracing::info!(%error, unit = %unit.name, "a removed unit does not return");
                rest.join.retain(|(_, joining)| joining != unit);
            }
        }
    }
    rest
}

/// Computes the layout that follows `old`, with its origin.
fn plan_layout(
    log: &Log,
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
    sequencer: &ServerEntry,
    why: &str,
) -> Result<Layout, PlanError> {
    let mut layout = next(old, change, seals, sequencer, LayoutOrigin::default())?;
    let mut changed = summary::summarize(old, &layout);
    if continues_on_trust(old, change, seals) {
        changed.insert_str(0, "a chain continues with restarted units only; ");
    }
    layout.origin = LayoutOrigin {
        by: log.caller().name.to_string(),
        cause: change.cause.clone(),
        why: truncate(why.replace(char::is_control, " ")),
        change: truncate(changed),
        at_ms: log.host().clock.wall_ms(),
    };
    Ok(layout)
}

/// Sends `request` to every layout server of `previous`. Returns as soon as a majority agrees.
fn call_layout_servers<'a>(
    log: &'a Log,
    previous: &'a DecidedLayout,
    term: Term,
    request: &'a LayoutRequest,
) -> BoxFuture<'a, Result<Vec<(ServerEntry, LayoutReply)>, ProposalError>> {
    Box::pin(async move {
        let servers = &previous.layout.layout_servers;
        let calls = servers.iter().map(|server| async move {
            (
                server,
                call_layout_server(log, server, previous, term, request).await,
            )
        });

        let needed = previous.layout.majority();
        let mut running: FuturesUnordered<_> = calls.collect();
        let mut agreed = vec![];
        let mut why = vec![];
        let mut outranked = false;
        let mut forbidden = None;
        while let Some((server, answer)) = running.next().await {
            match answer {
                Ok(reply) => agreed.push((server.clone(), reply)),
                Err(failure) => {
                    match failure.refusal() {
                        Some(Refusal::Outranked { .. }) => outranked = true,
                        Some(Refusal::Decided { newest }) => {
                            log.shared.layouts.offer(newest);
                            outranked = true;
                        }
                        Some(Refusal::WrongRole { .. }) => forbidden = Some(failure.clone()),
                        Some(_) | None => {}
                    }
                    why.push(failure.to_string());
                }
            }
            // Returns without the others: they may be down, and service has stopped.
            if agreed.len() >= needed {
                return Ok(agreed);
            }
            if outranked && agreed.len() + running.len() < needed {
                break;
            }
        }

        if outranked {
            return Err(ProposalError::Outranked);
        }
        if let Some(failure) = forbidden {
            return Err(ChangeError::Server(failure).into());
        }
        Err(ChangeError::NoMajority {
            got: agreed.len(),
            needed,
            why,
        }
        .into())
    })
}

/// Sends `request` to `server`, unless that has another history than `previous`.
async fn call_layout_server(
    log: &Log,
    server: &ServerEntry,
    previous: &DecidedLayout,
    term: Term,
    request: &LayoutRequest,
) -> Result<LayoutReply, ServerFailure> {
    // The server checks a layout by itself if that has the digest of its predecessor. One that
    // follows the first level may lack it: an older program may have begun to propose it.
    if previous.layout.level == FeatureLevel::FIRST
        || matches!(request, LayoutRequest::Prepare { .. })
    {
        layout_servers::check_history(log, server, previous).await?;
    }

    match log.calls.layout(server, term, request.clone()).await {
        Err(ServerFailure::Refused(_, Refusal::Behind { newest })) => {
            send_layouts(log, server, newest, previous).await;
            log.calls.layout(server, term, request.clone()).await
        }
        answer => answer,
    }
}
