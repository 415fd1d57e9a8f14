//! Clients of the miniature cluster.

use std::ops::Deref;
use std::sync::Arc;

use crate::control::caretaking;
use milonga_wire::{Address, DecidedLayout, Layout, Request, Role, UnitRequest};

use crate::cluster::options::Options;
use crate::control::ChangeError;
use crate::control::caretaking::LayoutEdit;
use crate::log::Log;

pub(crate) use miniature::{Fault, Gate, Slot, is_write, once};

/// A cluster in memory that makes clients.
#[derive(Clone)]
pub(crate) struct Cluster(miniature::Cluster);

impl Deref for Cluster {
    type Target = miniature::Cluster;

    fn deref(&self) -> &miniature::Cluster {
        &self.0
    }
}

impl Cluster {
    pub(crate) fn new(chains: u8, replicas: u8, width: u32) -> Self {
        Self::with_layout_servers(chains, replicas, width, 1)
    }

    /// One chain of these many units, which clients write to at once.
    pub(crate) fn parallel(replicas: u8) -> Self {
        Self(miniature::Cluster::with_writes(1, replicas, 1, 1, true))
    }

    /// A cluster of its own, beside the others, like [`Cluster::parallel`].
    pub(crate) fn another(replicas: u8) -> Self {
        Self(miniature::Cluster::another(replicas))
    }

    pub(crate) fn third() -> Self {
        Self(miniature::Cluster::third())
    }

    pub(crate) fn with_layout_servers(chains: u8, replicas: u8, width: u32, count: u8) -> Self {
        Self(miniature::Cluster::new(chains, replicas, width, count))
    }

    /// A client with a certificate of `role`.
    pub(crate) fn client(&self, role: Role) -> Log {
        self.client_with(role, Options::default())
    }

    pub(crate) fn client_with(&self, role: Role, options: Options) -> Log {
        self.client_from(role, options, vec![self.address()])
    }

    /// A client that is configured with the addresses of these layout servers.
    pub(crate) fn client_from(&self, role: Role, options: Options, from: Vec<Address>) -> Log {
        let (host, caller) = self.connect(role);
        Log::new(host, caller, from, options)
    }

    /// Another control client makes the next term.
    pub(crate) async fn next_term(&self) -> Layout {
        let control = self.client(Role::Control);
        let decided = rebuild(&control, "a test asked for it").await;
        decided.unwrap().layout.clone()
    }
}

/// Makes the next term with the same servers.
pub(crate) async fn rebuild(log: &Log, why: &str) -> Result<Arc<DecidedLayout>, ChangeError> {
    caretaking::change(log, &LayoutEdit::default(), why).await
}

/// True for any read but that of a single head, by which a unit proves its history.
pub(crate) fn is_scan(request: &Request) -> bool {
    let Request::Unit(UnitRequest::Read {
        spans, bytes_max, ..
    }) = request
    else {
        return false;
    };
    *bytes_max > 0 || spans.iter().map(|span| span.len()).sum::<u64>() > 1
}
