//! Clients of the miniature cluster.

use std::ops::Deref;

use milonga_client::control::caretaking::{self, LayoutEdit};
use milonga_client::{Log, Options};
use milonga_wire::{Layout, Role};

use crate::{IdempotencyKey, ONCE_BYTES_MAX, Object, View};

pub(crate) use miniature::{Fault, Gate, once};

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
        Self(miniature::Cluster::new(chains, replicas, width, 1))
    }

    /// A cluster of one chain, to whose units clients write at once.
    pub(crate) fn parallel(replicas: u8) -> Self {
        Self(miniature::Cluster::with_writes(1, replicas, 1, 1, true))
    }

    /// A client with a certificate of `role`.
    pub(crate) fn client(&self, role: Role) -> Log {
        self.client_with(role, Options::default())
    }

    pub(crate) fn client_with(&self, role: Role, options: Options) -> Log {
        let (host, caller) = self.connect(role);
        Log::new(host, caller, vec![self.address()], options)
    }

    /// Another control client makes the next term.
    pub(crate) async fn next_term(&self) -> Layout {
        let control = self.client(Role::Control);
        let decided =
            caretaking::change(&control, &LayoutEdit::default(), "a test asked for it").await;
        decided.unwrap().layout.clone()
    }
}

/// Makes the snapshots of an object too large for one record, with the idempotency keys of an
/// update that changes nothing.
pub(crate) async fn pad_snapshots<O: Object>(view: &View<O>, update: &O::Update) {
    let updates = (0..=(32 << 10) / ONCE_BYTES_MAX).map(|number| {
        let key = format!("{number:ONCE_BYTES_MAX$}").into();
        let lifetime = 1 << 20;
        view.update_once(IdempotencyKey { key, lifetime }, update)
    });
    futures_util::future::try_join_all(updates).await.unwrap();
}
