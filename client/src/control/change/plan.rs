//! The next layout: pure functions of the old layout, the wanted change, and the answers of the
//! seals.
//!
//! - P1 The open segment starts at the highest of: any sealed unit's end, any trim point, the start
//!   of the previous open segment, the sealed sequencer's counter. Nothing of an older term lies at
//!   or above it.
//!   - A mirror is opened above what *all* units of a chain hold: the copier writes the rest again,
//!     and is the only writer there.
//! - P2 Every unit of the new open segment is sealed in its term.
//! - P3 A unit leaves a chain only if a sealed one that stays is complete there. That one has kept
//!   running; or restarted units are trusted, and it has shown no sign of a loss since it joined.
//!   By default a reboot of any unit that answers counts as such a sign for all restarted ones.
//! - P4 An open segment in which nothing was written is replaced, not closed; no segment is empty.
//! - P5 Merging closed segments moves no position: width, and number and order of chains and of
//!   units are equal.
//! - P6 A unit is listed for a closed segment only if it holds all of it, or just what a complete
//!   unit holds (CATCH-1), or if that part of the log is declared lost. A term that gives positions
//!   up lists unfinished copies of them first, and removes silent spares, which may have one.
//! - P7 What an admin gives up is in [`Layout::lost`], and nothing else is given up. Units removed
//!   for it return as new ones or not at all. If data of the open segment is given up, the
//!   sequencer's counter or the admin says where it ended: nothing else keeps positions from being
//!   issued twice.
//! - P8 A unit that joins the open segment is empty, or was rewound since a layout last listed it
//!   (REWIND-1). What it held while its chain continued without it may differ from the log, and a
//!   copy would not replace it. A new unit may also hold what the same request has salvaged
//!   (SALVAGE-1), which lies in closed segments.
//! - P9 No change request removes a unit that answers in favour of units with damaged records: it
//!   may hold the last good copy.
//! - P10 Trimmed segments go to the chains of the open segment only if all their units have the
//!   trim point, and have learnt the trimmed streams without a restart since (H39); or if an admin
//!   gives up all other units that knew those streams.
//! - P11 No change takes an open chain below `min-replicas`, or further below it, unless an admin
//!   accepts a loss, machines have moved, or the only units that could join must be emptied first.
//!   Silent units that stay listed serve again at once.
//! - P12 Other closed segments go to the chains of the open segment only if all their units got
//!   complete copies in the term before, and have neither restarted nor found damage since.
//! - P13 No open chain has two units of one machine: they would count as two copies.
//! - P14 Closed positions that all listed units have lost are only *sought* while another unit may
//!   hold them. They get no junk, and a term after the search gives up those that no unit had.

mod losses;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use milonga_wire::limits::{EJECTIONS_MAX, REMOVED_MAX};
use milonga_wire::{
    Address, ArchiveSettings, Chain, ClusterMode, ClusterSettings, Ejection, FeatureLevel,
    Identity, Incarnation, Layout, LayoutOrigin, MachineState, MachineTable, Position,
    RestartTrust, RestoreState, SealReply, Segment, ServerEntry, ServerKind, ServerName, Span,
    Spread, Stripes, TermCause, TrustRecord, WriteMode,
};

use self::losses::{LossFindings, plan_losses};
use crate::chain::spans;

/// Most positions between the last known one and an admin's `--end`: all of them become junk, step
/// by step.
const END_AHEAD_MAX: u64 = 1 << 32;
/// Most separate spans that are listed for one chain; more are listed as one span, with the
/// positions of other chains between them.
const RUNS_MAX: usize = 256;

/// The wanted differences between a layout and the next, besides the term. Necessary ones
/// (incarnations, a sequencer that does not answer) are made in every case.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct LayoutEdit {
    /// Units that leave every chain that does not need them, and the spares.
    pub leave: BTreeSet<Identity>,
    /// True if these units may return automatically, after a reset.
    pub may_return: bool,
    /// Servers that are treated like failed ones, though they answer: no seal waits for them.
    pub unsealed: BTreeSet<Identity>,
    /// Units that are replaced in the open segment, with their replacements.
    pub replace: BTreeMap<Identity, ServerEntry>,
    /// Units that join the end of a chain of the open segment, with its number.
    pub join: Vec<(usize, ServerEntry)>,
    /// Those of these that were rewound, and need not be empty (P8). Set it only for the term after
    /// the one in which they were compared with the log, or have taken salvaged entries.
    pub rewound: BTreeSet<Identity>,
    /// Those that have taken copies in that term. Each is also listed for these chains of the old
    /// layout: the segment's start, the chain's number (P6).
    pub learners: BTreeMap<Identity, BTreeSet<(Position, usize)>>,
    /// New chains of the open segment.
    pub chains: Vec<Vec<ServerEntry>>,
    /// Chains that the open segment loses, by number.
    pub without: BTreeSet<usize>,
    /// New spares.
    pub spares: Vec<ServerEntry>,
    /// True if chains below their target take spares.
    pub heal: bool,
    /// Units to be listed for a closed chain that they hold completely: the segment's start, the
    /// chain's number.
    pub list: Vec<(Position, usize, Identity)>,
    /// Positions per stripe of the open segment.
    pub stripe_width: Option<u32>,
    /// The write mode of the open segment.
    pub writes: Option<WriteMode>,
    /// The sequencer that issues positions, if it answers.
    pub sequencer: Option<ServerName>,
    /// The layout servers.
    pub layout_servers: Option<Vec<ServerEntry>>,
    /// New standby sequencers.
    pub standbys: Vec<ServerEntry>,
    /// Standby sequencers that are removed.
    pub retire: BTreeSet<ServerName>,
    /// Wanted units per chain.
    pub replicas: Option<u16>,
    /// Units that every chain needs for positions to be issued.
    pub min_replicas: Option<u16>,
    /// The restarts after which a unit that shows no sign of a loss can vouch for its chain (P3).
    pub trust_restarted: Option<RestartTrust>,
    /// Trusts after any restart, for this change alone; the setting stays.
    pub trusts_once: bool,
    /// Number of units that answer, and can join the open chains once this term has let them be
    /// emptied (P11).
    pub returning: usize,
    /// Places that the units of each chain must cover.
    pub spread: Option<Spread>,
    /// The cluster's part in mirroring.
    pub mode: Option<ClusterMode>,
    /// Least start of the open segment of a mirror, whose source has trimmed what lies below.
    pub open_at: Option<Position>,
    /// Units among those that leave to which P3 does not apply. Data that only they hold is lost
    /// (P7).
    pub force: BTreeSet<Identity>,
    /// An admin's position above everything that was ever appended, for logs whose end is no longer
    /// known (P7).
    pub end: Option<Position>,
    /// Spans in which silent units are no longer waited for (P7).
    pub lost: Vec<Span>,
    /// Sought spans for which all units that answer were searched (P14).
    pub searched: Vec<Span>,
    /// The end of the trimmed segments. Set it once the units of the open segment have learnt the
    /// streams below it (P10).
    pub drop_below: Option<Position>,
    /// The end of the segments that go to the open chains. Set it once their units hold all
    /// positions below it, and only for the very next term (P12).
    pub move_below: Option<Position>,
    /// New addresses of servers.
    pub relocate: BTreeMap<Identity, Address>,
    /// The table of machines. Set it only for the term after the one that it was made from.
    pub machines: Option<MachineTable>,
    /// The trust record. Set it only for the term after the one that it was made from.
    pub trust: Option<Arc<TrustRecord>>,
    /// The archive, or its end. Set it only for the term after the one that it was made from.
    pub archive: Option<Option<ArchiveSettings>>,
    /// The state of the restore. Set it only for the term after the one that it was made from.
    pub restore: Option<RestoreState>,
    /// The next entry of its site among the ejections.
    pub ejection: Option<Ejection>,
    /// Seconds for which a silent machine keeps its place.
    pub rebuild_after_seconds: Option<u32>,
    /// The least feature level. Set it only if all servers support it (LEVEL-1).
    pub level: FeatureLevel,
    /// The cause that the next layout records.
    pub cause: TermCause,
}

