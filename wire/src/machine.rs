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

use crate::{Address, Identity, MachineServer, ServerKind, ServerName};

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

impl fmt::Display for MachineState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl MachineServer {
    /// Its kind.
    pub fn kind(self) -> ServerKind {
        match self {
            Self::Layout => ServerKind::Layout,
            Self::Sequencer => ServerKind::Sequencer,
            Self::Unit(_) => ServerKind::LogUnit,
        }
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

    /// Sets the state of the machine `name`, if it is listed.
    pub fn set_state(&mut self, name: &ServerName, state: MachineState) {
        let entries = self.entries.iter_mut();
        for machine in entries.filter(|machine| machine.name == *name) {
            machine.state = state;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::MACHINE_NAME_BYTES_MAX;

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
        let longest: ServerName = "m".repeat(MACHINE_NAME_BYTES_MAX).parse().unwrap();
        let longer: ServerName = "m".repeat(MACHINE_NAME_BYTES_MAX + 1).parse().unwrap();

        assert_eq!(longest.check_machine(), Ok(()));
        assert!(longer.check_machine().is_err());
        assert!(
            MachineServer::Unit(u16::MAX)
                .name_on(&longest)
                .is_on(&longest)
        );
    }
}
