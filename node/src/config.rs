//! The roles of a node, with their settings.

use std::sync::Arc;
use std::time::Duration;

use milonga_layout::LayoutConfig;
use milonga_logunit::UnitConfig;
use milonga_sequencer::SequencerConfig;
use milonga_wire::Address;

use crate::front_end::Frontend;
use crate::platform::MachineFiles;

/// The work of a node.
#[derive(Clone)]
pub enum Roles {
    /// A layout server, perhaps with a caretaker beside it.
    Layout(LayoutConfig, Option<CaretakerPlan>),
    /// A sequencer.
    Sequencer(SequencerConfig),
    /// A log unit.
    LogUnit(UnitConfig),
    /// All of those behind one address, and front ends.
    Machine(Box<MachineConfig>),
}

/// Settings of the caretaker beside a layout server.
#[derive(Clone, Debug)]
pub struct CaretakerPlan {
    /// Addresses at which it finds the layout.
    pub layout: Vec<Address>,
    /// See [`milonga_client::Options::return_after`].
    pub return_after: Duration,
}

/// Settings of a machine. It names its servers and leads them to the layout itself, so it replaces
/// the names and addresses in their settings.
#[derive(Clone)]
pub struct MachineConfig {
    /// The address at which others reach it.
    pub address: Address,
    /// Other machines, through which it finds its cluster.
    pub peers: Vec<Address>,
    /// Settings of its layout server.
    pub layout: LayoutConfig,
    /// Settings of its sequencer.
    pub sequencer: SequencerConfig,
    /// Settings of each of its log units.
    pub unit: UnitConfig,
    /// See [`CaretakerPlan::return_after`].
    pub return_after: Duration,
    /// Front ends, which start once the cluster lists the machine.
    pub front_ends: Vec<Arc<dyn Frontend>>,
    /// Its directory.
    pub files: Arc<dyn MachineFiles>,
}