impl LayoutEdit {
    /// The sequencers that may issue positions in the term after `old`, preferred ones first.
    pub(crate) fn sequencers_after<'a>(
        &'a self,
        old: &'a Layout,
    ) -> impl Iterator<Item = &'a ServerEntry> + Clone {
        let listed = std::iter::once(&old.sequencer).chain(&old.standbys);
        listed.chain(&self.standbys)
    }

    /// The restarts that are trusted in this change of `old`.
    pub(crate) fn restart_trust(&self, old: &Layout) -> RestartTrust {
        match self.trust_restarted {
            _ if self.trusts_once => RestartTrust::Always,
            trust => trust.unwrap_or(old.settings.trust_restarted),
        }
    }

    /// True if `unit` leaves its chains, with or without a replacement.
    pub fn leaves(&self, unit: &Identity) -> bool {
        self.leave.contains(unit) || self.replace.contains_key(unit)
    }

    /// True if an admin accepts the loss of records with this change (P7).
    pub(crate) fn gives_data_up(&self) -> bool {
        !self.force.is_empty() || !self.lost.is_empty()
    }

    /// The new log units.
    pub fn arrivals(&self) -> impl Iterator<Item = &ServerEntry> {
        let joining = self.join.iter().map(|(_, unit)| unit);
        joining
            .chain(self.replace.values())
            .chain(self.chains.iter().flatten())
            .chain(&self.spares)
    }

    /// Those of them that take the place of others: they form new chains, or replace single units.
    pub(crate) fn successors(&self) -> impl Iterator<Item = &ServerEntry> + Clone {
        self.chains.iter().flatten().chain(self.replace.values())
    }

    /// All new servers, with their kinds.
    pub(crate) fn new_servers(&self) -> impl Iterator<Item = (&ServerEntry, ServerKind)> {
        let layout_servers = self
            .layout_servers
            .iter()
            .flatten()
            .map(|one| (one, ServerKind::Layout));
        let standbys = self.standbys.iter().map(|one| (one, ServerKind::Sequencer));
        let units = self.arrivals().map(|unit| (unit, ServerKind::LogUnit));
        layout_servers.chain(standbys).chain(units)
    }
}

/// The answers of the servers to the seals of a term.
#[derive(Clone, Debug, Default)]
pub(crate) struct SealAnswers {
    /// By unit.
    pub units: BTreeMap<Identity, SealReply>,
    /// The counter of the listed sequencer, if it was sealed and has one; those of other sequencers
    /// may be older.
    pub counter: Option<Position>,
    /// Units that hold every position of a closed chain: the segment's start, the chain's number.
    pub full_copies: BTreeSet<(Position, usize, Identity)>,
    /// Units that are not listed for a closed chain, and hold these positions of it, or some of
    /// them.
    pub partial_copies: Vec<(Stripes, Identity)>,
    /// Units with damaged records.
    pub damaged: BTreeSet<Identity>,
    /// Chains whose units have all lost data: the segment's start, the chain's number; with the
    /// positions that none of them holds, also above their ends.
    pub missing: BTreeMap<(Position, usize), Vec<Span>>,
    /// The highest end of those units that the layout servers heard of.
    pub reported_end: Position,
    /// The first position that a unit of an inconsistent mirror lacks. Its copier writes out of
    /// order, so the units' ends prove nothing.
    pub first_gap: Option<Position>,
}

/// The reason why no next layout can be planned.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// Units that must be in the next layout were not sealed.
    #[error("these log units did not answer: {}; start them again", .0.join(", "))]
    Missing(Vec<String>),
    /// The data that is given up may reach further than the units that answer know, and a position
    /// that was acknowledged must not be issued again.
    #[error(
        "no sequencer knows where the log ended, and the data that is given up may reach beyond {0}; \
         repeat the command with `--end P`, a position far above everything that was ever appended"
    )]
    EndUnknown(Position),
    /// No unit of a chain is sure to hold what the chain acknowledged.
    #[error(
        "no unit of the chain {} is known to hold all acknowledged records; bring back {}; if that is impossible, an admin \
         gives up what only one unit holds with `milonga cluster remove unit NAME --now --force-lose-data`, or whole chains \
         with `remove chain N,M --force-lose-data`",
        chain.join(" "),
        missing.join(", ")
    )]
    NoCompleteUnit {
        /// The chain's units.
        chain: Vec<String>,
        /// Units that must answer.
        missing: Vec<String>,
    },
    /// The change would stop all appends (P11).
    #[error(
        "chain {chain} would have {has} of the {needed} units that min-replicas asks for, which stops all appends; \
         {}add units with `milonga cluster add spare ADDRESS,…`, or accept fewer copies with `milonga cluster set min-replicas={has}`",
        if silent.is_empty() { String::new() } else { format!("start {}, ", silent.join(" or ")) }
    )]
    TooFewReplicas {
        /// The number of the chain in the refused layout.
        chain: usize,
        /// Its units there.
        has: usize,
        /// The value of `min-replicas` there.
        needed: u16,
        /// Its present units that do not answer.
        silent: Vec<String>,
    },
    /// A unit that is to join holds entries (P8).
    #[error(
        "{0} is not empty; `milonga cluster reset-unit ADDRESS` empties it once no layout lists it"
    )]
    NotEmpty(String),
    /// A unit that answers would leave its positions to one with damaged records (P9).
    #[error(
        "{leaves} cannot leave: {damaged}, which would stay, has damaged records; try `milonga cluster repair` first"
    )]
    Damaged {
        /// The unit that would leave.
        leaves: String,
        /// The unit that would stay.
        damaged: String,
    },
    /// The change does not fit this layout.
    #[error("{0}")]
    Refused(String),
    /// The layout has as many segments as it may have.
    #[error("the layout has too many segments; run `milonga cluster heal --wait`, or trim the log")]
    TooManySegments,
}

