//! The machines of each chain. Pure, and on numbers alone: `placement.rs` translates layouts.
//!
//! A unit serves one chain, so a machine runs one for each of its chains. With more machines than
//! replicas there are as many chains as machines. Each machine then has `replicas` units, and
//! stores `replicas / machines` of the new records:
//!
//! ```text
//! 3 machines   a b c
//! 4 machines   a b c    d a b    d c a    d b c      new chains only: no record moves
//! ```
//! Chains are never removed. When machines leave, the others take over their units.
//!
//! - PLACE-1 No chain has a machine twice.
//! - PLACE-2 A chain covers as many regions, and then zones, as the machines allow. Load comes
//!   second.
//! - PLACE-3 A result is its own result: applied to it, the function moves nothing.

use std::collections::{BTreeMap, BTreeSet};

use milonga_wire::limits::{MACHINE_UNITS_MAX, SERVERS_MAX};

/// Units of the open chains on one machine. It needs others while units move.
pub(super) const LOAD_MAX: usize = MACHINE_UNITS_MAX / 2;
/// Most units of all open chains. The rest of the limit is kept for units that move.
const UNITS_MAX: usize = SERVERS_MAX * 3 / 4;

/// A machine, as far as the choice depends on it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Site {
    /// The number of its region.
    pub(super) region: usize,
    /// The number of its zone, among those of all regions.
    pub(super) zone: usize,
    pub(super) standing: Standing,
}

/// The servers that a machine may have.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Standing {
    /// It may get more, or fewer.
    Open,
    /// It keeps those that it has, and gets no more.
    Fixed,
    /// It gives all away.
    Leaving,
}

/// Chains as lists of machines, with the number of units on each machine.
pub(super) struct Assignment<'a> {
    sites: &'a [Site],
    pub(super) chains: Vec<Vec<usize>>,
    loads: Vec<usize>,
    /// The load and the number of each open machine, by zone. The best machine for a chain is the
    /// least loaded of some zone, so no choice has to look at them all.
    open: BTreeMap<usize, BTreeSet<(usize, usize)>>,
}

impl<'a> Assignment<'a> {
    /// Takes `chains` as they are, without the machines that leave.
    pub(super) fn new(sites: &'a [Site], chains: impl Iterator<Item = Vec<usize>>) -> Self {
        let mut loads = vec![0; sites.len()];
        let chains = chains.map(|members| {
            let mut chain = vec![];
            for site in members {
                if sites[site].standing != Standing::Leaving && !chain.contains(&site) {
                    loads[site] += 1;
                    chain.push(site);
                }
            }
            chain
        });
        let chains = chains.collect();

        let mut open: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (number, site) in sites.iter().enumerate() {
            if site.standing == Standing::Open {
                let zone = open.entry(site.zone).or_default();
                zone.insert((loads[number], number));
            }
        }
        Self {
            sites,
            chains,
            loads,
            open,
        }
    }

    /// Lets `site` stay in a chain that has fewer than `replicas` machines, unless it leaves.
    pub(super) fn keep_if_short(&mut self, chain: usize, site: usize, replicas: usize) {
        let members = &self.chains[chain];
        let may_stay = self.sites[site].standing != Standing::Leaving;
        if may_stay && members.len() < replicas && !members.contains(&site) {
            self.add(chain, site);
        }
    }

    /// Gives each chain `replicas` machines, as far as there are any.
    pub(super) fn resize(&mut self, replicas: usize) {
        for number in 0..self.chains.len() {
            while self.chains[number].len() > replicas
                && let Some(worst) = self.worst_of(&self.chains[number])
            {
                self.remove(number, worst);
            }
        }

        for number in 0..self.chains.len() {
            while self.chains[number].len() < replicas
                && let Some(best) = self.best_for(&self.chains[number], None)
            {
                self.add(number, best);
            }
        }
    }

