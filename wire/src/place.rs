//! Places of servers, and the rule that spreads the units of a chain over them.
//!
//! Pure. The end of a server's name says where it runs: `unit-1@eu-west.a` is in zone `a` of the
//! region `eu-west`. Certificates carry the names, so no server can claim another place (TLS-2).

use std::collections::{BTreeMap, BTreeSet};

use crate::{Chain, Layout, ServerEntry, ServerName, Spread};

/// Region of a server, and its zone there if the name has one.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Place<'a> {
    /// The region, such as `eu-west`.
    pub region: &'a str,
    /// The zone: servers of other zones of the region do not fail together with it.
    pub zone: Option<&'a str>,
}

impl ServerName {
    /// The place that the name ends with, as in `unit-1@eu-west.a`.
    pub fn place(&self) -> Option<Place<'_>> {
        let (_, place) = self.as_str().split_once('@')?;
        let (region, zone) = match place.split_once('.') {
            Some((region, zone)) => (region, Some(zone)),
            None => (place, None),
        };
        Some(Place { region, zone })
    }
}

impl Spread {
    /// Number of different places that a chain needs, and so of units.
    pub fn places(self) -> u16 {
        u16::from(self.regions) * u16::from(self.zones)
    }

    /// Number of places that `servers` do not cover; 0 if they meet the rule. A server without a
    /// place covers none.
    pub fn uncovered<'a>(self, servers: impl IntoIterator<Item = &'a ServerName>) -> u16 {
        if self == Self::default() {
            return 0;
        }
        let mut regions: BTreeMap<&str, BTreeSet<Option<&str>>> = BTreeMap::new();
        for place in servers.into_iter().filter_map(ServerName::place) {
            regions.entry(place.region).or_default().insert(place.zone);
        }
        let zones = usize::from(self.zones);
        let mut covered: Vec<usize> = regions.values().map(|it| it.len().min(zones)).collect();
        covered.sort_unstable_by(|a, b| b.cmp(a));
        let covered: usize = covered.iter().take(self.regions.into()).sum();
        self.places() - covered as u16
    }

    /// The first of `candidates` that leaves the fewest places uncovered beside `held`, and shares
    /// no machine with them.
    pub fn choose<'a>(
        self,
        held: &[&ServerEntry],
        candidates: impl IntoIterator<Item = &'a ServerEntry>,
    ) -> Option<&'a ServerEntry> {
        let uncovered = |it: &&ServerEntry| {
            let all = held.iter().copied().chain([*it]);
            self.uncovered(all.map(|server| &server.name))
        };
        let is_apart = |it: &&ServerEntry| !held.iter().any(|other| it.shares_machine(other));
        candidates
            .into_iter()
            .filter(is_apart)
            .min_by_key(uncovered)
    }
}

impl Layout {
    /// Number of places that the units of `chain` do not cover.
    pub fn uncovered(&self, chain: &Chain) -> u16 {
        let units = self.units_of(chain).map(|unit| &unit.name);
        self.settings.spread.uncovered(units)
    }

    /// The chains of the open segment that break the rule for places, by number.
    pub fn badly_spread_chains(&self) -> Vec<usize> {
        let broken = self
            .open_segment()
            .chains
            .iter()
            .enumerate()
            .filter(|(_, chain)| self.uncovered(chain) > 0);
        broken.map(|(number, _)| number).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uncovered(rule: &str, servers: &[&str]) -> u16 {
        let names: Vec<ServerName> = servers.iter().map(|name| name.parse().unwrap()).collect();
        rule.parse::<Spread>().unwrap().uncovered(&names)
    }

    #[test]
    fn a_rule_counts_the_places_that_a_chain_lacks() {
        assert_eq!(uncovered("region=1", &["u-1", "u-2"]), 0);
        assert_eq!(uncovered("region=3", &["a@eu", "b@us", "c@asia.z"]), 0);
        assert_eq!(uncovered("region=3", &["a@eu.a", "b@eu.b", "c@us"]), 1);
        assert_eq!(uncovered("region=2", &["a", "b", "c@eu"]), 1);
        assert_eq!(uncovered("zone=3", &["a@eu.a", "b@eu.b", "c@us.c"]), 1);
        let two = ["a@eu.a", "b@eu.b", "c@us.a", "d@us.a", "e@asia.a"];
        assert_eq!(uncovered("region=2,zone=2", &two), 1);
    }

    #[test]
    fn a_rule_reads_what_it_prints_and_refuses_the_rest() {
        for rule in ["region=3", "region=2,zone=2", "region=1"] {
            assert_eq!(rule.parse::<Spread>().unwrap().to_string(), rule);
        }
        assert_eq!("zone=3".parse::<Spread>().unwrap().places(), 3);
        for bad in ["", "region", "region=0", "region=17", "rack=2", "region=2,"] {
            assert!(bad.parse::<Spread>().is_err(), "{bad}");
        }
    }
}
