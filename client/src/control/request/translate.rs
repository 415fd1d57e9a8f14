//! Translation of a change request into a [`LayoutEdit`]. `lookup.rs` finds the servers that it
//! names; what cannot be done is refused.
//!
//! Servers are only read. `preview.rs` shows the effect of the change before anything is sealed,
//! `request/apply.rs` makes it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use milonga_wire::limits::{STRIPE_WIDTH_MAX, STRIPE_WIDTH_MIN};
use milonga_wire::{
    Address, FeatureLevel, Identity, Layout, MachineTable, RestartTrust, ServerEntry, ServerKind,
    ServerName, Spread,
};

use crate::control::change::plan::LayoutEdit;
use crate::control::copy::sole_copies::find_sole_copies;
use crate::control::health::describe::described_server;
use crate::control::request::kinds::ChangeRequest;
use crate::control::request::kinds::ChangeRequestError::{self, Invalid, NotFound, Precondition};
use crate::control::request::lookup::{
    ServerLookup, check_kind, find_server, is_named, names, replaced_by_itself,
};
use crate::control::request::upgrade::UpgradeObstacles;
use crate::log::Log;

/// Maximum units of a chain: more would only add cost.
const REPLICAS_MAX: u16 = 16;
/// Time for the comparison of a removed unit with the log.
const COMPARE_WITHIN: Duration = Duration::from_secs(60);

/// Builds the change that `request` asks for under `layout`; for [`ChangeRequest::Drain`] and
/// [`ChangeRequest::Heal`] it is the first step.
///
/// # Errors
/// [`ChangeRequestError`]; nothing has changed.
pub(crate) async fn translate(
    log: &Log,
    layout: &Layout,
    request: &ChangeRequest,
) -> Result<LayoutEdit, ChangeRequestError> {
    let servers = &ServerLookup { log, layout };
    let mut change = LayoutEdit::default();
    let request = match request {
        ChangeRequest::Beyond { end, request } if request.may_lose() => {
            change.end = Some(*end);
            request
        }
        ChangeRequest::Beyond { end, .. } => {
            let why = format!("nothing is given up, so new positions need not begin at {end}");
            return Err(Invalid(why));
        }
        request => request,
    };

    match request {
        ChangeRequest::Rebuild => {}
        ChangeRequest::Upgrade => {
            UpgradeObstacles::find(log, layout).await.check()?;
            change.level = FeatureLevel::NEWEST;
        }
        ChangeRequest::Heal => change.heal = true,
        ChangeRequest::ContinueOnTrust => {
            change.heal = true;
            change.trusts_once = true;
        }
        ChangeRequest::Evict { unit, force } => evict(servers, &mut change, unit, *force)?,
        ChangeRequest::Replace { old, new, force } => {
            replace(servers, &mut change, old, new, *force).await?;
        }
        ChangeRequest::AddUnit { chain, unit } => {
            servers.check_chains(&[*chain])?;
            change.join = vec![(*chain, servers.find_joining(unit, &[]).await?)];
        }
        ChangeRequest::RemoveUnit { unit } => {
            change.leave.insert(removable_unit(servers, unit)?.identity);
        }
        ChangeRequest::Drain { unit } => {
            change.leave.insert(servers.leaving_unit(unit)?.identity);
        }
        ChangeRequest::AddChain { units } => {
            change.chains = vec![servers.find_chain(units, &[]).await?];
        }
        ChangeRequest::RemoveChains { chains } => change.without = remove_chains(servers, chains)?,
        ChangeRequest::LoseChains { chains, instead } => {
            lose_chains(servers, &mut change, chains, instead).await?;
        }
        ChangeRequest::AddSpare { unit } => {
            let units: Vec<String> = unit.split(',').map(str::to_owned).collect();
            if let Some(known) = units.iter().find_map(|unit| servers.unit(unit).ok()) {
                return Err(servers.in_use(known));
            }
            change.spares = servers.find_chain(&units, &[]).await?;
        }
        ChangeRequest::MoveSequencer { to } => {
            change.sequencer = Some(next_sequencer(servers, to).await?);
        }
        ChangeRequest::AddStandby { sequencer } => {
            change.standbys = vec![new_standby(servers, sequencer).await?];
        }
        ChangeRequest::RemoveStandby { sequencer } => {
            change.retire.insert(removable_standby(servers, sequencer)?);
        }
        ChangeRequest::SetLayoutServers { servers: named } => {
            change.layout_servers = Some(layout_servers(servers, named).await?);
        }
        ChangeRequest::Relocate { servers: moved } => change.relocate = relocated(layout, moved)?,
        ChangeRequest::DeclareLost(span) if span.is_empty() => {
            let why = format!("{span} holds no position; expected FROM below TO");
            return Err(Invalid(why));
        }
        ChangeRequest::DeclareLost(span) => change.lost = vec![*span],
        ChangeRequest::Beyond { .. } => {
            let why = "the request names two ends of the log; expected one";
            return Err(Invalid(why.to_owned()));
        }
        ChangeRequest::StripeWidth(width) => change.stripe_width = Some(stripe_width(*width)?),
        ChangeRequest::Writes(mode) => change.writes = Some(*mode),
        ChangeRequest::Replicas(count) => {
            change.replicas = Some(replicas(*count, layout)?);
            change.machines = fixed_replicas(layout);
        }
        ChangeRequest::RebuildAfter(_) if !layout.has_machines() => {
            let why = "only a cluster of machines waits before it rebuilds; here a spare takes over at once";
            return Err(Precondition(why.to_owned()));
        }
        ChangeRequest::RebuildAfter(seconds) => change.rebuild_after_seconds = Some(*seconds),
        ChangeRequest::MinReplicas(least) => {
            change.min_replicas = Some(min_replicas(*least, layout.settings.replicas)?);
        }
        ChangeRequest::TrustRestarted(trust) => {
            change.trust_restarted = Some(restart_trust(*trust, layout)?);
        }
        ChangeRequest::Spread(rule) => change.spread = Some(spread(*rule, layout)?),
    }

    check_sole_copies(log, layout, &change).await?;
    Ok(change)
}