/// Computes the next layout: `old` with `change`, as far as the seals allow, with `sequencer`
/// issuing positions.
///
/// Units that were not sealed leave the open segment. They stay listed for closed segments of which
/// no other unit is complete.
///
/// # Errors
/// [`PlanError`]: nothing may be proposed.
pub(crate) fn next(
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
    sequencer: &ServerEntry,
    origin: LayoutOrigin,
) -> Result<Layout, PlanError> {
    let known = listable_units(old, change);
    let start = open_start(old, change, seals)?;
    let open = open_chains(old, change, seals)?;
    let (segments, found) = plan_segments(old, change, seals, start, &open)?;
    let losses = plan_losses(old, start, &change.lost, &found, &change.searched)
        .map_err(PlanError::Refused)?;

    let named: BTreeSet<Identity> = segments
        .iter()
        .flat_map(|segment| &segment.chains)
        .flat_map(|chain| chain.units.iter().copied())
        .collect();
    let present = |server: &ServerEntry| ServerEntry {
        incarnation: incarnation(&seals.units, server),
        ..server.clone()
    };
    let units = named.iter().filter_map(|unit| known.get(unit));

    // A silent spare may have a copy of what is given up. As a removed unit it is compared (P6).
    let spares: Vec<ServerEntry> = known
        .values()
        .filter(|server| {
            let mut spare_units = old
                .spares
                .iter()
                .chain(&change.spares)
                .map(|spare| spare.identity);
            spare_units.any(|spare| spare == server.identity)
                && !named.contains(&server.identity)
                && !change.leave.contains(&server.identity)
                && (!losses.gives_up || seals.units.contains_key(&server.identity))
        })
        .map(present)
        .collect();

    let level = old.level.max(change.level).max(FeatureLevel::OLDEST);
    let mut layout = Layout {
        term: old.term.next(),
        level,
        previous: old.link_for(level),
        incomplete_below: incomplete_units(old, seals, &named, start),
        ejections: next_ejections(old, change),
        removed: removed_units(old, change, &named, &spares),
        units: units.map(present).collect(),
        spares,
        standbys: standbys(old, change, sequencer),
        sequencer: sequencer.clone(),
        segments,
        found_lost: losses.found_lost,
        lost: losses.lost,
        machines: next_machines(old, change, &named),
        settings: next_settings(old, change),
        archive: change.archive.as_ref().unwrap_or(&old.archive).clone(),
        restore: change.restore.as_ref().unwrap_or(&old.restore).clone(),
        origin,
        ..old.clone()
    };

    if matches!(layout.settings.mode, ClusterMode::Inconsistent { below } if below <= start) {
        layout.settings.mode = ClusterMode::Mirror;
    }
    // The first standby that answers takes over after a failure.
    let mut standbys = std::mem::take(&mut layout.standbys);
    standbys.sort_by_key(|it| layout.ejection_of(&it.name).is_some());
    layout.standbys = standbys;
    layout.placeholders.retain(|unit| named.contains(unit));
    if let Some(servers) = &change.layout_servers {
        layout.layout_servers.clone_from(servers);
    }

    let mut unrestored = std::mem::take(&mut layout.restore.unrestored);
    unrestored.retain(|protection| !protection.is_met_by(&layout));
    layout.restore.unrestored = unrestored;

    relocate_servers(old, change, &mut layout);
    layout.trust = next_trust(old, change, &layout.machines);
    // A term that raises the level brings its default, and does not use it yet. Only an admin's
    // `never` stays; the first level had no other value.
    let is_strict = old.settings.trust_restarted == RestartTrust::Never;
    if old.level < level && (old.level < FeatureLevel::OLDEST || !is_strict) {
        let default = RestartTrust::default_at(level);
        layout.settings.trust_restarted = change.trust_restarted.unwrap_or(default);
    }

    layout
        .validate()
        .map_err(|invalid| PlanError::Refused(invalid.why))?;
    check_min_replicas(old, change, seals, &layout)?;
    Ok(layout)
}

/// Gives the servers of `layout` the new addresses of `change`.
fn relocate_servers(old: &Layout, change: &LayoutEdit, layout: &mut Layout) {
    if change.relocate.is_empty() {
        return;
    }

    let deciding = layout.layout_servers.iter_mut();
    let issuing = layout.standbys.iter_mut().chain([&mut layout.sequencer]);
    let units = layout.units.iter_mut().chain(&mut layout.spares);
    for server in deciding
        .chain(issuing)
        .chain(units)
        .chain(&mut layout.removed)
    {
        if let Some(address) = change.relocate.get(&server.identity) {
            server.address.clone_from(address);
        } else if let Some(machine) = layout.machines.host_of(server)
            && let Some(before) = old.machines.host_of(server)
            && let Some((_, kind)) = server.name.on_machine()
            && machine.address != before.address
        {
            // A machine takes all its servers along, also one whose answer was lost, or that has a
            // new identity. No later step would move those.
            server.address = kind.address_on(&machine.address);
        }
    }
}

/// The next value of [`Layout::incomplete_below`]. A unit forgets its loss once a term is announced
/// to it, which is before it has recovered (H76).
fn incomplete_units(
    old: &Layout,
    seals: &SealAnswers,
    named: &BTreeSet<Identity>,
    start: Position,
) -> Vec<(Identity, Position)> {
    let bounds = named.iter().map(|unit| match seals.units.get(unit) {
        Some(sealed) if !sealed.synced => (*unit, start),
        Some(_) | None => (*unit, last_loss_below(old, *unit)),
    });
    bounds
        .filter(|(_, below)| *below > Position::FIRST)
        .collect()
}

