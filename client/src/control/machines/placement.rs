//! The next step towards the wanted placement: a pure function of the layout, and of what the
//! machines answer.
//!
//! A unit moves in three steps. Its successor joins the chain, and it is marked as draining.
//! Healing copies the closed segments. Then it leaves.
//!
//! - PLACE-4 A unit leaves only when each of its chains has `replicas` others that stay.
//! - PLACE-5 While a removed unit is awaited, chains get new units only if appends have stopped.
//! - PLACE-6 A machine's own copy comes before a new unit, and no unit is opened on a disk that has
//!   no room for its chain.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::{
    Address, Chain, Identity, Layout, MachineEntry, MachineServer, MachineState, MachineTable,
    ServerDescription, ServerName,
};

use crate::control::change::plan::closed_chains;
use crate::control::copy::heal::{gaps, has_short_chain, is_fully_replicated};
use crate::control::machines::assign::{Assignment, Site, Standing};

/// Copies, and layout servers, of a cluster with enough machines.
const USUAL_COPIES: usize = 3;
/// Layout servers of a cluster with at least as many machines, which then survives any two losses.
const VOTERS_MAX: usize = 5;

/// The condition of a machine, as a caretaker sees it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Presence {
    /// It serves.
    Up,
    /// It serves, but has little room, or has failed to open a unit.
    Tight,
    /// It serves, but its disk is full.
    Full,
    /// It answers, but its disk has failed.
    Faulty,
    /// It is silent, starting or stopping.
    Away,
    /// It has been away for longer than `rebuild-after`.
    Lost,
}

/// The observations that a step depends on.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineFacts {
    /// By machine. One that is missing is away.
    pub(super) presence: BTreeMap<ServerName, Presence>,
    /// Units that have left their open chains, and may soon return with their records.
    pub(crate) awaited: BTreeSet<Identity>,
    /// Layout servers and units whose machine serves without them: their directories are lost.
    pub(super) wiped: BTreeSet<Identity>,
}

/// One change of the layout, with machines where it will have servers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct PlacementStep {
    /// The next table of machines.
    pub(super) table: MachineTable,
    pub(super) replicas: Option<u16>,
    /// Open chains, by number, that get a unit on a machine.
    pub(super) joins: Vec<(usize, ServerName)>,
    /// New open chains.
    pub(super) chains: Vec<Vec<ServerName>>,
    /// Open chains, by number, that take no more records.
    pub(super) without: BTreeSet<usize>,
    /// Machines that get a unit for closed segments.
    pub(super) spares: Vec<ServerName>,
    /// Units that leave permanently.
    pub(super) leave: BTreeSet<Identity>,
    /// Machines whose layout servers begin to vote.
    pub(super) new_voters: Vec<ServerName>,
    /// Layout servers that stop voting.
    pub(super) former_voters: BTreeSet<Identity>,
    /// Machines whose sequencers become standbys.
    pub(super) standbys: Vec<ServerName>,
    /// Sequencers that are no longer listed.
    pub(super) retire: BTreeSet<ServerName>,
    /// New addresses of sequencers, whose machines were replaced under the same name.
    pub(super) relocate: BTreeMap<Identity, Address>,
    /// The next sequencer, if the present one is retired.
    pub(super) sequencer: Option<ServerName>,
}

/// The next change that `layout` needs, if any.
pub(crate) fn next_step(layout: &Layout, facts: &MachineFacts) -> Option<PlacementStep> {
    let nothing = PlacementStep {
        table: layout.machines.clone(),
        ..PlacementStep::default()
    };
    let mut step = nothing.clone();
    for machine in &mut step.table.entries {
        if machine.state == MachineState::Joining && facts.is_up(&machine.name) {
            machine.state = MachineState::Active;
        }
    }

    let planner = Planner::new(layout, facts, &step.table);
    let waits = planner.has_silent_unit() || planner.awaits_unit();
    if !waits && !planner.retire_full_chains(&mut step) {
        planner.place_units(&mut step);
        planner.place_spares(&mut step);
    }
    let voters = planner.place_voters(&mut step);
    planner.place_sequencers(&mut step, voters);
    planner.forget_departed(&mut step);
    (step != nothing).then_some(step)
}

