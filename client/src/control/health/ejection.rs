//! Leaves out a site that holds up appends, and takes it back once it is well (6.6a).
//!
//! ```text
//! client ── "appends are slow" ─▶ caretakers ── probes ─▶ all sites     `outliers.rs` judges
//! outlier ─▶ one term removes its units, and moves the sequencer ─▶ probation ─▶ one term readmits
//! ```
//! The units are removed like failed ones, and return in the same way (`reconcile/`). So a
//! wrong verdict costs a few terms and, for a while, one copy; never a record. Meanwhile they
//! get copies in the background (`learner.rs`).
//!
//! - EJECT-2 An ejection leaves a majority of the layout servers, and `min-replicas` copies of each
//!   position, but at least two, on sites that answer; or a spare takes the place.
//! - EJECT-3 An ejection gives way when appends stop for lack of units, unless its disk is full.
//! - EJECT-4 The probation of a site doubles with each ejection in short succession.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    Ejection, Layout, MachineServer, ServerDescription, ServerEntry, ServerKind, ServerName,
    Symptom, TermCause, UnitRequest,
};
use tokio::sync::Notify;

use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::heal::{gaps, is_fully_replicated};
use crate::control::copy::learner::copy_to_ejected;
use crate::control::copy::returns::{may_hold_missed_data, return_unit};
use crate::control::copy::rewind::ReturnError;
use crate::control::health::decide_if_dead::is_reached_by_any;
use crate::control::health::describe::{describe_soon, described_server, is_empty};
use crate::control::health::outliers::{OutlierDetector, Sample, writable_units};
use crate::control::machines::placement::has_room_for_copy;
use crate::control::machines::restart::{plan_hand_over_keeping, silent_servers};
use crate::control::machines::survey::describe_machine;
use crate::log::Log;
use crate::log::latency::DELAY_MIN;

/// Pause between two rounds of an examination. Longer stalls are not missed.
const ROUND_PAUSE: Duration = Duration::from_millis(30);
/// An examination ends after this time in which no site stands out.
const QUIET_TIME: Duration = Duration::from_secs(1);
/// The longest examination. Its observations are kept for the next.
const EXAMINATION_MAX: Duration = Duration::from_secs(10);
/// Rest after an examination. It doubles while reports keep coming, as they do under overload or
/// from distant clients.
const REST_MIN: Duration = Duration::from_millis(250);
const REST_MAX: Duration = Duration::from_secs(8);
/// Interval at which the known layout is looked at.
const LAYOUT_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a durable write. Failure confirmation removes units that take longer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);

/// Copies that an ejection leaves without a spare, even if `min-replicas` allows a single one.
const COPIES_MIN: u16 = 2;

/// Time for which a site must be well after its first ejection, and the most times that it doubles.
const PROBATION: Duration = Duration::from_secs(5);
const DOUBLINGS_MAX: u32 = 6;
/// Time after which an ejection no longer lengthens the probation after the next.
const REMEMBERED_FOR: Duration = Duration::from_secs(3_600);
/// Pause between two rounds of a probation.
const PROBATION_PAUSE: Duration = Duration::from_millis(100);
/// A second bad round within this time ends a probation. Healthy sites have single ones.
const RELAPSE_WITHIN: Duration = Duration::from_secs(3);

/// Examines all sites whenever `slow_appends` is notified, ejects outliers, and readmits them once
/// they are well. `log` needs the control role. Never ends; failures are logged.
pub fn eject_outliers<'a>(log: &'a Log, slow_appends: &'a Notify) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        tokio::select! {
            biased;
            () = Box::pin(examine_on_reports(log, slow_appends)) => {}
            () = Box::pin(readmit_recovered(log)) => {}
            () = Box::pin(copy_to_ejected(log)) => {}
        }
    })
}

async fn examine_on_reports(log: &Log, slow_appends: &Notify) {
    let clock = &log.host().clock;
    let mut examiner = Examiner::default();
    let mut rest = REST_MIN;
    let mut rested_at = clock.now();

    loop {
        slow_appends.notified().await;

        let is_recurring = clock.now().since(rested_at) < QUIET_TIME;
        rest = if is_recurring {
            REST_MAX.min(rest * 2)
        } else {
            REST_MIN
        };
        examiner.examine(log).await;

        clock.sleep(rest).await;
        rested_at = clock.now();
    }
}

