//! Expiry of map leases. Every process that has a map open and may write runs an expiry task while
//! its copy has leases. The first expiry in the log counts; later ones change nothing.
//!
//! The task checks the log a few times per lifetime of the shortest lease. For each lease it
//! measures the time between the check that first showed the last renewal and the latest successful
//! one. Time without access to the log does not count, since owners could not renew either.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use milonga_host::observed_leases::{LastRenewal, ObservedLeases};
use milonga_host::sync::watch;
use milonga_host::{Clock, Moment, Random, pause_while_quiet};
use milonga_wire::{Role, SpaceClass, StreamId};

use crate::codec::{ObjectId, update};
use crate::map::{MapState, MapUpdate};
use crate::objects::{Objects, WeakObjects};
use crate::replay::any_object::{AnyObject, ObjectKind};
use crate::types::lease_renewal::LEASE_MIN;

/// Pause between two checks of a local copy that changes.
const PAUSE: Duration = LEASE_MIN.checked_div(3).expect("three is not zero");
/// Checks of the log per lifetime of the shortest lease.
const CHECKS_PER_LEASE: u32 = 3;
/// Leases expired with one token.
const BATCH_LEASES: usize = 256;

struct LeaseExpiry {
    objects: WeakObjects,
    map: ObjectId,
    clock: Clock,
    random: Random,
    observed: ObservedLeases,
    changes: watch::Receiver<()>,
    /// Time of the last check of the log.
    checked: Moment,
}

impl Objects {
    /// Starts an expiry task for each map of these streams that has leases and no task yet.
    pub(crate) fn spawn_lease_expiry(&self, changed: &BTreeSet<StreamId>) {
        if !self.log().caller().may(Role::Writer) {
            return;
        }
        let leased: Vec<ObjectId> = {
            let state = self.replay_state();
            let map = |stream: &StreamId| Some((*stream, state.typed::<MapState>(*stream)?));
            let maps = changed.iter().filter_map(map);
            let leased = maps.filter(|(_, map)| map.stopped().is_none() && map.state.has_leases());
            leased
                .map(|(stream, _)| ObjectKind::of::<MapState>().named(stream))
                .collect()
        };

        for map in leased {
            self.leased_maps().send_replace(());
            self.spawn_for(&map, || run_expiry(self, map.clone()));
        }
    }

    /// Returns the live leases of a map. If there are none, its expiry task ends.
    fn live_leases(&self, map: &ObjectId) -> Option<Vec<(LastRenewal, Duration)>> {
        self.read_for_task(map, |state| {
            let playable = state.playable::<MapState>(map).ok();
            let leases: Vec<_> = playable
                .into_iter()
                .flat_map(|map| map.state.leases())
                .map(|(lease, found)| ((lease, found.renewed), found.ttl()))
                .collect();
            (!leases.is_empty()).then_some(leases)
        })
    }
}

/// Expires leases of `map` until it has none, or is closed in this process.
fn run_expiry(objects: &Objects, map: ObjectId) -> impl Future<Output = ()> + Send + use<> {
    let host = objects.log().host();
    let mut expiry = LeaseExpiry {
        objects: objects.downgrade(),
        map,
        clock: host.clock.clone(),
        random: host.random.clone(),
        observed: ObservedLeases::default(),
        changes: objects.leased_maps().subscribe(),
        checked: host.clock.now(),
    };
    async move { while expiry.check().await {} }
}

impl LeaseExpiry {
    /// Checks the local copy, and the log if it is due. Returns false once the task can end.
    async fn check(&mut self) -> bool {
        // Holds no reference to the objects while it waits.
        let Some(leases) = self
            .objects
            .upgrade()
            .and_then(|all| all.live_leases(&self.map))
        else {
            return false;
        };

        self.observed.observe(self.clock.now(), leases);
        let interval = self.observed.shortest_lifetime().unwrap_or_default() / CHECKS_PER_LEASE;
        let due = self.checked.plus(interval);
        let shortest = self.random.jittered(PAUSE);
        let longest = due.since(self.clock.now());
        pause_while_quiet(&self.clock, &mut self.changes, shortest, longest).await;

        let Some(objects) = self.objects.upgrade() else {
            return false;
        };
        if self.clock.now() < due {
            return true;
        }

        let synced = objects.sync_for(&self.map).await;
        self.checked = self.clock.now();
        if let Err(error) = synced {
            tracing::debug!(%error, "could not watch leases");
            self.observed = ObservedLeases::default();
            return true;
        }

        let Some(leases) = objects.live_leases(&self.map) else {
            return false;
        };
        self.observed.observe(self.clock.now(), leases);
        self.expire(&objects).await;
        true
    }

    /// Expires the leases without a renewal for their whole lifetime.
    async fn expire(&self, objects: &Objects) {
        let expired = self.observed.unrenewed();
        let records: Vec<Bytes> = expired
            .filter_map(|(lease, renewed)| update(&MapUpdate::Expire { lease, renewed }).ok())
            .collect();
        let log = objects.log_for(SpaceClass::Essential);
        for batch in records.chunks(BATCH_LEASES) {
            if let Err(error) = log.append_batch(batch, &[self.map.stream]).await {
                tracing::debug!(%error, "could not expire leases");
                return;
            }
        }
    }
}