/// The position below which `unit` may have lost records before the term of `old`.
fn last_loss_below(old: &Layout, unit: Identity) -> Position {
    if old.level < FeatureLevel::OLDEST {
        return old.open_segment().start;
    }

    let noted = old.incomplete_below.iter().find(|it| it.0 == unit);
    noted.map_or(Position::FIRST, |(_, below)| *below)
}

/// The next value of [`Layout::ejections`]. A site is readmitted as soon as any of its units is
/// listed again (EJECT-3), or another machine takes its name. It is forgotten once it has left.
fn next_ejections(old: &Layout, change: &LayoutEdit) -> Vec<Ejection> {
    let servers = old.all_servers().chain(&old.removed);
    let sites: BTreeSet<ServerName> = servers.map(|server| server.name.site()).collect();
    let changed_site = change.ejection.as_ref().map(|it| &it.site);

    let mut all = old.ejections.clone();
    all.retain(|it| sites.contains(&it.site) && Some(&it.site) != changed_site);
    all.extend(change.ejection.clone());

    let machines = change.machines.as_ref().unwrap_or(&old.machines);
    for ejection in &mut all {
        let site = &ejection.site;
        let is_new = machines.get(site).is_some_and(|now| {
            now.state == MachineState::Joining
                || old
                    .machines
                    .get(site)
                    .is_some_and(|before| before.address != now.address)
        });
        ejection.is_over |= is_new || change.arrivals().any(|unit| unit.name.site() == *site);
    }

    all.drain(..all.len().saturating_sub(EJECTIONS_MAX));
    all
}

/// The log units that the next layout may list: present and new ones.
fn listable_units(old: &Layout, change: &LayoutEdit) -> BTreeMap<Identity, ServerEntry> {
    old.units
        .iter()
        .chain(&old.spares)
        .chain(change.arrivals())
        .map(|server| (server.identity, server.clone()))
        .collect()
}

/// The latest removed units that may return. Units that an operator removed, or that are listed
/// again, are not among them.
fn removed_units(
    old: &Layout,
    change: &LayoutEdit,
    named: &BTreeSet<Identity>,
    spares: &[ServerEntry],
) -> Vec<ServerEntry> {
    let is_dismissed = |unit: &ServerEntry| {
        !change.may_return && change.leave.contains(&unit.identity)
            || change.replace.contains_key(&unit.identity)
    };
    let is_back = |unit: &ServerEntry| {
        let mut new = change.arrivals().chain(spares);
        named.contains(&unit.identity) || new.any(|new| new.address == unit.address)
    };
    let all = old.removed.iter().chain(&old.units).chain(&old.spares);
    let may_return = all.filter(|unit| !is_dismissed(unit) && !is_back(unit));
    let mut removed: Vec<ServerEntry> = may_return.cloned().collect();
    removed.drain(..removed.len().saturating_sub(REMOVED_MAX));
    removed
}

fn next_settings(old: &Layout, change: &LayoutEdit) -> ClusterSettings {
    ClusterSettings {
        replicas: change.replicas.unwrap_or(old.settings.replicas),
        min_replicas: change.min_replicas.or(old.settings.min_replicas),
        trust_restarted: change
            .trust_restarted
            .unwrap_or(old.settings.trust_restarted),
        spread: change.spread.unwrap_or(old.settings.spread),
        mode: change.mode.unwrap_or(old.settings.mode),
        rebuild_after_seconds: change
            .rebuild_after_seconds
            .unwrap_or(old.settings.rebuild_after_seconds),
    }
}

/// The next trust record. A machine loses its access in the term that removes it (TRUST-3).
fn next_trust(old: &Layout, change: &LayoutEdit, machines: &MachineTable) -> Arc<TrustRecord> {
    let mut record = TrustRecord::clone(change.trust.as_ref().unwrap_or(&old.trust));
    record.follow_machines(&old.machines, machines);
    if record == *old.trust {
        return Arc::clone(&old.trust);
    }

    record.version = old.trust.version + 1;
    Arc::new(record)
}

/// The next table of machines. A machine moves with its servers.
fn next_machines(old: &Layout, change: &LayoutEdit, named: &BTreeSet<Identity>) -> MachineTable {
    let mut table = change.machines.as_ref().unwrap_or(&old.machines).clone();
    table.draining.retain(|unit| named.contains(unit));
    for server in old.all_servers().chain(&old.removed) {
        let Some(address) = change.relocate.get(&server.identity) else {
            continue;
        };
        let mut entries = table.entries.iter_mut();
        if let Some(machine) = entries.find(|machine| server.name.is_on(&machine.name)) {
            machine.address = address.without_path();
        }
    }
    table
}

/// Refuses a layout that takes an open chain below `min-replicas`, or further below (P11).
fn check_min_replicas(
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
    new: &Layout,
) -> Result<(), PlanError> {
    if change.trusts_once {
        // The chain has stopped, and P3 refuses every other change that would get it going.
        return Ok(());
    }

    let has_moved = |voter: &ServerEntry| change.relocate.contains_key(&voter.identity);
    if old.has_machines() && old.layout_servers.iter().any(has_moved) {
        // Machines open no units before they are listed at their addresses.
        return Ok(());
    }

    // No unit is emptied while a listed one is silent or damaged: it may hold the last good copy.
    let is_sound = |unit| seals.units.contains_key(unit) && !seals.damaged.contains(unit);
    let can_empty = new.units.iter().map(|unit| &unit.identity).all(is_sound);
    if change.gives_data_up() || new.replica_shortfall() <= change.returning && can_empty {
        return Ok(());
    }

    for (number, chain) in new.open_segment().chains.iter().enumerate() {
        let is_same = |other: &&Chain| other.units.iter().any(|unit| chain.units.contains(unit));
        let before = old.open_segment().chains.iter().find(is_same);
        if new.shortfall_of(chain) > before.map_or(0, |before| old.shortfall_of(before)) {
            let silent = before
                .into_iter()
                .flat_map(|before| old.units_of(before))
                .filter(|unit| !seals.units.contains_key(&unit.identity));
            return Err(PlanError::TooFewReplicas {
                chain: number,
                has: chain.units.len(),
                needed: new.settings.needed(),
                silent: silent.map(|unit| unit.name.to_string()).collect(),
            });
        }
    }
    Ok(())
}