#[derive(Default)]
struct Examiner {
    detector: OutlierDetector,
    /// The ejections under which the detector has made its observations, and whether no copies were
    /// under way.
    circumstances: (Vec<Ejection>, bool),
}

impl Examiner {
    /// Probes all sites for [`QUIET_TIME`], and for longer while one of them stands out.
    async fn examine(&mut self, log: &Log) {
        let clock = &log.host().clock;
        let Ok(newest) = log.shared.layouts.read().await else {
            return;
        };
        let layout = &newest.decided.layout;
        // If appends have stopped for lack of units, probes only hold up the return of those.
        if layout.ejection_of(&log.caller().name).is_some() || layout.replica_shortfall() > 0 {
            return;
        }

        // A unit that gets copies is busier than the others, which must not count against it later.
        let circumstances = (layout.ejections.clone(), gaps(layout).is_empty());
        if circumstances != self.circumstances {
            self.circumstances = circumstances;
            self.detector = OutlierDetector::default();
        }

        self.detector.forget_distances();
        let servers = serving_sites(layout);
        let began = clock.now();
        let mut until = began.plus(QUIET_TIME);
        loop {
            let samples = probe_sites(log, layout, &servers).await;
            let outcome = self.detector.note_round(clock.now(), &samples);
            if log.is_newer_than(layout.term) {
                return;
            }

            for (site, symptom) in outcome.outliers {
                if is_to_blame(log, layout, servers[&site], symptom, &samples).await {
                    return eject(log, layout, site, symptom).await;
                }
            }

            if outcome.is_uneven {
                until = clock.now().plus(QUIET_TIME);
            }
            if clock.now() >= until.min(began.plus(EXAMINATION_MAX)) {
                return;
            }
            log.pause(ROUND_PAUSE).await;
        }
    }
}

/// The server that is probed for a site.
type ProbeTarget<'a> = (&'a ServerEntry, ServerKind);

/// The sites that appends wait for, each with one of its units, or else its sequencer.
fn serving_sites(layout: &Layout) -> BTreeMap<ServerName, ProbeTarget<'_>> {
    let chains = layout.open_segment().chains.iter();
    let units = chains.flat_map(|chain| layout.units_of(chain));
    std::iter::once((&layout.sequencer, ServerKind::Sequencer))
        .chain(units.map(|unit| (unit, ServerKind::LogUnit)))
        .map(|target| (target.0.name.site(), target))
        .collect()
}

async fn probe_sites(
    log: &Log,
    layout: &Layout,
    servers: &BTreeMap<ServerName, ProbeTarget<'_>>,
) -> Vec<Sample> {
    let probes: Vec<_> = servers
        .values()
        .map(|target| probe_site(log, layout, *target))
        .collect();
    join_all(probes).await
}

/// Times a description, and then, at a unit, a durable write.
async fn probe_site(log: &Log, layout: &Layout, (server, kind): ProbeTarget<'_>) -> Sample {
    let clock = &log.host().clock;
    let known_round_trip = log.calls.round_trip(server, kind);
    let began = clock.now();
    let description = describe_soon(log, server, kind).await;
    let described = clock.now();

    let mut written_in = None;
    if let Some(now) = description.as_ref().filter(|_| kind == ServerKind::LogUnit) {
        let unit = described_server(now, &server.address);
        let calls = log.calls.with_timeout(WRITE_TIMEOUT);
        let written = calls.unit(&unit, layout.term, UnitRequest::Probe).await;
        written_in = written.is_ok().then(|| clock.now().since(described));
    }

    Sample {
        site: server.name.site(),
        description,
        described_in: described.since(began),
        known_round_trip,
        written_in,
    }
}

