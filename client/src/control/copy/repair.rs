//! Repair in place: damaged and unknown records of a unit are replaced from the other units of the
//! chain.
//!
//! ```text
//! lacking? (every range of the unit) ─▶ damage in the open segment: a later term first ─▶ recover
//! ```
//! Records are repaired in a later term than they were damaged in, when their writers are fenced:
//! those of a closed segment are, and a new term closes the open one. Entries that some unit held
//! and none holds any more are lost: they are named, and nothing replaces them until an admin
//! declares them lost.

use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_wire::{
    Layout, Refusal, Role, ServerEntry, ServerName, Span, Stripes, Term, WriteKind,
};

use crate::chain::closed_end;
use crate::chain::recovery::recovery_step;
use crate::chain::spans;
use crate::cluster::layouts::LayoutsError;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::{LayoutEdit, closed_chains};
use crate::log::Log;

/// Attempts of a repair that new terms interrupt, and the pause between them.
const TRIES: u32 = 20;
const PAUSE: Duration = Duration::from_millis(100);

/// Result of a repair.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct RepairResult {
    /// Positions that the unit had lost, and now holds as its peers do.
    pub restored: u64,
    /// Positions for which no unit had an entry: holes, or records that are declared lost. They
    /// hold junk now.
    pub filled: u64,
    /// Positions that every unit listed for them lost. Another repair changes nothing: an admin
    /// declares them lost.
    pub lost: Vec<Span>,
    /// The term of the repair.
    pub term: Term,
}

/// The error of a repair. Repaired positions stay, and the next repair continues from there.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// Repairs need a control certificate.
    #[error("a {0} certificate may not repair; use one of role control")]
    WrongRole(Role),
    /// No unit of that name is in the newest layout.
    #[error("no log unit of the newest layout is named {0}; see `milonga cluster status`")]
    NotListed(ServerName),
    /// No majority of the layout servers was read.
    #[error(transparent)]
    Layouts(#[from] LayoutsError),
    /// The open segment is damaged, and no later term could be made.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// A unit of the chain refused or did not answer: all must answer, or be removed by a later
    /// layout.
    #[error(transparent)]
    Unit(#[from] Unavailable),
}

impl From<Interruption> for RepairError {
    fn from(error: Interruption) -> Self {
        Self::Unit(error.give_up())
    }
}

/// The work of `Control::repair`.
pub(crate) fn repair<'a>(
    log: &'a Log,
    unit: &'a ServerName,
) -> BoxFuture<'a, Result<RepairResult, RepairError>> {
    Box::pin(async move {
        if !log.caller().may(Role::Control) {
            return Err(RepairError::WrongRole(log.caller().role));
        }
        let mut repaired = RepairResult::default();
        for _ in 1..TRIES {
            match repair_once(log, unit, &mut repaired).await {
                Err(RepairError::Unit(Unavailable::Refused(_, Refusal::StaleTerm { .. }))) => {
                    log.pause(PAUSE).await;
                }
                done => return done.map(|()| repaired),
            }
        }
        repair_once(log, unit, &mut repaired).await?;
        Ok(repaired)
    })
}

/// Tries once, under the newest layout, and adds to the counts of earlier attempts in `repaired`.
async fn repair_once(
    log: &Log,
    unit: &ServerName,
    repaired: &mut RepairResult,
) -> Result<(), RepairError> {
    let mut decided = log.shared.layouts.read().await?.decided;
    if is_open_segment_damaged(log, &decided.layout, unit).await? {
        // Then the open segment has no writers any more. Another client's term serves as well.
        let why = "an entry of the open segment is damaged";
        let term = decided.layout.term;
        let later = make_layout(log, term, &LayoutEdit::default(), why).await?;
        decided = (*later).clone();
    }

    let layout = &decided.layout;
    (repaired.term, repaired.lost) = (layout.term, vec![]);
    let server = find_unit(layout, unit)?;
    let end = closed_end(layout);
    let listed = closed_chains(layout).filter(|(_, it, _)| it.units.contains(&server.identity));

    for (_, chain, stripes) in listed {
        let chain = log.chain(layout, chain);
        let mut from = Some(stripes.span.start);
        while let Some(at) = from {
            let (damaged, next) = chain.lacking(server, stripes, at).await?;
            let damaged = damaged.into_iter().filter(|it| was_asked_for(it, stripes));
            let mut rest = spans::union([&damaged.collect()]);
            let mut tombstones = 0;
            while let Some(first) = rest.first() {
                let window = recovery_step(layout, first.start, tombstones);
                let step = spans::intersect(&rest, &[window]);
                rest = spans::without(&rest, window);
                let unheld = chain.recover_all(&step, WriteKind::Copy, end).await?;
                tombstones = unheld.tombstones;
                let restored = spans::count(&step) - spans::count(&unheld.lost) - unheld.filled;
                metrics::counter!("milonga_client_repaired_positions_total").increment(restored);
                repaired.restored += restored;
                repaired.filled += unheld.filled;
                for span in unheld.lost {
                    spans::push(&mut repaired.lost, span);
                }
            }
            from = next;
        }
    }
    Ok(())
}

fn find_unit<'a>(layout: &'a Layout, unit: &ServerName) -> Result<&'a ServerEntry, RepairError> {
    let named = layout.units.iter().find(|server| server.name == *unit);
    named.ok_or_else(|| RepairError::NotListed(unit.clone()))
}

/// True if the unit reports a damaged or unknown position in the open segment.
async fn is_open_segment_damaged(
    log: &Log,
    layout: &Layout,
    unit: &ServerName,
) -> Result<bool, RepairError> {
    let server = find_unit(layout, unit)?;
    let open = layout.open_segment();
    let mut chains = open.chains.iter();
    let Some(number) = chains.position(|chain| chain.units.contains(&server.identity)) else {
        return Ok(false);
    };
    let chain = log.chain(layout, &open.chains[number]);
    let stripes = open.stripes(number);
    let mut from = Some(open.start);
    while let Some(at) = from {
        let (damaged, next) = chain.lacking(server, stripes, at).await?;
        if damaged.iter().any(|span| was_asked_for(span, stripes)) {
            return Ok(true);
        }
        from = next;
    }
    Ok(false)
}

/// True if `span` lies in the range that the unit was asked about.
fn was_asked_for(span: &Span, stripes: Stripes) -> bool {
    let whole = stripes.run_from(span.start);
    whole.is_some_and(|run| run.start == span.start && (span.end <= run.end || stripes.chains == 1))
        && span.end <= stripes.span.end
}

#[cfg(test)]
mod tests;