/// The start of the open segment: P1, or the admin's choice.
fn open_start(
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
) -> Result<Position, PlanError> {
    let stays_mirror = old.settings.is_mirror() && change.mode != Some(ClusterMode::Primary);
    let ends: Vec<Position> = if stays_mirror {
        mirrored_ends(old, seals)
    } else {
        seals.units.values().map(|sealed| sealed.end).collect()
    };
    let trims = seals.units.values().map(|sealed| sealed.trimmed);
    let held = ends.into_iter().chain(trims);
    let open = old.open_segment().start;
    let known = held
        .chain(seals.counter)
        .chain([seals.reported_end])
        .chain(change.open_at)
        .fold(open, Position::max);

    let why = match (change.end, seals.counter) {
        (None, _) => return Ok(known),
        (Some(_), Some(_)) => {
            format!("the sequencer knows that the log ends at {known}; leave out `--end`")
        }
        (Some(end), None) if end <= known => format!(
            "the log is known to reach {known}, and may reach further; name one above everything that was ever appended, not {end}"
        ),
        (Some(end), None) if end.0 - known.0 > END_AHEAD_MAX => format!(
            "{end} lies more than {END_AHEAD_MAX} positions beyond {known}, up to where the log is known, and all of them would have to be filled; \
             name a lower one, or begin a new cluster with a backup"
        ),
        (Some(end), None) => return Ok(end),
    };
    Err(PlanError::Refused(why))
}

/// For each open chain of a mirror, the end of what all its sealed units hold.
fn mirrored_ends(old: &Layout, seals: &SealAnswers) -> Vec<Position> {
    let ends = old.open_segment().chains.iter().filter_map(|chain| {
        let sealed = chain.units.iter().filter_map(|unit| seals.units.get(unit));
        let ends = sealed.map(|sealed| sealed.end);
        ends.min()
            .map(|end| end.min(seals.first_gap.unwrap_or(end)))
    });
    ends.collect()
}

/// The chains of the next open segment (P2).
fn open_chains(
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
) -> Result<Vec<Chain>, PlanError> {
    let is_sealed = |unit: &Identity| seals.units.contains_key(unit);
    let stays = |unit: &Identity| is_sealed(unit) && !change.leaves(unit);
    let new = |unit: &ServerEntry| {
        let Some(sealed) = seals.units.get(&unit.identity) else {
            return Err(PlanError::Missing(vec![unit.name.to_string()]));
        };
        if sealed.end > Position::FIRST && !change.rewound.contains(&unit.identity) {
            return Err(PlanError::NotEmpty(unit.name.to_string()));
        }
        Ok(unit.identity)
    };

    let mut chains: Vec<Vec<Identity>> = vec![];
    let mut kept: Vec<&Chain> = vec![];
    for (number, chain) in old.open_segment().chains.iter().enumerate() {
        if change.without.contains(&number) {
            continue;
        }
        let mut units: Vec<Identity> = vec![];
        for unit in &chain.units {
            match change.replace.get(unit) {
                Some(successor) => units.push(new(successor)?),
                None if stays(unit) => units.push(*unit),
                None => {}
            }
        }
        for (_, unit) in change.join.iter().filter(|(at, _)| *at == number) {
            units.push(new(unit)?);
        }
        chains.push(units);
        kept.push(chain);
    }

    for (at, unit) in &change.join {
        if *at >= old.open_segment().chains.len() || change.without.contains(at) {
            let why = format!("there is no chain {at} for {} to join", unit.name);
            return Err(PlanError::Refused(why));
        }
    }
    for chain in &change.chains {
        chains.push(chain.iter().map(new).collect::<Result<_, _>>()?);
    }

    // A chain that takes no appends as it is gets spares with any change.
    let needed = usize::from(next_settings(old, change).needed());
    let is_stopped =
        |chain: &&Chain| chain.units.iter().filter(|it| is_sealed(it)).count() < needed;
    if change.heal || kept.iter().any(is_stopped) && chains.iter().any(|it| it.len() < needed) {
        take_spares(old, change, seals, &mut chains);
    }

    let names = |units: &[Identity]| units.iter().map(|unit| unit_name(old, *unit)).collect();
    for (units, before) in chains.iter().zip(kept) {
        if units.is_empty() {
            return Err(PlanError::NoCompleteUnit {
                chain: names(&before.units),
                missing: names(&before.units),
            });
        }
    }
    if chains.iter().any(Vec::is_empty) {
        let why = "a chain needs at least one unit".to_owned();
        return Err(PlanError::Refused(why));
    }
    if chains.is_empty() {
        let why = "a log needs at least one chain".to_owned();
        return Err(PlanError::Refused(why));
    }
    check_machines(old, change, &chains)?;

    let writes = change.writes.unwrap_or(old.writes());
    let chains = chains.into_iter().map(|units| Chain {
        writes,
        ..Chain::new(units)
    });
    Ok(chains.collect())
}

/// Refuses chains with two units on one machine (P13).
fn check_machines(
    old: &Layout,
    change: &LayoutEdit,
    chains: &[Vec<Identity>],
) -> Result<(), PlanError> {
    let known = listable_units(old, change);
    for chain in chains {
        let mut machines = BTreeSet::new();
        let units = chain.iter().filter_map(|unit| known.get(unit));
        for (machine, _) in units.filter_map(|unit| unit.name.on_machine()) {
            if let Some(machine) = machines.replace(machine) {
                let why =
                    format!("a chain would have two units on {machine}; choose another machine");
                return Err(PlanError::Refused(why));
            }
        }
    }
    Ok(())
}

/// Gives sealed, empty spares (P8) to the chains below their target, the shortest chain first. Each
/// takes the first spare that covers a missing place; without one, any: a copy in the wrong place
/// is better than none.
fn take_spares(
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
    chains: &mut [Vec<Identity>],
) {
    let is_empty = |sealed: &SealReply| sealed.end == Position::FIRST;
    let stays =
        |unit: &Identity| seals.units.get(unit).is_some_and(is_empty) && !change.leaves(unit);
    let ready = old.spares.iter().chain(&change.spares);
    let taken: BTreeSet<Identity> = chains.iter().flatten().copied().collect();
    let is_free = |spare: &&ServerEntry| stays(&spare.identity) && !taken.contains(&spare.identity);
    let mut ready: Vec<&ServerEntry> = ready.filter(is_free).collect();
    let known = listable_units(old, change);
    let spread = change.spread.unwrap_or(old.settings.spread);

    let mut short: Vec<&mut Vec<Identity>> = chains.iter_mut().collect();
    while let Some((index, chain)) = short.iter_mut().enumerate().min_by_key(|(_, it)| it.len())
        && chain.len() < usize::from(next_settings(old, change).replicas)
    {
        let held: Vec<&ServerEntry> = chain.iter().filter_map(|unit| known.get(unit)).collect();
        let Some(best) = spread.choose(&held, ready.iter().copied()) else {
            // A spare on one of its machines may still suit another chain.
            short.remove(index);
            continue;
        };
        ready.retain(|spare| spare.identity != best.identity);
        chain.push(best.identity);
    }
}

