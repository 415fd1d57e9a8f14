//! Finds the servers that a change request names, and checks that they fit their new roles.

use std::collections::BTreeSet;

use milonga_host::join_all;
use milonga_wire::{
    Address, Identity, Layout, Refusal, ServerDescription, ServerEntry, ServerKind, ServerName,
    ServerState,
};

use crate::cluster::layouts::HistoryCheck;
use crate::control::health::describe::{described_server, is_empty};
use crate::control::request::kinds::ChangeRequestError::{
    self, Invalid, NotFound, Precondition, UnknownServer,
};
use crate::log::Log;

/// Looks up servers in a layout, and new ones by their addresses.
pub(crate) struct ServerLookup<'a> {
    pub(crate) log: &'a Log,
    pub(crate) layout: &'a Layout,
}

impl<'a> ServerLookup<'a> {
    /// Checks that all of `chains` exist.
    pub(crate) fn check_chains(
        &self,
        chains: &[usize],
    ) -> Result<BTreeSet<usize>, ChangeRequestError> {
        let all = 0..self.layout.open_segment().chains.len();
        match chains.iter().find(|chain| !all.contains(chain)) {
            None => Ok(chains.iter().copied().collect()),
            Some(unknown) => Err(NotFound {
                what: "chain",
                wanted: unknown.to_string(),
                there: all.map(|number| number.to_string()).collect(),
            }),
        }
    }