/// Refuses to forget a removed unit that holds records which the log lacks, unless that is forced.
async fn check_sole_copies(
    log: &Log,
    layout: &Layout,
    change: &LayoutEdit,
) -> Result<(), ChangeRequestError> {
    let is_forgotten = |unit: &ServerEntry| {
        change.leave.contains(&unit.identity) && !change.force.contains(&unit.identity)
    };
    if !layout.removed.iter().any(is_forgotten) {
        return Ok(());
    }
    let mut found = find_sole_copies(log, COMPARE_WITHIN).await.into_iter();
    match found.find(|(unit, _)| is_forgotten(unit)) {
        None => Ok(()),
        Some((ServerEntry { name, address, .. }, holds)) => Err(Precondition(format!(
            "{name} {holds}; run `milonga cluster reset-unit {address} --append` first"
        ))),
    }
}

fn stripe_width(width: u32) -> Result<u32, ChangeRequestError> {
    if (STRIPE_WIDTH_MIN..=STRIPE_WIDTH_MAX).contains(&width) {
        return Ok(width);
    }
    Err(Invalid(format!(
        "stripes of {width} positions; expected {STRIPE_WIDTH_MIN} to {STRIPE_WIDTH_MAX}; try `stripe-width=256`"
    )))
}

fn replicas(replicas: u16, layout: &Layout) -> Result<u16, ChangeRequestError> {
    if !(1..=REPLICAS_MAX).contains(&replicas) {
        return Err(Invalid(format!(
            "{replicas} replicas; expected 1 to {REPLICAS_MAX}; try `replicas=3`"
        )));
    }

    let spread = layout.settings.spread;
    if replicas < spread.places() {
        let regions = spread.regions.min(replicas as u8);
        let zones = replicas as u8 / regions;
        let weaker = Spread { regions, zones };
        return Err(Precondition(format!(
            "chains of {replicas} units cannot cover `{spread}`; run `milonga cluster set spread={weaker}` first"
        )));
    }

    if layout.has_machines() {
        let machines = layout.machines.members().count();
        if usize::from(replicas) <= machines {
            return Ok(replicas);
        }
        return Err(Precondition(format!(
            "{replicas} copies need as many machines, and there are {machines}; add more with `milonga node token` first"
        )));
    }

    let needed = usize::from(replicas) * layout.open_segment().chains.len();
    let there = layout.units.len() + layout.spares.len();
    if replicas > layout.settings.replicas && needed > there {
        return Err(Precondition(format!(
            "chains of {replicas} units need {needed} log units, and there are {there}; start more, and add each with `milonga cluster add spare ADDRESS` first"
        )));
    }
    Ok(replicas)
}

/// The table with which a cluster of machines keeps the number of replicas that an operator sets.
fn fixed_replicas(layout: &Layout) -> Option<MachineTable> {
    (layout.has_machines() && !layout.machines.has_fixed_replicas).then(|| MachineTable {
        has_fixed_replicas: true,
        ..layout.machines.clone()
    })
}

