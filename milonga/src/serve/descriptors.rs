//! The open files of a process, and their division among its ports and its storage.
//!
//! - NODE-1 Connections at the ports of front ends take no descriptor that the log units need, and
//!   none of another port.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors that no client gets. Without one, certificates could not be reloaded (TLS-5).
const RESERVED: usize = 64;

/// The descriptors that the clients of one port may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PortShare(pub(super) usize);

impl PortShare {
    /// The share of the only port of a process without servers.
    pub(crate) fn alone() -> Self {
        Self(available())
    }

    /// The share of each of `ports` in a process with servers. Those keep half of the descriptors,
    /// since a log unit has all its files open.
    pub(crate) fn beside_servers(ports: usize) -> Self {
        Self(available() / 2 / ports.max(1))
    }
}

/// Raises the limit of open files to its maximum. The low default exists for programs that use
/// `select`.
pub(crate) fn raise_descriptors() {
    let limit = getrlimit(Resource::Nofile);
    let most = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, most) {
        tracing::debug!(%error, "the limit of open files stays as it is");
    }
}

fn available() -> usize {
    raise_descriptors();
    let limit = getrlimit(Resource::Nofile)
        .current
        .unwrap_or(u32::MAX.into()) as usize;
    limit.saturating_sub(RESERVED).max(limit / 4)
}