/// A closed part of one old segment.
struct ClosedPart<'a> {
    /// The old segment, which seals and copies refer to.
    before: &'a Segment,
    /// Its positions; empty only for an open segment without entries (P4).
    span: Span,
    /// True if this change declares it lost.
    is_declared: bool,
}

/// The remaining units of a chain.
#[derive(Default)]
struct RemainingUnits {
    units: Vec<Identity>,
    unreachable: bool,
    /// True if data may be lost with the others (P7).
    loses_data: bool,
}

/// Computes the closed segments (P3 to P7) and the open one after them, and the positions that
/// they lack.
fn plan_segments(
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
    start: Position,
    open: &[Chain],
) -> Result<(Vec<Segment>, LossFindings), PlanError> {
    let trims = seals.units.values().map(|sealed| sealed.trimmed);
    let trimmed = trims.max().unwrap_or_default();
    let is_ready = |spare: &&Identity| {
        let sealed = seals.units.get(spare);
        sealed.is_some_and(|sealed| sealed.end == Position::FIRST) && !change.leaves(spare)
    };
    let spares: Vec<Identity> = old
        .spares
        .iter()
        .chain(&change.spares)
        .map(|spare| spare.identity)
        .collect();
    let ready: Vec<Identity> = spares.iter().filter(is_ready).copied().collect();

    let mut loses_open_data = false;
    let mut segments: Vec<Segment> = vec![];
    let mut found = LossFindings::default();
    segments.extend(trimmed_segment(old, change, seals, open));
    let kept_from = segments.first().and_then(|trimmed| trimmed.end);
    for before in old.segments.iter().filter(|it| Some(it.start) >= kept_from) {
        let span = Span::new(before.start, before.end.unwrap_or(start));
        if span.is_empty() {
            // P4. An empty segment needs no complete unit, but one that did not answer may hold
            // entries of it.
            for number in 0..before.chains.len() {
                let part = ClosedPart {
                    before,
                    span,
                    is_declared: false,
                };
                loses_open_data |= remaining_units(old, change, seals, &part, number)?.loses_data;
            }
        }

        for part in cut_parts(before, span, &change.lost, &seals.partial_copies) {
            let mut segment = Segment {
                start: part.span.start,
                end: Some(part.span.end),
                ..before.clone()
            };
            for number in 0..before.chains.len() {
                let rest = remaining_units(old, change, seals, &part, number)?;
                loses_open_data |= rest.loses_data && before.end.is_none();
                let kept = Span::new(trimmed, Position(u64::MAX));
                if rest.loses_data {
                    found.forced.extend(positions_of(&segment, number, kept));
                }
                let mut listed = before.chains[number].units.iter();
                if !listed.all(|unit| seals.units.contains_key(unit)) {
                    found.unexamined.push(part.span);
                }
                segment.chains[number] = Chain {
                    units: rest.units,
                    unreachable: rest.unreachable,
                    writes: before.writes(),
                };
                list_full_copies(change, seals, &mut segment, before.start, number);
                list_partial_copies(seals, &mut segment, number);
                list_learners(change, &mut segment, before.start, number);
                let missing = seals.missing.get(&(before.start, number));
                for missing in missing.into_iter().flatten() {
                    let own = positions_of(&segment, number, kept.intersect(*missing));
                    found.missing.extend(own);
                }
            }

            if is_abandoned(&segment, seals, open) {
                segment.stripe_width = old.open_segment().stripe_width;
                segment.chains = open.to_vec();
            }
            assign_lost_chains(&mut segment, open, &ready)?;
            match segments.last_mut() {
                Some(last)
                    if last.stripe_width == segment.stripe_width
                        && last.chains == segment.chains =>
                {
                    last.end = segment.end;
                }
                Some(_) | None => segments.push(segment),
            }
        }
    }

    match (loses_open_data, change.end) {
        // The data may reach beyond what is known, even if the open segment looks empty.
        (true, None) if seals.counter.is_none() => return Err(PlanError::EndUnknown(start)),
        (false, Some(_)) => {
            let why = "no data of the open segment is given up; leave out `--end`";
            return Err(PlanError::Refused(why.to_owned()));
        }
        _ => {}
    }

    segments.push(Segment {
        start,
        end: None,
        stripe_width: change
            .stripe_width
            .unwrap_or(old.open_segment().stripe_width),
        chains: open.to_vec(),
    });
    if segments.len() > milonga_wire::limits::SEGMENTS_MAX {
        return Err(PlanError::TooManySegments);
    }
    Ok((segments, found))
}

/// The segment that replaces all trimmed or moved ones, if P10 or P12 allows it.
fn trimmed_segment(
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
    open: &[Chain],
) -> Option<Segment> {
    let end = change.move_below.or(change.drop_below)?;
    let is_prepared = |unit: &Identity| {
        let sealed = &seals.units[unit];
        let has_copy = change.move_below.is_some() && !seals.damaged.contains(unit);
        (has_copy || sealed.trimmed >= end) && complete_from(old, sealed).is_some()
    };
    let is_boundary = old.segments.iter().any(|it| it.end == Some(end));
    let is_same = open == old.open_segment().chains;
    let mut units = open.iter().flat_map(|chain| &chain.units);
    (is_boundary && is_same && units.all(is_prepared)).then(|| Segment {
        start: Position::FIRST,
        end: Some(end),
        ..old.open_segment().clone()
    })
}

/// Cuts `span` of `before` where a declared loss or a partial copy begins or ends. A cut moves no
/// position.
fn cut_parts<'a>(
    before: &'a Segment,
    span: Span,
    declared: &[Span],
    copies: &[(Stripes, Identity)],
) -> Vec<ClosedPart<'a>> {
    let spans = declared
        .iter()
        .chain(copies.iter().map(|(held, _)| &held.span));
    let ends = spans.flat_map(|span| [span.start, span.end]);
    let mut cuts: BTreeSet<Position> = ends.filter(|cut| span.contains(*cut)).collect();
    cuts.extend([span.start, span.end]);
    let cuts: Vec<Position> = cuts.into_iter().collect();
    cuts.windows(2)
        .map(|cut| ClosedPart {
            before,
            span: Span::new(cut[0], cut[1]),
            is_declared: declared.iter().any(|lost| lost.contains(cut[0])),
        })
        .collect()
}