/// Refuses a value that programs of the layout's level cannot read.
fn restart_trust(trust: RestartTrust, layout: &Layout) -> Result<RestartTrust, ChangeRequestError> {
    if trust == RestartTrust::SameBoot && layout.level < FeatureLevel::BOOTS {
        let why = "`same-boot` needs a higher feature level; run `milonga cluster upgrade` first";
        return Err(Precondition(why.to_owned()));
    }
    Ok(trust)
}

fn min_replicas(least: u16, replicas: u16) -> Result<u16, ChangeRequestError> {
    if (1..=replicas).contains(&least) {
        return Ok(least);
    }
    Err(Invalid(format!(
        "min-replicas {least}; expected 1 to {replicas}, the number of replicas; try `min-replicas={}`",
        replicas.min(2)
    )))
}

/// A rule that present chains violate is accepted: it guides the next changes.
fn spread(spread: Spread, layout: &Layout) -> Result<Spread, ChangeRequestError> {
    let places = spread.places();
    let replicas = layout.settings.replicas;
    if places > replicas {
        return Err(Invalid(format!(
            "`{spread}` takes {places} units in each chain, which have {replicas}; try `milonga cluster set replicas={places}` first"
        )));
    }
    Ok(spread)
}

fn relocated(
    layout: &Layout,
    moved: &[(ServerName, Address)],
) -> Result<BTreeMap<Identity, Address>, ChangeRequestError> {
    let all_servers = || layout.all_servers().chain(&layout.removed);
    let identity = |(name, address): &(ServerName, Address)| {
        let found = all_servers()
            .find(|server| server.name == *name)
            .ok_or_else(|| NotFound {
                what: "server",
                wanted: name.to_string(),
                there: all_servers()
                    .map(|server| server.name.to_string())
                    .collect(),
            });
        Ok((found?.identity, address.clone()))
    };
    moved.iter().map(identity).collect()
}

fn removable_unit<'a>(
    servers: &ServerLookup<'a>,
    unit: &str,
) -> Result<&'a ServerEntry, ChangeRequestError> {
    let leaving = servers.leaving_unit(unit)?;
    match servers.chain_of(leaving) {
        Some((number, [_])) => Err(Precondition(format!(
            "{unit} is the only unit of chain {number}; expected another beside it; \
             try `milonga cluster remove chain {number}`, or add a unit first"
        ))),
        Some(_) | None => Ok(leaving),
    }
}

fn removable_standby(
    servers: &ServerLookup<'_>,
    sequencer: &str,
) -> Result<ServerName, ChangeRequestError> {
    if is_named(&servers.layout.sequencer, sequencer) {
        return Err(Precondition(format!(
            "{sequencer} issues positions; expected a standby; try `milonga cluster set sequencer=STANDBY` first"
        )));
    }
    Ok(servers.standby(sequencer)?.name.clone())
}

fn evict(
    servers: &ServerLookup<'_>,
    change: &mut LayoutEdit,
    unit: &str,
    force: bool,
) -> Result<(), ChangeRequestError> {
    change.heal = true;
    if force {
        // Together: if two of three units are lost, removing one alone would wait for the other.
        for unit in unit.split(',') {
            change.leave.insert(servers.leaving_unit(unit)?.identity);
        }
        change.force.clone_from(&change.leave);
        return Ok(());
    }

    let leaving = servers.leaving_unit(unit)?;
    // P3 protects what a spare does not hold.
    if let Some((number, [_])) = servers.chain_of(leaving)
        && servers.layout.spares.is_empty()
    {
        return Err(Precondition(format!(
            "{unit} is the only unit of chain {number}, and there is no spare; \
             expected another unit in its chain; try `milonga cluster add unit ADDRESS --chain {number} --wait`, or `milonga cluster replace {} ADDRESS`",
            leaving.name
        )));
    }
    change.leave.insert(leaving.identity);
    Ok(())
}

async fn replace(
    servers: &ServerLookup<'_>,
    change: &mut LayoutEdit,
    old: &str,
    new: &str,
    force: bool,
) -> Result<(), ChangeRequestError> {
    let leaving = servers.unit(old)?;
    if new == leaving.name.as_str() {
        return Err(replaced_by_itself(old));
    }
    let in_place = std::slice::from_ref(&leaving.name);
    let joining = servers.find_joining(new, in_place).await?;

    if servers.chain_of(leaving).is_some() {
        change.replace.insert(leaving.identity, joining);
    } else {
        // A spare, or a unit of closed segments only: it has no place in the open segment to take.
        change.leave.insert(leaving.identity);
        change.spares.push(joining);
    }
    if force {
        change.force.insert(leaving.identity);
    }
    Ok(())
}