/// The machines on which open chains that take no appends get as many units as they need for that
/// (PLACE-5), each with the number of its chain. `layout` lists only units that work.
pub(super) fn choose_substitutes(
    layout: &Layout,
    facts: &MachineFacts,
) -> Vec<(usize, ServerName)> {
    let planner = Planner::new(layout, facts, &layout.machines);
    let needed = usize::from(layout.settings.needed());
    let mut target = planner.assignment(&planner.disks, |_| true);
    target.resize(needed);

    let chains = planner.open_chains().iter().zip(&target.chains).enumerate();
    let stopped = chains.filter(|(_, (chain, _))| (1..needed).contains(&chain.units.len()));
    let joins = stopped.flat_map(|(number, (chain, sites))| planner.joins(number, chain, sites));
    joins.collect()
}

impl MachineFacts {
    fn of(&self, machine: &ServerName) -> Presence {
        let presence = self.presence.get(machine);
        presence.copied().unwrap_or(Presence::Away)
    }

    fn is_up(&self, machine: &ServerName) -> bool {
        matches!(
            self.of(machine),
            Presence::Up | Presence::Tight | Presence::Full
        )
    }
}

/// A layout with its machines as numbered sites. A server that is a process of its own is a site,
/// too, and stays where an operator has put it.
struct Planner<'a> {
    layout: &'a Layout,
    facts: &'a MachineFacts,
    /// The sites, for layout servers and sequencers.
    sites: Vec<Site>,
    /// The sites for log units, which need room.
    disks: Vec<Site>,
    /// The name of each site.
    names: Vec<ServerName>,
    numbers: BTreeMap<ServerName, usize>,
    /// The site of each server.
    homes: BTreeMap<Identity, usize>,
    /// The number of sites that are machines. They come first.
    machines: usize,
}

impl<'a> Planner<'a> {
    fn new(layout: &'a Layout, facts: &'a MachineFacts, table: &MachineTable) -> Self {
        let standing = |machine: &MachineEntry| match (machine.state, facts.of(&machine.name)) {
            (MachineState::Draining | MachineState::Removing | MachineState::Removed, _)
            | (_, Presence::Faulty | Presence::Lost) => Standing::Leaving,
            (MachineState::Active, Presence::Up | Presence::Tight | Presence::Full) => {
                Standing::Open
            }
            (MachineState::Active | MachineState::Joining, _) => Standing::Fixed,
        };
        let entries = table.entries.iter();
        let mut all: Vec<_> = entries.map(|it| (it.name.clone(), standing(it))).collect();
        let mut numbers: BTreeMap<_, _> = all.iter().map(|it| it.0.clone()).zip(0..).collect();

        let mut homes = BTreeMap::new();
        for server in layout.all_servers().chain(&layout.removed) {
            let machine = server.name.on_machine().map(|(machine, _)| machine);
            let name = machine.filter(|machine| numbers.contains_key(machine));
            let name = name.unwrap_or_else(|| server.name.clone());
            let number = *numbers.entry(name.clone()).or_insert_with(|| {
                all.push((name, Standing::Fixed));
                all.len() - 1
            });
            homes.insert(server.identity, number);
        }

        let sites = number_places(&all);
        let mut disks = sites.clone();
        for (disk, (name, _)) in disks.iter_mut().zip(&all) {
            if disk.standing == Standing::Open && facts.of(name) != Presence::Up {
                disk.standing = Standing::Fixed;
            }
        }
        Self {
            layout,
            facts,
            sites,
            disks,
            names: all.into_iter().map(|(name, _)| name).collect(),
            numbers,
            homes,
            machines: table.entries.len(),
        }
    }

    fn is_on_machine(&self, server: &Identity) -> bool {
        self.homes[server] < self.machines
    }