/// False if the state of the cluster explains `symptom`, or another mechanism deals with it.
async fn is_to_blame(
    log: &Log,
    layout: &Layout,
    (server, kind): ProbeTarget<'_>,
    symptom: Symptom,
    samples: &[Sample],
) -> bool {
    // The outlier may have the last good copy of a damaged record (P9). And no unit returns while
    // the log lacks data, so the ejection would last.
    let trimmed = writable_units(samples).map(|unit| unit.trimmed).max();
    let lacks_data = layout.has_losses_from(trimmed.unwrap_or_default())
        || layout.chains().any(|(chain, _)| chain.unreachable);
    if lacks_data || writable_units(samples).any(|unit| unit.damaged > 0) {
        return false;
    }

    match symptom {
        // Copies may explain these. And a unit that leaves full disks may find no room to return.
        Symptom::SlowDisk { .. } | Symptom::Stalls { .. } => {
            gaps(layout).is_empty() && writable_units(samples).all(|it| it.refused_space.is_none())
        }
        // With more machines, placement sends new records past the full one.
        Symptom::FullDisk => layout.machines.members().count() <= layout.settings.replicas.into(),
        // Only the links of a machine carry appends. A dead server is removed anyway, and one that
        // was frozen answers by the time at which a layout server reaches it.
        Symptom::Unreachable => {
            layout.machines.get(&log.caller().name).is_some()
                && is_reached_by_any(log, layout, server, kind).await
                && describe_soon(log, server, kind).await.is_none()
        }
    }
}

/// Makes a term without `site`, if the others can do without it.
async fn eject(log: &Log, layout: &Layout, site: ServerName, symptom: Symptom) {
    let at_ms = log.host().clock.wall_ms();
    let ejection = Ejection {
        count: count_ejections(layout, &site, at_ms) + 1,
        site,
        observer: log.caller().name.clone(),
        symptom,
        at_ms,
        is_over: false,
    };

    let why = format!("{} {ejection}", ejection.site);
    let Some(edit) = plan_ejection(log, layout, ejection).await else {
        return tracing::warn!(
            why,
            "the cluster cannot do without a site that holds up appends"
        );
    };

    if let Err(error) = make_layout(log, layout.term, &edit, &why).await {
        tracing::info!(%error, why, "a site was not ejected");
    }
}

/// The number of recent ejections of `site` in short succession (EJECT-4).
fn count_ejections(layout: &Layout, site: &ServerName, now_ms: u64) -> u32 {
    let is_recent =
        |last: &&Ejection| Duration::from_millis(now_ms.abs_diff(last.at_ms)) < REMEMBERED_FOR;
    let last = layout.ejections.iter().find(|it| it.site == *site);
    last.filter(is_recent)
        .map_or(0, |last| last.count.min(DOUBLINGS_MAX))
}

/// The edit that carries `ejection` out; `None` if the cluster cannot do without its site
/// (EJECT-2), or its chains would cover fewer places than `spread` asks for.
async fn plan_ejection(log: &Log, layout: &Layout, ejection: Ejection) -> Option<LayoutEdit> {
    let site = &ejection.site;
    let mut join = vec![];
    for (number, chain) in layout.open_segment().chains.iter().enumerate() {
        let (own, others): (Vec<_>, Vec<_>) = layout
            .units_of(chain)
            .partition(|it| it.name.site() == *site);
        let keeps_places = |spare: Option<&ServerEntry>| {
            let names = others.iter().copied().chain(spare).map(|unit| &unit.name);
            layout.settings.spread.uncovered(names) <= layout.uncovered(chain)
        };
        let Some(unit) = own.first() else {
            continue;
        };

        let spares = find_better_spares(log, layout, unit, ejection.symptom).await;
        match spares.into_iter().find(|spare| keeps_places(Some(spare))) {
            Some(spare) => join.push((number, spare.clone())),
            None if keeps_places(None) => {}
            None => return None,
        }
    }

    // Spares keep appends going, whatever `min-replicas` is, and soon have the older records.
    let is_replaced = !join.is_empty() && is_fully_replicated(layout);
    let copies_min = if is_replaced {
        1
    } else {
        layout.settings.needed().max(COPIES_MIN)
    };

    let mut absent = silent_servers(log, layout, site).await;
    let ejected = layout
        .standbys
        .iter()
        .filter(|it| layout.ejection_of(&it.name).is_some());
    absent.extend(ejected.map(|it| it.identity));
    let hand_over = plan_hand_over_keeping(copies_min, layout, site, &absent)?;

    // A seal there might take so long that another caretaker would finish the term, and keep it.
    let own = layout.all_servers().filter(|it| it.name.site() == *site);
    Some(LayoutEdit {
        unsealed: own.map(|it| it.identity).collect(),
        join,
        ejection: Some(ejection),
        cause: TermCause::Other,
        ..hand_over
    })
}