    /// Adds chains until each machine can have `replicas` units, if that spreads the load.
    pub(super) fn add_chains(&mut self, replicas: usize) {
        let is_open = |site: &&Site| site.standing == Standing::Open;
        let open = self.sites.iter().filter(is_open).count();
        let wanted = open.min(UNITS_MAX / replicas);
        if open > replicas && self.chains.len() < wanted {
            self.chains.resize(wanted, vec![]);
            self.resize(replicas);
            self.chains.retain(|chain| !chain.is_empty());
        }
    }

    /// Moves units for as long as that covers more places, or evens out the load.
    pub(super) fn balance(&mut self) {
        let mut has_moved = true;
        while has_moved {
            has_moved = false;
            // The newest chains have the fewest records to copy.
            for number in (0..self.chains.len()).rev() {
                if let Some((from, to)) = self.find_move(&self.chains[number]) {
                    self.remove(number, from);
                    self.add(number, to);
                    has_moved = true;
                }
            }
        }
    }

    /// A machine of `chain`, and a better one. Each such move lowers the crowding of the chain, or
    /// keeps it and lowers the sum of the squared loads, so [`Assignment::balance`] ends.
    fn find_move(&self, chain: &[usize]) -> Option<(usize, usize)> {
        let moves = chain.iter().filter_map(|&from| {
            let to = self.best_for(chain, Some(from))?;
            let now = (self.crowding(chain, from, from), self.loads[from]);
            let then = (self.crowding(chain, from, to), self.loads[to] + 1);
            let is_open = self.sites[from].standing == Standing::Open;
            (is_open && then < now).then_some((now, from, to))
        });
        moves.max().map(|(_, from, to)| (from, to))
    }

    /// The machine that suits `chain` best, in place of `replaced` if that is given.
    fn best_for(&self, chain: &[usize], replaced: Option<usize>) -> Option<usize> {
        let candidates = self.open.values().filter_map(|zone| {
            let &(load, site) = zone.iter().find(|(_, site)| !chain.contains(site))?;
            let crowding = self.crowding(chain, replaced.unwrap_or(site), site);
            (load < LOAD_MAX).then_some((crowding, load, site))
        });
        candidates.min().map(|(_, _, site)| site)
    }

    /// The machine that `chain` needs least. Among equals it is the last one, which has copied
    /// least.
    fn worst_of(&self, chain: &[usize]) -> Option<usize> {
        let is_open = |site: &usize| self.sites[*site].standing == Standing::Open;
        let open = chain.iter().copied().filter(is_open);
        open.max_by_key(|&site| (self.crowding(chain, site, site), self.loads[site]))
    }

    /// The number of machines of `chain`, `except` one, in the region of `site`, and in its zone.
    fn crowding(&self, chain: &[usize], except: usize, site: usize) -> (usize, usize) {
        let own = self.sites[site];
        let mut crowding = (0, 0);
        for &other in chain.iter().filter(|other| **other != except) {
            crowding.0 += usize::from(self.sites[other].region == own.region);
            crowding.1 += usize::from(self.sites[other].zone == own.zone);
        }
        crowding
    }

    fn add(&mut self, chain: usize, site: usize) {
        self.chains[chain].push(site);
        self.set_load(site, self.loads[site] + 1);
    }

    fn remove(&mut self, chain: usize, site: usize) {
        self.chains[chain].retain(|other| *other != site);
        self.set_load(site, self.loads[site] - 1);
    }