/// Lists the requested units for a closed chain if they hold all of it (P6).
fn list_full_copies(
    change: &LayoutEdit,
    seals: &SealAnswers,
    segment: &mut Segment,
    start: Position,
    number: usize,
) {
    let listed = change.list.iter();
    for (_, _, unit) in listed.filter(|(at, of, _)| (*at, *of) == (start, number)) {
        let holds_all = seals.full_copies.contains(&(start, number, *unit));
        let chain = &mut segment.chains[number].units;
        if holds_all && !chain.contains(unit) {
            chain.push(*unit);
        }
    }
}

/// Lists the learners of a chain in the order in which they join, so that segments merge (P5).
fn list_learners(change: &LayoutEdit, segment: &mut Segment, start: Position, number: usize) {
    for (_, ServerEntry { identity, .. }) in &change.join {
        let chains = change.learners.get(identity);
        if chains.is_some_and(|all| all.contains(&(start, number))) && !lists(segment, identity) {
            segment.chains[number].units.push(*identity);
        }
    }
}

/// Lists the units whose unfinished copies cover chain `number` of `segment` (P6).
fn list_partial_copies(seals: &SealAnswers, segment: &mut Segment, number: usize) {
    for (held, unit) in &seals.partial_copies {
        let covers = usize::from(held.index) == number && held.span.contains(segment.start);
        if covers && !segment.chains[number].unreachable && !lists(segment, unit) {
            segment.chains[number].units.push(*unit);
        }
    }
}

/// For each closed chain, the stripes from the first to the last position that is declared lost,
/// found lost, or lost with its units (P7). Some may have been declared before, and hold records
/// all the same.
pub(crate) fn stripes_given_up(
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
) -> Vec<((Position, usize), Stripes)> {
    let given_up = closed_chains(old).filter_map(|(name, _, stripes)| {
        let part = ClosedPart {
            before: old.segment_of(name.0),
            span: stripes.span,
            is_declared: false,
        };
        let rest = remaining_units(old, change, seals, &part, name.1);
        let whole = Vec::from_iter(rest.is_ok_and(|it| it.loses_data).then_some(part.span));
        let lost = spans::union(
            [&whole, &change.lost]
                .into_iter()
                .chain(seals.missing.get(&name)),
        );
        let lost = spans::intersect(&lost, &[part.span]);
        let span = Span::new(lost.first()?.start, lost.last()?.end);
        Some((name, Stripes { span, ..stripes }))
    });
    given_up.collect()
}

/// True if a chain of the closed `segment` was given up, its other units all serve in `open`, and
/// those have trimmed it. Then the open chains can take all of it, without a spare.
fn is_abandoned(segment: &Segment, seals: &SealAnswers, open: &[Chain]) -> bool {
    let serving = || open.iter().flat_map(|chain| &chain.units);
    let mut listed = segment.chains.iter().flat_map(|chain| &chain.units);
    segment.chains.iter().any(|chain| chain.units.is_empty())
        && listed.all(|unit| serving().any(|other| other == unit))
        && serving().all(|unit| seals.units[unit].trimmed >= segment.span().end)
}

/// True if a chain of `segment` has `unit`.
pub(crate) fn lists(segment: &Segment, unit: &Identity) -> bool {
    segment
        .chains
        .iter()
        .any(|chain| chain.units.contains(unit))
}

/// P7: gives chains without units to units of the open segment, or to a spare. They hold nothing of
/// them, and fill them with junk.
fn assign_lost_chains(
    segment: &mut Segment,
    open: &[Chain],
    spares: &[Identity],
) -> Result<(), PlanError> {
    for number in 0..segment.chains.len() {
        if !segment.chains[number].units.is_empty() {
            continue;
        }

        let named: BTreeSet<Identity> = segment
            .chains
            .iter()
            .flat_map(|chain| chain.units.iter().copied())
            .collect();
        let is_free = |unit: &&Identity| !named.contains(unit);
        let serving = || open.iter().flat_map(|chain| &chain.units);
        // A spare may have joined the open segment in this change.
        let ready = spares
            .iter()
            .filter(|spare| serving().all(|unit| unit != *spare));
        let free: Vec<&Identity> = serving().chain(ready).filter(is_free).collect();

        let same = open[number % open.len()].units.iter().filter(is_free);
        let mut replacements: Vec<Identity> = same.copied().collect();
        if replacements.is_empty() {
            replacements = free.iter().take(1).map(|unit| **unit).collect();
        }
        // A unit serves one chain of a segment: some must remain for the next chain without units.
        let later = segment.chains[number + 1..]
            .iter()
            .filter(|chain| chain.units.is_empty())
            .count();
        replacements.truncate(free.len().saturating_sub(later).max(1));

        if replacements.is_empty() {
            let span = segment.span();
            let why = format!(
                "every unit serves positions of {span} already, so none can take over the chain that is given up there; expected a spare that answers and holds nothing; for a whole chain, add `--instead U1,U2,U3` with new units; otherwise try `milonga cluster add spare ADDRESS`"
            );
            return Err(PlanError::Refused(why));
        }

        segment.chains[number] = Chain {
            writes: segment.writes(),
            ..Chain::new(replacements)
        };
    }
    Ok(())
}

/// The positions of one chain of a closed segment in `within`, as one span if there would be too
/// many.
fn positions_of(segment: &Segment, number: usize, within: Span) -> Vec<Span> {
    let kept = within.intersect(segment.span());
    if kept.is_empty() {
        return vec![];
    }
    let runs: Vec<Span> = segment
        .stripes(number)
        .runs_from(kept.start)
        .map(|run| run.intersect(kept))
        .take_while(|run| !run.is_empty())
        .take(RUNS_MAX + 1)
        .collect();
    if runs.len() > RUNS_MAX {
        vec![kept]
    } else {
        runs
    }
}