fn remove_chains(
    servers: &ServerLookup<'_>,
    chains: &[usize],
) -> Result<BTreeSet<usize>, ChangeRequestError> {
    let without = servers.check_chains(chains)?;
    if let Some(last) = without.last()
        && without.len() == servers.layout.open_segment().chains.len()
    {
        return Err(Precondition(format!(
            "chain {last} is the last one; expected another for new positions; try `milonga cluster add chain` first; \
             if all its units are lost, give it up with `--force-lose-data --instead U1,U2,U3`, which names new ones"
        )));
    }
    Ok(without)
}

async fn lose_chains(
    servers: &ServerLookup<'_>,
    change: &mut LayoutEdit,
    chains: &[usize],
    instead: &[String],
) -> Result<(), ChangeRequestError> {
    let layout = servers.layout;
    if instead.is_empty() {
        change.without = remove_chains(servers, chains)?;
        for chain in &change.without {
            servers.check_impaired(*chain).await?;
        }
    } else {
        change.without = servers.check_chains(chains)?;
    }

    let lost = change
        .without
        .iter()
        .map(|chain| &layout.open_segment().chains[*chain]);
    let units: Vec<&ServerEntry> = lost.flat_map(|chain| layout.units_of(chain)).collect();
    change.force = units.iter().map(|unit| unit.identity).collect();
    if !instead.is_empty() {
        // The same machines may return with new disks.
        let names: Vec<ServerName> = units.iter().map(|unit| unit.name.clone()).collect();
        change.chains = vec![servers.find_chain(instead, &names).await?];
    }
    Ok(())
}

async fn next_sequencer(
    servers: &ServerLookup<'_>,
    to: &str,
) -> Result<ServerName, ChangeRequestError> {
    if is_named(&servers.layout.sequencer, to) {
        return Err(Precondition(format!(
            "{to} issues positions already; expected a standby ({}); try `milonga cluster rebuild-sequencer` for a fresh start of it",
            names(&servers.layout.standbys).join(", ")
        )));
    }
    let standby = servers.standby(to)?;
    servers
        .check_answers(standby, ServerKind::Sequencer)
        .await?;
    Ok(standby.name.clone())
}

async fn new_standby(
    servers: &ServerLookup<'_>,
    sequencer: &str,
) -> Result<ServerEntry, ChangeRequestError> {
    let mut all = std::iter::once(&servers.layout.sequencer).chain(&servers.layout.standbys);
    if let Some(known) = all.find(|one| is_named(one, sequencer)) {
        return Err(Precondition(format!(
            "{} is a sequencer of this layout already; expected a new one's address",
            known.name
        )));
    }
    servers
        .find_new(sequencer, ServerKind::Sequencer, &[])
        .await
}

/// Present layout servers stay in the set even if they do not answer, as long as a majority does.
async fn layout_servers(
    servers: &ServerLookup<'_>,
    named: &[String],
) -> Result<Vec<ServerEntry>, ChangeRequestError> {
    if !matches!(named.len(), 1 | 3 | 5) {
        return Err(Invalid(format!(
            "{} layout servers; expected 1, 3 or 5: other sizes add no fault tolerance",
            named.len()
        )));
    }

    let present = servers.layout.layout_servers.iter();
    let leaving: Vec<ServerName> = present
        .filter(|it| !named.iter().any(|named| is_named(it, named)))
        .map(|it| it.name.clone())
        .collect();

    let mut set: Vec<ServerEntry> = vec![];
    for named in named {
        let server = match find_server(&servers.layout.layout_servers, named) {
            Some(present) => {
                let calls = &servers.log.calls;
                match calls.describe(present, ServerKind::Layout).await {
                    Ok(description) => {
                        // If its directory was wiped, it is a new server, and has to learn the
                        // history.
                        check_kind(named, &description, ServerKind::Layout)?;
                        described_server(&description, &present.address)
                    }
                    Err(_) => present.clone(),
                }
            }
            None => {
                servers
                    .find_new(named, ServerKind::Layout, &leaving)
                    .await?
            }
        };
        if set.iter().any(|other| other.identity == server.identity) {
            return Err(Invalid(format!(
                "{named} is named twice; expected each layout server once"
            )));
        }
        set.push(server);
    }
    Ok(set)
}