    fn set_load(&mut self, site: usize, load: usize) {
        if let Some(zone) = self.open.get_mut(&self.sites[site].zone)
            && zone.remove(&(self.loads[site], site))
        {
            zone.insert((load, site));
        }
        self.loads[site] = load;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sites(count: usize, zones: usize) -> Vec<Site> {
        let site = |number| Site {
            region: 0,
            zone: number % zones,
            standing: Standing::Open,
        };
        (0..count).map(site).collect()
    }

    fn assign<'a>(sites: &'a [Site], chains: &[Vec<usize>]) -> Assignment<'a> {
        let mut assignment = Assignment::new(sites, chains.iter().cloned());
        assignment.resize(3);
        assignment.add_chains(3);
        assignment.balance();
        assignment
    }

    /// The units of `before` that are not in `after`.
    fn count_moved(before: &[Vec<usize>], after: &[Vec<usize>]) -> usize {
        let both = before.iter().zip(after);
        both.map(|(old, new)| old.iter().filter(|it| !new.contains(it)).count())
            .sum()
    }

    /// PLACE-1 to PLACE-3. Returns the lowest and the highest load.
    fn check(sites: &[Site], zones: usize, chains: &[Vec<usize>]) -> (usize, usize) {
        for chain in chains {
            let machines: BTreeSet<_> = chain.iter().collect();
            let covered: BTreeSet<_> = chain.iter().map(|it| sites[*it].zone).collect();
            assert_eq!((machines.len(), covered.len()), (3, zones.min(3)));
        }
        let again = assign(sites, chains);
        assert_eq!(again.chains, chains);
        let loads = again.loads.iter().zip(sites);
        let open = loads.filter(|(_, site)| site.standing == Standing::Open);
        let open: BTreeSet<usize> = open.map(|(load, _)| *load).collect();
        (*open.first().unwrap(), *open.last().unwrap())
    }

    #[test]
    fn each_further_machine_takes_an_equal_share_and_moves_at_most_two_units() {
        let mut chains = vec![vec![0, 1, 2]];
        for count in 4..=40 {
            let sites = sites(count, 1);

            let next = assign(&sites, &chains).chains;

            assert_eq!((next.len(), check(&sites, 1, &next)), (count, (3, 3)));
            assert!(count_moved(&chains, &next) <= 2, "{count} machines");
            chains = next;
        }
    }

    /// Zones of equal size, up to a thousand machines and back.
    #[test]
    fn a_large_cluster_stays_even_and_moves_only_what_it_must() {
        for zones in [1, 2, 3, 5] {
            let mut sites = vec![];
            let mut chains = vec![vec![0, 1, 2]];
            for count in [30, 120, 990, 1_020] {
                let added = count - sites.len();
                sites = self::sites(count, zones);

                let next = assign(&sites, &chains).chains;

                let (least, most) = check(&sites, zones, &next);
                assert!(
                    least >= 2 && most <= 4,
                    "{count} in {zones}: {least}, {most}"
                );
                assert!(count_moved(&chains, &next) <= 3 * added);
                chains = next;
            }
            for count in [990, 120] {
                let gone = &mut sites[count..];
                gone.iter_mut()
                    .for_each(|it| it.standing = Standing::Leaving);
                let lost = chains.iter().flatten().filter(|it| **it >= count).count();

                let next = assign(&sites, &chains).chains;

                let (least, most) = check(&sites, zones, &next);
                assert!(most - least <= 2, "{count} in {zones}: {least}, {most}");
                assert!(count_moved(&chains, &next) <= lost + lost / 10);
                chains = next;
            }
        }
    }

    /// PLACE-2: the machines of the small zones hold everything.
    #[test]
    fn zones_come_before_an_even_load() {
        let mut sites = sites(6, 1);
        sites[4].zone = 1;
        sites[5].zone = 2;

        let chains = assign(&sites, &[vec![0, 1, 2]]).chains;

        assert_eq!(check(&sites, 3, &chains), (1, 6));
    }

    #[test]
    fn a_machine_that_is_away_neither_loses_units_nor_gets_any() {
        let mut sites = sites(6, 1);
        sites[0].standing = Standing::Fixed;

        let next = assign(&sites, &[vec![0, 1, 2]]);

        assert!(next.chains[0].contains(&0));
        assert_eq!(next.loads[0], 1);
    }
}
