//! Machines: processes of `milonga start`, each with all kinds of servers behind one address.
//!
//! Pure data and look-ups. The servers of a machine are named after it, and reached by a path:
//!
//! ```text
//! node-2@eu.a             10.0.0.2:7000              the machine itself
//! node-2.layout@eu.a      10.0.0.2:7000/layout
//! node-2.sequencer@eu.a   10.0.0.2:7000/sequencer
//! node-2.unit-1@eu.a      10.0.0.2:7000/unit-1       one unit for each chain that it serves
//! ```

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Address, Identity, InvalidName, Layout, ServerEntry, ServerKind, ServerName};

/// Longest name of a machine, with its place. The names of its servers are longer.
const NAME_BYTES_MAX: usize = 52;

/// The machines of a cluster, as its layout lists them. Empty if operators place all servers.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct MachineTable {
    /// The machines in the order in which they joined, and the latest removed ones.
    pub entries: Vec<MachineEntry>,
    /// Log units that leave the layout once their chains have enough other copies.
    pub draining: Vec<Identity>,
    /// The latest join tokens that were used.
    pub used_tokens: Vec<UsedToken>,
    /// True once an operator has set `replicas`. Until then it rises with the number of machines.
    pub has_fixed_replicas: bool,
}

/// A machine, as listed in a layout.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct MachineEntry {
    /// Name that its certificate must carry.
    pub name: ServerName,
    /// Address it listens at.
    pub address: Address,
    /// Its part in the cluster.
    pub state: MachineState,
}

/// The part that a machine is meant to have, whether or not it runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MachineState {
    /// It was admitted, and no caretaker has reached it yet.
    Joining,
    /// It gets its share of the servers.
    Active,
    /// Its servers move to other machines. It stays a member.
    Draining,
    /// Its servers move to other machines, and then it is removed.
    Removing,
    /// It is no member any more, and its directory must not serve again.
    Removed,
}

/// A join token that has admitted a machine.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct UsedToken {
    /// The name in the token's certificate.
    pub token: ServerName,
    /// SHA-256 of the secret of the machine that used it. Only that machine may repeat its request.
    pub claim: [u8; 32],
    /// The machine that it admitted.
    pub machine: ServerName,
    /// Time of its use, in milliseconds since 1970.
    pub at_ms: u64,
}

/// One of the servers of a machine. It is displayed as its path.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum MachineServer {
    /// Its layout server.
    Layout,
    /// Its sequencer.
    Sequencer,
    /// Its log unit with this number, from 1.
    Unit(u16),
}

impl MachineServer {
    /// The server that `path` names.
    pub fn of_path(path: &str) -> Option<Self> {
        let server = match path {
            "layout" => Self::Layout,
            "sequencer" => Self::Sequencer,
            _ => Self::Unit(path.strip_prefix("unit-")?.parse().ok()?),
        };
        (server.to_string() == path).then_some(server)
    }

    /// Its kind.
    pub fn kind(self) -> ServerKind {
        match self {
            Self::Layout => ServerKind::Layout,
            Self::Sequencer => ServerKind::Sequencer,
            Self::Unit(_) => ServerKind::LogUnit,
        }
    }

    /// Its name on `machine`.
    ///
    /// # Panics
    /// If `machine` was never checked with [`ServerName::check_machine`].
    pub fn name_on(self, machine: &ServerName) -> ServerName {
        let name = match machine.as_str().split_once('@') {
            Some((name, place)) => format!("{name}.{self}@{place}"),
            None => format!("{machine}.{self}"),
        };
        name.parse().expect("a machine's name leaves room")
    }

    /// Its address on the machine that listens at `machine`.
    pub fn address_on(self, machine: &Address) -> Address {
        let address = format!("{}/{self}", machine.socket());
        address.parse().expect("it is a path")
    }
}

impl fmt::Display for MachineServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Layout => f.write_str("layout"),
            Self::Sequencer => f.write_str("sequencer"),
            Self::Unit(number) => write!(f, "unit-{number}"),
        }
    }
}