/// The empty spares that can replace `unit`, and do not share its `symptom`. Machines have none:
/// placement rebuilds the share of one that stays out.
async fn find_better_spares<'a>(
    log: &Log,
    layout: &'a Layout,
    unit: &ServerEntry,
    symptom: Symptom,
) -> Vec<&'a ServerEntry> {
    if layout.machines.host_of(unit).is_some() {
        return vec![];
    }

    let limit = match symptom {
        Symptom::SlowDisk { write_ms } => Duration::from_millis(write_ms.into()) / 2,
        Symptom::Stalls { .. } | Symptom::Unreachable | Symptom::FullDisk => WRITE_TIMEOUT,
    };
    let spares = join_all(layout.spares.iter().map(|spare| async move {
        let sample = probe_site(log, layout, (spare, ServerKind::LogUnit)).await;
        sample
            .description
            .filter(|it| is_empty(it) && it.refused_space.is_none())?;
        (sample.written_in?.saturating_sub(sample.described_in) < limit).then_some(spare)
    }));
    spares.await.into_iter().flatten().collect()
}

/// Watches the ejected sites, and ends the ejections of those that stay well. Never ends.
async fn readmit_recovered(log: &Log) {
    loop {
        log.pause(LAYOUT_INTERVAL).await;
        let Some(known) = log.shared.layouts.known() else {
            continue;
        };

        let ejections = &known.layout.ejections;
        let mut probations: FuturesUnordered<_> = known
            .layout
            .active_ejections()
            .map(|it| await_recovery(log, it))
            .collect();
        let next_ejection = async {
            while log
                .shared
                .layouts
                .known()
                .is_some_and(|now| now.layout.ejections == *ejections)
            {
                log.pause(LAYOUT_INTERVAL).await;
            }
        };
        let recovered = tokio::select! {
            biased;
            recovered = probations.next() => recovered,
            () = next_ejection => None,
        };

        if let Some(ejection) = recovered
            && let Err(error) = readmit(log, ejection).await
        {
            tracing::info!(%error, site = %ejection.site, "a site was not readmitted");
        }
    }
}

/// Returns `ejection` once its site has passed a probation.
async fn await_recovery<'a>(log: &Log, ejection: &'a Ejection) -> &'a Ejection {
    while !has_passed_probation(log, ejection).await {
        log.pause(LAYOUT_INTERVAL).await;
    }
    ejection
}

/// Compares an ejected site with those that serve, for as long as EJECT-4 asks. False as soon as it
/// is worse, or if another caretaker is to judge it.
async fn has_passed_probation(log: &Log, ejection: &Ejection) -> bool {
    let clock = &log.host().clock;
    let Some(known) = log.shared.layouts.known() else {
        return false;
    };
    if !is_judge_of(log, &known.layout, ejection).await {
        return false;
    }
    let Some((server, kind)) = find_ejected_server(log, &known.layout, &ejection.site).await else {
        // Nothing is left that could hold up appends. New servers there get examined like any.
        return true;
    };

    let doublings = ejection.count.saturating_sub(1).min(DOUBLINGS_MAX);
    let until = clock.now().plus(PROBATION * (1 << doublings));
    let mut detector = OutlierDetector::default();
    let mut last_bad = None;
    while let Some(known) = log.shared.layouts.known() {
        let mut servers = serving_sites(&known.layout);
        servers.insert(ejection.site.clone(), (&server, kind));
        let mut samples = probe_sites(log, &known.layout, &servers).await;
        excuse_copies(log, (&server, kind), &mut samples).await;
        let now = clock.now();

        let is_suspect = detector
            .note_round(now, &samples)
            .suspects
            .contains(&ejection.site);
        if is_suspect || !can_serve(ejection, &samples) {
            if last_bad
                .replace(now)
                .is_some_and(|last| now.since(last) < RELAPSE_WITHIN)
            {
                break;
            }
        } else if now >= until {
            return true;
        }
        log.pause(PROBATION_PAUSE).await;
    }
    false
}

