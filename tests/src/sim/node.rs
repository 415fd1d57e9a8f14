//! Simulated nodes and the machines that they run on.

use std::fmt;
use std::sync::Arc;

use milonga_host::{BoxFuture, Clock, Host, Random, ServerHandle, Service, Tasks, Transport};
use milonga_wire::{Address, Caller, ServerName};

use super::inbox::Inbox;
use super::processor::Processor;

/// A node of a [`crate::sim::World`].
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct NodeId(pub u16);

/// The machine of a server: starts the process from what is on disk, and applies a crash to the
/// disk.
pub trait Machine: Send + Sync + 'static {
    /// Starts the process; called again after every crash.
    ///
    /// # Errors
    /// The reason why it does not start. The scenario decides if that is a violation.
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>>;

    /// Applies a sudden crash to the disk (D1).
    fn crashed(&self, random: &Random);
}

/// The state of a node in the world.
pub(super) struct Node {
    pub(super) name: ServerName,
    pub(super) address: Option<Address>,
    pub(super) caller: Caller,
    pub(super) machine: Option<Arc<dyn Machine>>,
    pub(super) clock: Clock,
    /// Counts crashes. Messages sent to an earlier process do not reach a later one.
    pub(super) boot: u64,
    /// `None` while the process is down, and for clients, which do not serve.
    pub(super) service: Option<Arc<dyn Service>>,
    pub(super) tasks: Tasks,
    pub(super) up: bool,
    pub(super) starting: bool,
    /// The server does not start again until [`World::exhume`](super::World::exhume).
    pub(super) buried: bool,
    /// Requests that the node sends before it crashes.
    pub(super) requests_left: Option<u64>,
    /// End of the current freeze. Until then the node neither sends nor receives.
    pub(super) frozen_until_us: u64,
    /// `None` while messages cost it no time.
    pub(super) processor: Option<Processor>,
    /// End of the last freeze or partition.
    pub(super) away_until_us: Option<u64>,
    /// Number of its region, and the way of a message from there to the centre, in microseconds.
    pub(super) region: (usize, u64),
    /// Received datagrams and the transport, where packets are simulated.
    pub(super) inbox: Inbox,
    pub(super) transport: Option<ProcessTransport>,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, boot, up, .. } = self;
        write!(f, "{name} (start {boot}, up: {up})")
    }
}

/// The transport of one process, with the handle of what it serves.
pub(super) struct ProcessTransport {
    pub(super) transport: Transport,
    pub(super) serving: Option<ServerHandle>,
}