impl fmt::Display for MachineState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl ServerName {
    /// The name without its place.
    pub fn bare(&self) -> &str {
        let text = self.as_str();
        text.split_once('@').map_or(text, |(name, _)| name)
    }

    /// The machine and its server that this name stands for, as in `node-2.unit-1@eu.a`.
    pub fn on_machine(&self) -> Option<(ServerName, MachineServer)> {
        let bare = self.bare();
        let (machine, path) = bare.split_once('.')?;
        let server = MachineServer::of_path(path)?;
        let place = &self.as_str()[bare.len()..];
        Some((format!("{machine}{place}").parse().ok()?, server))
    }

    /// True if this is the name of one of the servers of `machine`.
    pub fn is_on(&self, machine: &ServerName) -> bool {
        self.on_machine().is_some_and(|(name, _)| name == *machine)
    }

    /// Checks that a machine can have this name.
    ///
    /// # Errors
    /// [`InvalidName`] if it has a dot before its place, or is too long.
    pub fn check_machine(&self) -> Result<(), InvalidName> {
        if self.as_str().len() <= NAME_BYTES_MAX && !self.bare().contains('.') {
            return Ok(());
        }
        let expected = "a-z, 0-9 and `-`, and at most 52 letters together with the zone";
        Err(InvalidName::new(self.as_str(), "machine name", expected))
    }
}

impl ServerEntry {
    /// True if both are servers of one machine, and so fail together.
    pub fn shares_machine(&self, other: &Self) -> bool {
        let machine = self.name.on_machine();
        machine.is_some_and(|(machine, _)| other.name.is_on(&machine))
    }
}

impl MachineTable {
    /// The machines that were not removed.
    pub fn members(&self) -> impl Iterator<Item = &MachineEntry> + Clone {
        let entries = self.entries.iter();
        entries.filter(|machine| machine.state != MachineState::Removed)
    }

    /// The machine with this name, also if it was removed.
    pub fn get(&self, name: &ServerName) -> Option<&MachineEntry> {
        self.entries.iter().find(|machine| machine.name == *name)
    }

    /// The machine that `server` runs on, unless it is a process of its own.
    pub fn host_of(&self, server: &ServerEntry) -> Option<&MachineEntry> {
        self.get(&server.name.on_machine()?.0)
    }

    /// Sets the state of the machine `name`, if it is listed.
    pub fn set_state(&mut self, name: &ServerName, state: MachineState) {
        let entries = self.entries.iter_mut();
        for machine in entries.filter(|machine| machine.name == *name) {
            machine.state = state;
        }
    }
}

impl Layout {
    /// True if the cluster consists of machines, and so places its servers by itself.
    pub fn has_machines(&self) -> bool {
        !self.machines.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_server_leads_back_to_its_machine() {
        for machine in ["node-2", "db@eu-west.a"] {
            let machine: ServerName = machine.parse().unwrap();
            for server in [MachineServer::Sequencer, MachineServer::Unit(65_535)] {
                let name = server.name_on(&machine);

                assert_eq!(name.on_machine(), Some((machine.clone(), server)));
                assert_eq!(name.place(), machine.place());
            }
        }
    }

    /// A machine's certificate proves these names, so each must have one spelling.
    #[test]
    fn other_names_belong_to_no_machine() {
        for name in ["unit-1", "unit-1@eu.layout", "a.unit-01", "a.b.layout"] {
            assert_eq!(name.parse::<ServerName>().unwrap().on_machine(), None);
        }
    }

    #[test]
    fn the_longest_name_of_a_machine_leaves_room_for_its_servers() {
        let longest: ServerName = "m".repeat(NAME_BYTES_MAX).parse().unwrap();
        let longer: ServerName = "m".repeat(NAME_BYTES_MAX + 1).parse().unwrap();

        assert_eq!(longest.check_machine(), Ok(()));
        assert!(longer.check_machine().is_err());
        assert!(
            MachineServer::Unit(u16::MAX)
                .name_on(&longest)
                .is_on(&longest)
        );
    }
}
