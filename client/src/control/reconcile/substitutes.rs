//! Finds the units that stopped chains need, so that one term drops the failed ones and adds these
//! (6.3a).
//!
//! A removed unit of the chain comes first, since it brings its records. Next is a blank unit on
//! any machine. Only if neither exists does a term leave the chain short, so that a unit can be
//! emptied for it.

use milonga_host::join_all;
use milonga_wire::{Layout, ServerDescription, ServerEntry, ServerKind, ServerName};

use crate::cluster::layouts::MajorityAnswer;
use crate::control::change::drive::highest_promise;
use crate::control::change::plan::LayoutEdit;
use crate::control::change::seal::seal_unit;
use crate::control::copy::returns::Returns;
use crate::control::copy::rewind::find_place;
use crate::control::copy::sources::Sources;
use crate::control::health::describe::{describe_soon, describe_writable};
use crate::control::health::survey::HealthSurvey;
use crate::control::machines::blank_units::{add_to_open_chain, open_blank_units};
use crate::log::Log;

/// The edit that gets appends going without the units that `survey` misses, as far as there is one.
pub(super) async fn find_substitutes(
    log: &Log,
    known: &MajorityAnswer,
    survey: &HealthSurvey,
) -> LayoutEdit {
    let layout = &known.decided.layout;
    let sources = find_sources(log, known, survey).await;
    let mut awaited = vec![];
    let mut returns = Returns::default();
    if let Some(sources) = &sources {
        awaited = find_former_members(log, layout, sources).await;
        let ready = awaited
            .iter()
            .map(|unit| check_ready(log, layout, survey, unit));
        let ready: Vec<_> = join_all(ready.collect::<Vec<_>>())
            .await
            .into_iter()
            .flatten()
            .collect();
        returns = Box::pin(Returns::prepare(log, sources, &ready)).await;
    }
    // The next attempt may succeed for any of the others, and they come first (PLACE-6).
    let Returns { edit, unfit, .. } = returns;
    awaited.retain(|unit| !unfit.contains(unit));
    let mut edit = LayoutEdit { heal: true, ..edit };

    let mut working = Sources::new(layout, survey.descriptions.values()).answering;
    for (number, unit) in &edit.join {
        add_to_open_chain(&mut working, *number, unit);
    }
    if layout.has_machines() && working.replica_shortfall() > 0 {
        awaited.extend(find_just_restarted(log, layout, survey).await);
        let answers = |machine: &ServerName| !survey.is_away(layout, machine);
        let blank = Box::pin(open_blank_units(
            log,
            layout,
            working.clone(),
            answers,
            &awaited,
        ));
        for (number, unit) in blank.await {
            add_to_open_chain(&mut working, number, &unit);
            edit.join.push((number, unit));
        }
    }

    if working.replica_shortfall() > 0 {
        edit.returning = survey.count_returning(log, layout, &awaited).await;
    }
    edit
}

/// The listed units that answer, all in one term. `None` while a removed unit may hold what they
/// have lost.
async fn find_sources(log: &Log, known: &MajorityAnswer, survey: &HealthSurvey) -> Option<Sources> {
    let layout = &known.decided.layout;
    let listed = layout.units.iter();
    let described =
        listed.filter_map(|unit| Some((unit, survey.descriptions.get(&unit.identity)?)));
    let described: Vec<(&ServerEntry, &ServerDescription)> = described.collect();

    // A proposer that has died may have sealed some. Without a promise, 6.2b must explain that.
    let term = described.iter().map(|(_, now)| now.term).max()?;
    let is_begun = term == layout.term.next() && highest_promise(known).is_some();
    if term != layout.term && !is_begun || described.iter().any(|(_, now)| now.damaged > 0) {
        return None;
    }
    let mut units = vec![];
    for (unit, now) in described {
        if now.term < term {
            seal_unit(log, unit, term).await.ok()?;
        }
        units.push(ServerDescription {
            term,
            ..now.clone()
        });
    }

    let sources = Sources::new(layout, units.iter());
    (!sources.have_lost_positions()).then_some(sources)
}

/// The removed units of `layout` that have left a chain which has stopped now.
async fn find_former_members<'a>(
    log: &Log,
    layout: &'a Layout,
    sources: &Sources,
) -> Vec<&'a ServerEntry> {
    let chains = &sources.answering.open_segment().chains;
    let members = layout.removed.iter().map(|unit| async move {
        // Without its history it is awaited, and tried again.
        let place = find_place(log, sources, unit).await;
        let is_stopped = |number: usize| layout.shortfall_of(&chains[number]) > 0;
        (place.is_err() || place.ok()?.is_some_and(is_stopped)).then_some(unit)
    });
    join_all(members).await.into_iter().flatten().collect()
}

/// The listed units that `survey` has as down, but that have restarted and can write. A verdict may
/// be a moment older than a start, and the next survey finds them.
async fn find_just_restarted<'a>(
    log: &Log,
    layout: &'a Layout,
    survey: &HealthSurvey,
) -> Vec<&'a ServerEntry> {
    let down = layout.units.iter().filter(|unit| {
        survey.down.contains(&unit.identity)
            && !survey.foreign.contains(&unit.identity)
            && !survey.is_away(layout, &unit.name.site())
    });
    let restarted = down.map(|unit| async move {
        describe_soon(log, unit, ServerKind::LogUnit).await?;
        let now = describe_writable(log, unit, layout.term).await?;
        (now.identity == unit.identity && now.incarnation != unit.incarnation).then_some(unit)
    });
    let restarted: Vec<_> = restarted.collect();
    join_all(restarted).await.into_iter().flatten().collect()
}

/// `unit` if it answers soon, and can write.
async fn check_ready<'a>(
    log: &Log,
    layout: &Layout,
    survey: &HealthSurvey,
    unit: &'a ServerEntry,
) -> Option<&'a ServerEntry> {
    // Its standby may have had no connection yet, so the unit is asked unless others can step in.
    let has_choice = layout.machines.members().count() > layout.settings.replicas.into();
    if has_choice && survey.is_away(layout, &unit.name.site()) {
        return None;
    }
    describe_soon(log, unit, ServerKind::LogUnit).await?;
    describe_writable(log, unit, layout.term).await?;
    Some(unit)
}