    fn is_silent(&self, server: &Identity) -> bool {
        let presence = self.facts.of(&self.names[self.homes[server]]);
        self.is_on_machine(server) && matches!(presence, Presence::Away | Presence::Lost)
            || self.facts.wiped.contains(server)
    }

    fn is_leaving(&self, server: &Identity) -> bool {
        self.sites[self.homes[server]].standing == Standing::Leaving
    }

    fn open_chains(&self) -> &'a [Chain] {
        &self.layout.open_segment().chains
    }

    /// The open chains with the units that are `counted`.
    fn assignment<'d>(
        &self,
        disks: &'d [Site],
        counted: impl Fn(&Identity) -> bool,
    ) -> Assignment<'d> {
        let chains = self.open_chains().iter().map(|chain| {
            let units = chain.units.iter().filter(|unit| counted(unit));
            units.map(|unit| self.homes[unit]).collect()
        });
        Assignment::new(disks, chains)
    }

    fn has_silent_unit(&self) -> bool {
        let mut units = self.open_chains().iter().flat_map(|chain| &chain.units);
        units.any(|unit| self.is_silent(unit))
    }

    fn awaited_units(&self) -> impl Iterator<Item = &Identity> {
        let units = self
            .layout
            .removed
            .iter()
            .chain(&self.layout.units)
            .map(|unit| &unit.identity);
        units.filter(|unit| self.facts.awaited.contains(unit) && !self.is_leaving(unit))
    }

    fn awaits_unit(&self) -> bool {
        has_short_chain(self.layout) && self.awaited_units().next().is_some()
    }

    /// The machines among `sites` on which `chain` has no unit yet.
    fn joins(&self, number: usize, chain: &Chain, sites: &[usize]) -> Vec<(usize, ServerName)> {
        let is_new = |site: &&usize| chain.units.iter().all(|unit| self.homes[unit] != **site);
        let new = sites.iter().filter(is_new);
        new.map(|site| (number, self.names[*site].clone()))
            .collect()
    }

    /// Sends new records past full disks, if enough machines have room. The old ones stay where
    /// they are: a copy would fill the next disk. False if there is nothing to do.
    fn retire_full_chains(&self, step: &mut PlacementStep) -> bool {
        let replicas = usize::from(self.layout.settings.replicas);
        let is_full = |unit| self.facts.of(&self.names[self.homes[unit]]) == Presence::Full;
        let chains = self.open_chains().iter().enumerate();
        let (full, others): (Vec<_>, Vec<_>) =
            chains.partition(|(_, it)| it.units.iter().any(is_full));
        let grows = !self.layout.machines.has_fixed_replicas && replicas < USUAL_COPIES;
        if full.is_empty() || grows || count_open(&self.disks) < replicas {
            return false;
        }

        let sites_of =
            |(_, chain): &(usize, &Chain)| chain.units.iter().map(|it| self.homes[it]).collect();
        let first = others.is_empty().then(Vec::new);
        let mut target = Assignment::new(&self.disks, others.iter().map(sites_of).chain(first));
        target.resize(replicas);
        target.add_chains(replicas);
        step.chains = self.named(&target.chains[others.len()..]);
        step.without = full.into_iter().map(|(number, _)| number).collect();
        true
    }

    fn named(&self, chains: &[Vec<usize>]) -> Vec<Vec<ServerName>> {
        let named = |sites: &Vec<usize>| sites.iter().map(|it| self.names[*it].clone()).collect();
        chains.iter().map(named).collect()
    }

    fn place_units(&self, step: &mut PlacementStep) {
        let layout = self.layout;
        let mut replicas = usize::from(layout.settings.replicas);
        let possible = count_open(&self.sites).min(USUAL_COPIES);
        if !layout.machines.has_fixed_replicas && possible > replicas {
            replicas = possible;
            step.replicas = Some(replicas as u16);
        }

        let draining: BTreeSet<Identity> = layout.machines.draining.iter().copied().collect();
        let mut target = self.assignment(&self.disks, |unit| !draining.contains(unit));
        // A draining unit stays after all if its chain has lost another one.
        for (number, chain) in self.open_chains().iter().enumerate() {
            for unit in &chain.units {
                target.keep_if_short(number, self.homes[unit], replicas);
            }
        }
        target.resize(replicas);

        // One round of moves at a time, and none while copies are missing.
        let has_grown = step.replicas.is_some() || step.table != layout.machines;
        if has_grown || is_fully_replicated(layout) {
            target.add_chains(replicas);
        }
        let is_moving = self
            .open_chains()
            .iter()
            .flat_map(|it| &it.units)
            .any(|it| draining.contains(it));
        if !is_moving && is_fully_replicated(layout) {
            target.balance();
        }

        let mut next_draining = BTreeSet::new();
        for (number, (chain, sites)) in self.open_chains().iter().zip(&target.chains).enumerate() {
            step.joins.extend(self.joins(number, chain, sites));
            let mut free: BTreeSet<usize> = sites.iter().copied().collect();
            for unit in &chain.units {
                if !free.remove(&self.homes[unit]) {
                    next_draining.insert(*unit);
                }
            }
        }

        step.chains = self.named(&target.chains[self.open_chains().len()..]);
        next_draining.extend(self.superseded_units());
        step.leave = self.drained_units(&next_draining, replicas);
        step.table.draining = next_draining.into_iter().collect();
    }

    /// The units of closed segments only that should give their records away: their machine leaves,
    /// or their chains go on in the open segment.
    fn superseded_units(&self) -> BTreeSet<Identity> {
        let open = self.open_chains().iter().flat_map(|chain| &chain.units);
        let open: BTreeSet<&Identity> = open.collect();
        let mut superseded = BTreeSet::new();
        let mut needed = BTreeSet::new();
        for (_, chain, _) in closed_chains(self.layout) {
            let goes_on = chain.units.iter().any(|unit| open.contains(unit));
            let closed_only = chain.units.iter().filter(|unit| !open.contains(unit));
            for unit in closed_only.filter(|unit| self.is_on_machine(unit)) {
                if goes_on || self.is_leaving(unit) {
                    superseded.insert(*unit);
                } else {
                    needed.insert(*unit);
                }
            }
        }
        &superseded - &needed
    }

    /// Those of `draining` that no chain needs any more (PLACE-4).
    fn drained_units(&self, draining: &BTreeSet<Identity>, replicas: usize) -> BTreeSet<Identity> {
        let mut drained = draining.clone();
        for (chain, _) in self.layout.chains() {
            let stays = |unit: &&Identity| !draining.contains(unit) && !self.is_silent(unit);
            if chain.unreachable || chain.units.iter().filter(stays).count() < replicas {
                for unit in &chain.units {
                    drained.remove(unit);
                }
            }
        }
        drained
    }

    /// Adds a spare if a closed chain lacks a copy that no listed unit can take, and dismisses
    /// spares that get none: they would take the place of a unit that only reboots.
    fn place_spares(&self, step: &mut PlacementStep) {
        let layout = self.layout;
        if !step.joins.is_empty() || !step.chains.is_empty() || step.table != layout.machines {
            return;
        }

        let gaps = gaps(layout);
        for spare in layout.spares.iter().map(|spare| &spare.identity) {
            let is_idle = gaps.iter().all(|gap| gap.unit.identity != *spare);
            if self.is_on_machine(spare) && (is_idle || self.is_leaving(spare)) {
                step.leave.insert(*spare);
            }
        }

        if has_short_chain(layout) {
            return;
        }
        let replicas = usize::from(layout.settings.replicas);
        let lacking = closed_chains(layout).find_map(|(name, chain, _)| {
            let stays = |unit: &&Identity| !layout.machines.draining.contains(unit);
            let coming = gaps.iter().filter(|gap| (gap.segment, gap.chain) == name);
            let units = chain.units.iter().filter(stays);
            let units: Vec<_> = units.chain(coming.map(|gap| &gap.unit.identity)).collect();
            let sites: Vec<usize> = units.iter().map(|unit| self.homes[unit]).collect();
            if chain.unreachable || sites.len() >= replicas {
                return None;
            }
            let mut target = Assignment::new(&self.disks, std::iter::once(sites.clone()));
            target.resize(replicas);
            target.chains[0]
                .iter()
                .find(|site| !sites.contains(site))
                .copied()
        });
        step.spares
            .extend(lacking.map(|site| self.names[site].clone()));
    }

    /// Chooses the layout servers, and returns their sites.
    fn place_voters(&self, step: &mut PlacementStep) -> Vec<usize> {
        let voters = &self.layout.layout_servers;
        let present: Vec<usize> = voters.iter().map(|it| self.homes[&it.identity]).collect();
        let count = self.count_voters(&step.table, &present);
        let mut sites = self.spread_voters(&present, count);

        // Those that have no successor stay.
        let others: Vec<usize> = present
            .iter()
            .copied()
            .filter(|it| !sites.contains(it))
            .collect();
        sites.extend(others.into_iter().take(count.saturating_sub(sites.len())));
        if sites.len() != count {
            sites.clone_from(&present);
        }

        let mut kept = vec![];
        for (voter, site) in voters.iter().zip(&present) {
            if sites.contains(site) && !self.facts.wiped.contains(&voter.identity) {
                kept.push(*site);
            } else {
                step.former_voters.insert(voter.identity);
            }
        }
        let new = sites.iter().filter(|site| !kept.contains(site));
        step.new_voters = new.map(|site| self.names[*site].clone()).collect();
        sites
    }

    /// The wanted number of layout servers, which are now on the sites `present`.
    fn count_voters(&self, table: &MachineTable, present: &[usize]) -> usize {
        // Five may put a majority into the largest zone, where three would have one each.
        let [usual, most] =
            [USUAL_COPIES, VOTERS_MAX].map(|count| self.spread_voters(present, count));

        // With one away, five survive a further failure as three do, and two after its return.
        let is_active = |machine: &&MachineEntry| machine.state == MachineState::Active;
        let stays = |site: &usize| table.entries.get(*site).is_none_or(|it| is_active(&it));
        let may_lack_one = present.len() == VOTERS_MAX && present.iter().all(stays);
        if most.len() + usize::from(may_lack_one) >= VOTERS_MAX
            && self.survives_places(&most) >= self.survives_places(&usual)
        {
            return VOTERS_MAX;
        }

        let separate = present.iter().filter(|site| **site >= self.machines);
        match table.entries.iter().filter(is_active).count() + separate.count() {
            USUAL_COPIES.. => USUAL_COPIES,
            // A cluster that wants three copies waits for its third machine.
            _ if usize::from(self.layout.settings.replicas) >= USUAL_COPIES => present.len(),
            _ => 1,
        }
    }

    /// The best sites for up to `count` layout servers. If those become fewer, silent ones go
    /// first.
    fn spread_voters(&self, present: &[usize], count: usize) -> Vec<usize> {
        let mut kept = present.to_vec();
        if count < kept.len() {
            kept.retain(|site| *site >= self.machines || self.facts.is_up(&self.names[*site]));
        }

        let mut target = Assignment::new(&self.sites, std::iter::once(kept));
        target.resize(count);
        target.balance();
        target.chains.swap_remove(0)
    }

    /// Tells whether a majority of `voters` outlives any one region, and any one zone.
    fn survives_places(&self, voters: &[usize]) -> [bool; 2] {
        let levels: [fn(&Site) -> usize; 2] = [|site| site.region, |site| site.zone];
        levels.map(|place_of| {
            let places = || voters.iter().map(|voter| place_of(&self.sites[*voter]));
            places().all(|lost| 2 * places().filter(|it| *it == lost).count() < voters.len())
        })
    }

    /// Puts a sequencer beside each of the `voters`: if a majority of them runs, so does a
    /// sequencer. A single one gets a standby on another machine.
    fn place_sequencers(&self, step: &mut PlacementStep, mut voters: Vec<usize>) {
        let layout = self.layout;
        let listed = || std::iter::once(&layout.sequencer).chain(&layout.standbys);
        let present: Vec<usize> = listed().map(|it| self.homes[&it.identity]).collect();
        let is_open = |site: &usize| self.sites[*site].standing == Standing::Open;
        if let [only] = voters[..] {
            let mut others = present.iter().copied().chain(0..self.machines);
            voters.extend(others.find(|site| *site != only && is_open(site)));
        }

        let new = voters
            .iter()
            .filter(|it| is_open(it) && !present.contains(it));
        step.standbys = new.map(|site| self.names[*site].clone()).collect();

        for sequencer in listed() {
            let machine = layout
                .machines
                .host_of(sequencer)
                .filter(|it| self.facts.is_up(&it.name));
            let address = machine.map(|it| MachineServer::Sequencer.address_on(&it.address));
            let moved = address.filter(|address| *address != sequencer.address);
            step.relocate
                .extend(moved.map(|address| (sequencer.identity, address)));
        }

        let Some(successor) = voters.iter().find(|site| is_open(site)) else {
            return;
        };
        for (sequencer, site) in listed().zip(present) {
            // The standby of a single layout server may only be rebooting.
            let is_kept = voters.len() == 1 && self.sites[site].standing == Standing::Fixed;
            if site < self.machines && !voters.contains(&site) && !is_kept {
                step.retire.insert(sequencer.name.clone());
            }
        }
        if step.retire.contains(&layout.sequencer.name) {
            step.sequencer = Some(MachineServer::Sequencer.name_on(&self.names[*successor]));
        }
    }

    /// Forgets machines that were to be removed, and units of replaced disks, once nothing depends
    /// on them.
    fn forget_departed(&self, step: &mut PlacementStep) {
        let layout = self.layout;
        let servers = layout.all_servers();
        let in_use: BTreeSet<usize> = servers.map(|it| self.homes[&it.identity]).collect();
        let is_whole = is_fully_replicated(layout);
        let removed = || layout.removed.iter().map(|unit| &unit.identity);
        for machine in &mut step.table.entries {
            let site = self.numbers[&machine.name];
            let units: Vec<_> = removed().filter(|it| self.homes[it] == site).collect();
            let is_unused = !in_use.contains(&site) && (is_whole || units.is_empty());
            if machine.state == MachineState::Removing && is_unused {
                machine.state = MachineState::Removed;
                step.leave.extend(units);
            }
        }

        if is_whole {
            step.leave
                .extend(removed().filter(|it| self.facts.wiped.contains(it)));
        }
    }
}

/// True if the new unit `target` can copy all that `source` holds, and then take further records
/// (PLACE-6). A disk as large as that of the source always can.
pub(crate) fn has_room_for_copy(target: &ServerDescription, source: &ServerDescription) -> bool {
    let margin = (source.bytes / 4).min(source.free_bytes / 2);
    target.free_bytes >= source.bytes + margin
}

fn count_open(sites: &[Site]) -> usize {
    let is_open = |site: &&Site| site.standing == Standing::Open;
    sites.iter().filter(is_open).count()
}

/// Numbers the regions and zones of `all`. Machines without a place share one.
fn number_places(all: &[(ServerName, Standing)]) -> Vec<Site> {
    let mut regions = BTreeMap::new();
    let mut zones = BTreeMap::new();
    let mut sites = vec![];
    for (number, (name, standing)) in all.iter().enumerate() {
        let region = name.place().map(|place| place.region);
        let zone = name.place().and_then(|place| place.zone);
        sites.push(Site {
            region: *regions.entry(region).or_insert(number),
            zone: *zones.entry((region, zone)).or_insert(number),
            standing: *standing,
        });
    }
    sites
}