    /// The standby sequencer with this name or address.
    pub(crate) fn standby(&self, named: &str) -> Result<&'a ServerEntry, ChangeRequestError> {
        let standbys = &self.layout.standbys;
        find_server(standbys, named).ok_or_else(|| NotFound {
            what: "standby",
            wanted: named.to_owned(),
            there: names(standbys),
        })
    }

    /// Finds the units of a new chain, which may reuse names of `in_place`.
    pub(crate) async fn find_chain(
        &self,
        units: &[String],
        in_place: &[ServerName],
    ) -> Result<Vec<ServerEntry>, ChangeRequestError> {
        let mut joining: Vec<ServerEntry> = vec![];
        for unit in units {
            let server = self.find_joining(unit, in_place).await?;
            if joining
                .iter()
                .any(|other| other.identity == server.identity)
            {
                return Err(Invalid(format!(
                    "{unit} is named twice; expected each unit of a chain once"
                )));
            }
            joining.push(server);
        }

        if joining.is_empty() {
            let why = "a chain needs at least one unit; try `add chain U1,U2`";
            return Err(Invalid(why.to_owned()));
        }
        Ok(joining)
    }

    /// The log unit or spare with this name or address.
    pub(crate) fn unit(&self, named: &str) -> Result<&'a ServerEntry, ChangeRequestError> {
        let units = &self.layout.units;
        let spares = &self.layout.spares;
        let found = find_server(units, named).or_else(|| find_server(spares, named));
        found.ok_or_else(|| {
            let mut there = [names(units), names(spares)].concat();
            there.sort_unstable();
            NotFound {
                what: "log unit",
                wanted: named.to_owned(),
                there,
            }
        })
    }

    /// Like [`ServerLookup::unit`], or a removed unit that would return otherwise.
    pub(crate) fn leaving_unit(&self, named: &str) -> Result<&'a ServerEntry, ChangeRequestError> {
        let removed = || find_server(&self.layout.removed, named);
        self.unit(named).or_else(|error| removed().ok_or(error))
    }

    /// The chain of the open segment that lists `unit`.
    pub(crate) fn chain_of(&self, unit: &ServerEntry) -> Option<(usize, &'a [Identity])> {
        let mut chains = self
            .layout
            .open_segment()
            .chains
            .iter()
            .enumerate()
            .map(|(number, chain)| (number, chain.units.as_slice()));
        chains.find(|(_, units)| units.contains(&unit.identity))
    }

    /// Finds a unit that may join the open segment: a spare, or a new one (P8).
    pub(crate) async fn find_joining(
        &self,
        named: &str,
        in_place: &[ServerName],
    ) -> Result<ServerEntry, ChangeRequestError> {
        match self.unit(named) {
            Ok(known) if self.chain_of(known).is_some() => {
                if in_place.contains(&known.name) {
                    // Either a new directory under the old name and address, or the old directory
                    // after all.
                    let there = self.log.calls.describe_listed(known, ServerKind::LogUnit);
                    if there.await.is_some() {
                        return Err(replaced_by_itself(named));
                    }
                    let address = known.address.as_str();
                    return self.find_new(address, ServerKind::LogUnit, in_place).await;
                }
                Err(self.in_use(known))
            }
            Ok(known) if find_server(&self.layout.spares, known.name.as_str()).is_some() => {
                self.check_answers(known, ServerKind::LogUnit).await?;
                Ok(known.clone())
            }
            Ok(known) => Err(self.in_use(known)),
            Err(not_found) => {
                if named.parse::<Address>().is_err() {
                    return Err(not_found);
                }
                self.find_new(named, ServerKind::LogUnit, in_place).await
            }
        }
    }

    pub(crate) fn in_use(&self, unit: &ServerEntry) -> ChangeRequestError {
        let name = &unit.name;
        Precondition(match self.chain_of(unit) {
            Some((number, _)) => format!(
                "{name} serves in chain {number} already; expected a spare, or the address of a new unit"
            ),
            None if find_server(&self.layout.spares, name.as_str()).is_some() => {
                format!("{name} is a spare already; expected the address of a new unit")
            }
            None => format!(
                "{name} is kept for closed positions; expected the address of a new unit; try `milonga cluster heal` and `remove unit {name}` first"
            ),
        })
    }

    /// Checks that an open chain has something to give up. After a removal its number is another
    /// chain's.
    pub(crate) async fn check_impaired(&self, number: usize) -> Result<(), ChangeRequestError> {
        let chain = &self.layout.open_segment().chains[number];
        let are_sound = self.layout.units_of(chain).map(|unit| async move {
            let found = self
                .log
                .calls
                .describe_listed(unit, ServerKind::LogUnit)
                .await;
            found.is_some_and(|it| {
                it.incarnation == unit.incarnation
                    && it.state == ServerState::Serving
                    && it.damaged == 0
            })
        });
        if join_all(are_sound).await.contains(&false) {
            return Ok(());
        }
        Err(Precondition(format!(
            "all units of chain {number} serve; chains are renumbered after a removal, see `milonga cluster status`; to remove this one, omit --force-lose-data"
        )))
    }

    /// Checks that a listed server runs, on the directory that the layout lists.
    pub(crate) async fn check_answers(
        &self,
        server: &ServerEntry,
        kind: ServerKind,
    ) -> Result<(), ChangeRequestError> {
        let stranger = |why| UnknownServer {
            address: format!("{} ({})", server.name, server.address),
            kind: kind_name(kind),
            why,
        };
        let description = self
            .log
            .calls
            .describe(server, kind)
            .await
            .map_err(stranger)?;
        if description.identity != server.identity {
            return Err(Precondition(format!(
                "{} runs on another directory than the layout lists; expected the one of {}; restore it, or add the server by address under a new name",
                server.name, server.identity
            )));
        }
        Ok(())
    }

    /// Finds the server at `address`, which must be of the wanted kind, in no layout, and empty. It
    /// may reuse a name of `in_place`.
    pub(crate) async fn find_new(
        &self,
        address: &str,
        kind: ServerKind,
        in_place: &[ServerName],
    ) -> Result<ServerEntry, ChangeRequestError> {
        let parsed: Address = address.parse().map_err(|why: milonga_wire::InvalidName| {
            Invalid(format!("{why}; new servers are named by their address"))
        })?;
        let description = self
            .log
            .calls
            .describe_at(&parsed, kind.into())
            .await
            .map_err(|why| match why.refusal() {
                Some(Refusal::WrongCluster { here, .. }) => Precondition(format!(
                    "{address} belongs to another cluster, {here}; expected a {} of this one",
                    kind_name(kind)
                )),
                Some(_) | None => UnknownServer {
                    address: address.to_owned(),
                    kind: kind_name(kind),
                    why,
                },
            })?;

        check_kind(address, &description, kind)?;
        if let Some(known) = self
            .layout
            .all_servers()
            .find(|known| known.identity == description.identity)
        {
            return Err(Precondition(format!(
                "{address} is {}, which the layout lists already; expected a new server; if it was moved there, try `milonga cluster relocate {address}`",
                known.name
            )));
        }
        let same_name = self
            .layout
            .all_servers()
            .find(|known| known.name == description.name);
        if let Some(known) = same_name.filter(|known| !in_place.contains(&known.name)) {
            return Err(Precondition(format!(
                "the layout lists another server as {}, at {}; expected a unique name; \
                 give the new one another name; if it is a log unit whose directory was lost, try `milonga cluster replace {} {address}`",
                known.name, known.address, known.name
            )));
        }

        // It may belong to another cluster with the same certificates, or to the past of this one.
        let serves = [ServerState::Serving, ServerState::Full].contains(&description.state);
        let is_empty = is_empty(&description);
        if serves && (kind == ServerKind::Sequencer || kind == ServerKind::LogUnit && is_empty) {
            return Err(Precondition(format!(
                "{} ({address}) serves in term {} of a layout that is not the newest one here; expected a server of no cluster; \
                 stop the other cluster, or give it a new directory",
                description.name, description.term
            )));
        }

        let server = described_server(&description, &parsed);
        if kind == ServerKind::Layout
            && description.state != ServerState::Blank
            && !self.has_our_history(&server).await
        {
            return Err(Precondition(format!(
                "{} ({address}) decides the layouts of another cluster; expected a new layout server, or one of this cluster; \
                 give it an empty directory",
                description.name
            )));
        }

        if kind == ServerKind::LogUnit && !description.blank && !is_empty {
            return Err(Precondition(format!(
                "{} ({address}) is not blank: it holds positions below {}; expected an empty one; \
                 try `milonga cluster reset-unit {address}` if it was removed from this cluster, or give it a new directory",
                description.name,
                description.end.max(description.trimmed)
            )));
        }
        Ok(server)
    }

    /// True if a layout server has only layouts of this cluster's history, or none.
    async fn has_our_history(&self, server: &ServerEntry) -> bool {
        let compared = self
            .log
            .shared
            .layouts
            .compare(self.layout, &server.address);
        matches!(compared.await, HistoryCheck::Same)
    }
}

