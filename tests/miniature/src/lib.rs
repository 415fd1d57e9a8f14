//! A cluster in memory, for tests: the real layout servers, sequencers and log units, on disks in
//! memory, behind a network that a test controls. It needs a runtime with paused time.
//!
//! The simulator draws its faults from a seed. Here a test names each one:
//!
//! - `network.rs` delivers requests. A [`Rule`] may lose, hold or refuse any of them, and
//!   [`Cluster::seen`] counts those that arrived.
//! - `servers.rs` starts, restarts and wipes servers; `genesis.rs` makes a cluster of them.
//! - `units.rs` shows and changes the content of log units, with the help of `directory.rs`.

#![allow(clippy::unwrap_used, reason = "only tests use it")]

mod directory;
mod gate;
mod genesis;
mod network;
mod sample_layout;
mod servers;
mod units;

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_host::sync::{Mutex, MutexGuard};
use milonga_host::{Clock, Tasks};
use milonga_wire::{ClusterId, HealthReport, Layout};

pub use self::directory::Slot;
pub use self::gate::Gate;
use self::network::Links;
pub use self::network::{Fault, Rule, Seen, is_write, once};
use self::servers::Server;
pub use crate::sample_layout::sample_layout;

/// The cluster. Clones share it; it ends with the last of them and of its clients.
#[derive(Clone)]
pub struct Cluster(Arc<SharedCluster>);

struct SharedCluster {
    id: ClusterId,
    /// The clock of all clients.
    clock: Clock,
    /// Requests on their way.
    deliveries: Tasks,
    links: Mutex<Links>,
    state: Mutex<ClusterState>,
}

#[derive(Default)]
struct ClusterState {
    servers: BTreeMap<String, Arc<Server>>,
    /// The first layout, once its servers run.
    genesis: Option<Layout>,
    /// Number of the layout servers that the other servers are configured with.
    layout_servers: u8,
    /// Reports taken from the layout servers.
    reports: Vec<HealthReport>,
    /// Results of [`Cluster::number`] so far.
    numbers: u64,
}

impl Cluster {
    fn state(&self) -> MutexGuard<'_, ClusterState> {
        self.0.state.lock()
    }

    /// A new number for a client or a process, above those of the first servers. It seeds their
    /// random numbers.
    fn number(&self) -> u64 {
        let mut state = self.state();
        state.numbers += 1;
        100 + state.numbers
    }
}
