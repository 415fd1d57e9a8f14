//! Host interfaces for servers and clients, with real implementations: calls over QUIC, TLS, disk,
//! clock, randomness, settings, shutdown.
//!
//! All crates above are written against [`Network`], [`Service`], [`Disk`], [`Clock`] and
//! [`Random`], so the same code runs on a simulated machine from a seed. This crate knows nothing
//! of the protocol except frames, certificates and the rights of callers.

pub mod cache;
pub mod cache_disk;
pub mod certificates;
pub mod clock;
pub mod disk;
mod encrypted_file;
pub mod fs;
mod guard;
pub mod handshakes;
pub mod net;
pub mod observed_leases;
pub mod polling;
pub mod quic;
pub mod random;
pub mod rate_limit;
pub mod restart;
pub mod runtime;
pub mod sched;
mod server_metrics;
pub mod settings;
pub mod shutdown;
pub mod sync;
pub mod tasks;
pub mod testing;
pub mod tls;
pub mod trust;

pub use cache_disk::{CacheDisk, MemoryPool, PoolShare};
pub use clock::{Clock, Moment};
pub use disk::{Disk, File};
pub use fs::FsDisk;
pub use guard::{GuardedServer, StreamGuard};
pub use net::{BoxFuture, CallError, Network, Peer, Responder, Service, join_all};
pub use polling::{PollInterval, pause_while_quiet};
pub use quic::{BindError, DatagramSocket, ServerHandle, Transport, TransportOptions};
pub use random::Random;
pub use runtime::{DiskThread, DiskThreads, InlineJobs, Runtime};
pub use sched::ask_for_short_slice;
pub use server_metrics::ServerMetrics;
pub use settings::{InRange, InvalidSettings, SettingPath, SettingsReader};
pub use shutdown::Shutdown;
pub use tasks::{TaskPanic, Tasks, WeakTasks, run_blocking, run_unpaused, start_blocking};
pub use testing::memory_disk::{self, MemoryDisk};
pub use tls::{CredentialFiles, Credentials};
pub use trust::{Distrust, SharedTrust};

use std::sync::Arc;

/// Environment of one node, real or simulated.
#[derive(Clone)]
pub struct Host {
    /// Calls to other nodes, made with this node's certificate.
    pub net: Arc<dyn Network>,
    /// Time.
    pub clock: Clock,
    /// Randomness.
    pub random: Random,
    /// Background tasks, which end with the node.
    pub tasks: Tasks,
    /// The place for large objects. Without one, they stay in memory.
    pub cache: Option<CacheDisk>,
}