/// Has a slow write of the ejected `server` count as prompt if it has waited behind a copy.
async fn excuse_copies(log: &Log, (server, kind): ProbeTarget<'_>, samples: &mut [Sample]) {
    let site = server.name.site();
    if let Some(own) = samples.iter_mut().find(|it| it.site == site)
        && own.written_in >= Some(DELAY_MIN)
        && let Some(after) = describe_soon(log, server, kind).await
        && own
            .description
            .as_ref()
            .is_some_and(|before| before.end != after.end)
    {
        own.written_in = Some(Duration::ZERO);
    }
}

/// Only the observer can judge a broken link, for as long as its machine serves.
async fn is_judge_of(log: &Log, layout: &Layout, ejection: &Ejection) -> bool {
    let own = &log.caller().name;
    if layout.ejection_of(own).is_some() {
        return false;
    }
    if ejection.symptom != Symptom::Unreachable {
        return true;
    }

    let votes = layout
        .layout_servers
        .iter()
        .any(|it| it.name.is_on(&ejection.observer));
    match layout.machines.get(&ejection.observer) {
        Some(observer)
            if observer.name != *own && votes && layout.ejection_of(&observer.name).is_none() =>
        {
            !describe_machine(log, observer)
                .await
                .is_ok_and(|it| it.is_serving)
        }
        Some(_) | None => true,
    }
}

/// A unit of `site`, or else its sequencer. A machine with a new disk no longer has its units.
async fn find_ejected_server(
    log: &Log,
    layout: &Layout,
    site: &ServerName,
) -> Option<(ServerEntry, ServerKind)> {
    let mut running = None;
    if let Some(machine) = layout.machines.get(site) {
        running = describe_machine(log, machine).await.ok().map(|it| it.units);
    }
    let exists = |unit: &&ServerEntry| match (&running, unit.name.on_machine()) {
        (Some(running), Some((_, MachineServer::Unit(number)))) => running.contains(&number),
        _ => true,
    };

    let units = layout.removed.iter().chain(&layout.units).filter(exists);
    let sequencers = layout.standbys.iter().chain([&layout.sequencer]);
    units
        .map(|unit| (unit, ServerKind::LogUnit))
        .chain(sequencers.map(|it| (it, ServerKind::Sequencer)))
        .find(|(server, _)| server.name.site() == *site)
        .map(|(server, kind)| (server.clone(), kind))
}

/// True if the site of `ejection` answers, and can take records.
fn can_serve(ejection: &Ejection, samples: &[Sample]) -> bool {
    let own = samples.iter().find(|it| it.site == ejection.site);
    let Some((own, now)) = own.and_then(|own| Some((own, own.description.as_ref()?))) else {
        return false;
    };
    if now.kind != ServerKind::LogUnit {
        return true;
    }
    if ejection.symptom != Symptom::FullDisk && now.refused_space.is_none() {
        return own.written_in.is_some();
    }

    let others = writable_units(samples).filter(|it| it.name != now.name);
    others.min_by_key(|it| it.bytes).is_some_and(|other| {
        let emptied = ServerDescription {
            free_bytes: now.free_bytes + now.bytes,
            ..now.clone()
        };
        // A removed unit learns of trims only at its return, and is full of dead records till then.
        let will_have_room = now.refused_space.is_none() || other.bytes * 2 <= now.bytes;
        will_have_room && has_room_for_copy(&emptied, other)
    })
}

/// Ends `ejection`, unless it has ended. The reconciler then returns the units.
async fn readmit(log: &Log, ejection: &Ejection) -> Result<(), ReturnError> {
    let edit = LayoutEdit {
        ejection: Some(Ejection {
            is_over: true,
            ..ejection.clone()
        }),
        ..LayoutEdit::default()
    };
    let why = format!("{} works like the others again", ejection.site);

    loop {
        let newest = log.shared.layouts.read().await.map_err(ChangeError::from)?;
        let layout = &newest.decided.layout;
        if !layout.ejections.contains(ejection) {
            return Ok(());
        }

        // The reconciler passes over a full unit. Its return ends the ejection, too.
        let mut removed = layout.removed.iter();
        if let Some(unit) = removed.find(|it| it.name.site() == ejection.site)
            && describe_soon(log, unit, ServerKind::LogUnit)
                .await
                .is_some_and(|now| now.refused_space.is_some())
            && !may_hold_missed_data(log, layout, unit).await
            && return_unit(log, layout, unit).await?
        {
            return Ok(());
        }
        make_layout(log, layout.term, &edit, &why).await?;
    }
}
