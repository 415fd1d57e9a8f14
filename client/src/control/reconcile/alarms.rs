//! The reports of clients, on their way to the reconciler. They are hints: a lost one costs the
//! time until the next round.

use std::collections::BTreeSet;

use milonga_host::sync::Mutex;
use milonga_wire::ServerName;
use tokio::sync::Notify;

use crate::log::Log;

/// Wakes a [`Reconciler`](super::rounds::Reconciler), and names the sites that it is to check.
#[derive(Default)]
pub struct Alarms {
    /// `None` while no report waits.
    suspects: Mutex<Option<BTreeSet<ServerName>>>,
    raised: Notify,
}

impl Alarms {
    /// Asks for a round, in which the layout servers probe the sites of the `suspects`. Sites that
    /// the layout of `log` lacks are passed over.
    pub fn raise(&self, log: &Log, suspects: &BTreeSet<ServerName>) {
        let known = log.shared.layouts.known();
        let servers = known.iter().flat_map(|known| known.layout.all_servers());
        let reported: BTreeSet<ServerName> = suspects.iter().map(ServerName::site).collect();
        let sites = servers.map(|server| server.name.site());
        let sites = sites.filter(|site| reported.contains(site));
        self.suspects.lock().get_or_insert_default().extend(sites);
        self.raised.notify_one();
    }

    /// Returns the suspected sites, and ends all alarms.
    pub(super) fn take(&self) -> BTreeSet<ServerName> {
        self.suspects.lock().take().unwrap_or_default()
    }

    /// Waits for an alarm, if none is raised.
    pub(super) async fn await_any(&self) {
        self.await_suspects(|_| true).await;
    }

    /// Waits for an alarm about a site that is not `checked`.
    pub(super) async fn await_other(&self, checked: &BTreeSet<ServerName>) {
        self.await_suspects(|sites| !sites.is_subset(checked)).await;
    }

    async fn await_suspects(&self, are_awaited: impl Fn(&BTreeSet<ServerName>) -> bool) {
        while !self.suspects.lock().as_ref().is_some_and(&are_awaited) {
            self.raised.notified().await;
        }
    }
}