/// Finds the units that stay listed for chain `number` in `part` (P3). In a segment that was closed
/// before, no unit leaves if none is complete, and the chain is unreachable if none answered;
/// unless its data is given up (P7).
fn remaining_units(
    old: &Layout,
    change: &LayoutEdit,
    seals: &SealAnswers,
    part: &ClosedPart<'_>,
    number: usize,
) -> Result<RemainingUnits, PlanError> {
    let segment = part.before;
    let chain = &part.before.chains[number];
    let is_closed = segment.end.is_some();
    let answered = |unit: &Identity| seals.units.contains_key(unit);
    let staying: Vec<Identity> = chain
        .units
        .iter()
        .copied()
        .filter(|unit| answered(unit) && !change.leaves(unit))
        .collect();

    let vouches = |unit: &Identity| {
        let holds_all = is_closed && seals.full_copies.contains(&(segment.start, number, *unit));
        let accepts_damage = change.trusts_once && !is_closed;
        let intact = seals
            .units
            .get(unit)
            .filter(|_| accepts_damage || !seals.damaged.contains(unit));
        let trusted_from = intact.and_then(|sealed| trusted_from(old, change, sealed));
        holds_all
            || is_complete(old, seals, segment, *unit)
            || trusted_from.is_some_and(|from| from <= segment.start)
    };
    let is_removed =
        |unit: &&Identity| change.leaves(unit) && answered(unit) && !change.force.contains(unit);
    if staying.len() == chain.units.len() || staying.iter().any(vouches) {
        let is_sound = |unit: &Identity| {
            vouches(unit)
                && (!seals.damaged.contains(unit)
                    || seals.full_copies.contains(&(segment.start, number, *unit)))
        };
        if let Some(leaves) = chain.units.iter().find(is_removed)
            && !staying.iter().any(is_sound)
            && let Some(damaged) = staying.first()
        {
            return Err(PlanError::Damaged {
                leaves: unit_name(old, *leaves),
                damaged: unit_name(old, *damaged),
            });
        }
        return Ok(RemainingUnits {
            units: staying,
            ..RemainingUnits::default()
        });
    }

    let mut missing = chain.units.iter().filter(|unit| !staying.contains(unit));
    if part.is_declared || missing.clone().all(|unit| change.force.contains(unit)) {
        return Ok(RemainingUnits {
            units: staying,
            loses_data: true,
            ..RemainingUnits::default()
        });
    }

    // If any member answered, the chain is under-replicated, not unreachable.
    if is_closed && !chain.units.iter().any(|unit| is_removed(&unit)) {
        let kept: Vec<Identity> = chain
            .units
            .iter()
            .copied()
            .filter(|unit| !change.force.contains(unit))
            .collect();
        return Ok(RemainingUnits {
            unreachable: !kept.iter().any(answered),
            units: kept,
            loses_data: false,
        });
    }

    let names = |units: &mut dyn Iterator<Item = &Identity>| {
        units.map(|unit| unit_name(old, *unit)).collect::<Vec<_>>()
    };
    Err(PlanError::NoCompleteUnit {
        chain: names(&mut chain.units.iter()),
        missing: names(&mut missing),
    })
}

/// True if an open chain continues or is closed without a unit that may have more entries: no unit
/// stays that did not restart (H59).
pub(crate) fn continues_on_trust(old: &Layout, change: &LayoutEdit, seals: &SealAnswers) -> bool {
    let segment = old.open_segment();
    segment.chains.iter().enumerate().any(|(number, chain)| {
        let stays = |unit: &&Identity| seals.units.contains_key(unit) && !change.leaves(unit);
        let staying: Vec<&Identity> = chain.units.iter().filter(stays).collect();
        let is_given_up = change.without.contains(&number) && staying.is_empty();
        !is_given_up
            && staying.len() < chain.units.len()
            && !staying
                .iter()
                .any(|unit| is_complete(old, seals, segment, **unit))
    })
}

/// True if a sealed unit has everything that was acknowledged in `segment`.
fn is_complete(old: &Layout, seals: &SealAnswers, segment: &Segment, unit: Identity) -> bool {
    let sealed = seals.units.get(&unit);
    let complete_from = sealed.and_then(|sealed| complete_from(old, sealed));
    complete_from.is_some_and(|from| from <= segment.start)
}

/// The position from which on a sealed unit has everything that its chains acknowledged: it has
/// been a member since then, and did not restart.
pub(crate) fn complete_from(old: &Layout, sealed: &SealReply) -> Option<Position> {
    let listed = old.unit(sealed.identity)?;
    let is_same = listed.incarnation == sealed.incarnation;
    sealed.member_from.filter(|_| is_same)
}

/// Like [`complete_from`], also across restarts, if the cluster trusts any. A reboot counts as a
/// sign of a loss unless it trusts all. The caller checks for damaged records.
fn trusted_from(old: &Layout, change: &LayoutEdit, sealed: &SealReply) -> Option<Position> {
    let trusts = change.restart_trust(old) != RestartTrust::Never;
    // Where positions were given up, units are listed with whatever they hold (P6).
    let given_up = old.lost.last().map_or(Position::FIRST, |lost| lost.end);

    (trusts && sealed.synced).then(|| last_loss_below(old, sealed.identity).max(given_up))
}

/// The lower of [`complete_from`] and [`trusted_from`]; above all positions without either.
pub(crate) fn vouches_from(old: &Layout, change: &LayoutEdit, sealed: &SealReply) -> Position {
    let bounds = complete_from(old, sealed).into_iter();
    let lowest = bounds.chain(trusted_from(old, change, sealed)).min();
    lowest.unwrap_or(Position(u64::MAX))
}

fn unit_name(old: &Layout, unit: Identity) -> String {
    old.unit(unit)
        .map_or_else(|| unit.to_string(), |unit| unit.name.to_string())
}

fn incarnation(units: &BTreeMap<Identity, SealReply>, unit: &ServerEntry) -> Incarnation {
    units
        .get(&unit.identity)
        .map_or(unit.incarnation, |sealed| sealed.incarnation)
}

/// The standby sequencers. The next sequencer leaves them; the previous one joins at the end,
/// followed by new ones.
fn standbys(old: &Layout, change: &LayoutEdit, sequencer: &ServerEntry) -> Vec<ServerEntry> {
    let issued = std::iter::once(&old.sequencer);
    let all = old
        .standbys
        .iter()
        .chain(issued)
        .chain(&change.standbys)
        .filter(|standby| standby.name != sequencer.name && !change.retire.contains(&standby.name));
    all.cloned().collect()
}

/// The chains of the closed segments, each with the start of its segment and its number there,
/// which name it.
pub(crate) fn closed_chains(
    layout: &Layout,
) -> impl Iterator<Item = ((Position, usize), &Chain, Stripes)> {
    let open = layout.open_segment().start;
    let closed = layout
        .chains()
        .filter(move |(_, stripes)| stripes.span.start < open);
    closed.map(|(chain, stripes)| {
        let name = (stripes.span.start, usize::from(stripes.index));
        (name, chain, stripes)
    })
}

/// True if only closed segments list the unit. No client waits for it, and it stays listed while it
/// is needed.
pub(crate) fn is_closed_only(layout: &Layout, unit: &ServerEntry) -> bool {
    !lists(layout.open_segment(), &unit.identity)
}

#[cfg(test)]
mod tests;