pub(crate) fn replaced_by_itself(unit: &str) -> ChangeRequestError {
    Invalid(format!(
        "{unit} cannot be replaced by itself; expected another unit; \
         if it has a new, empty directory, name it by its address"
    ))
}

pub(crate) fn check_kind(
    named: &str,
    description: &ServerDescription,
    kind: ServerKind,
) -> Result<(), ChangeRequestError> {
    if description.kind == kind {
        return Ok(());
    }
    Err(Precondition(format!(
        "{named} is a {}, {}; expected a {}",
        kind_name(description.kind),
        description.name,
        kind_name(kind)
    )))
}

pub(crate) fn is_named(server: &ServerEntry, named: &str) -> bool {
    server.name.as_str() == named || server.address.as_str() == named
}

pub(crate) fn find_server<'a>(servers: &'a [ServerEntry], named: &str) -> Option<&'a ServerEntry> {
    servers.iter().find(|server| is_named(server, named))
}

pub(crate) fn names(servers: &[ServerEntry]) -> Vec<String> {
    servers.iter().map(|one| one.name.to_string()).collect()
}

fn kind_name(kind: ServerKind) -> &'static str {
    match kind {
        ServerKind::Layout => "layout server",
        ServerKind::Sequencer => "sequencer",
        ServerKind::LogUnit => "log unit",
    }
}
