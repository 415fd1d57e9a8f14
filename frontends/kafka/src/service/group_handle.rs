//! A consumer group at its coordinator, with the clients that wait for it.

use std::sync::atomic::{AtomicBool, Ordering};

use milonga_host::sync::{Mutex, watch};
use milonga_host::{Clock, Moment};
use milonga_store::topics::catalog::SavedGeneration;
use milonga_store::topics::groups::classic_group::ClassicGroup;
use milonga_wire::Position;

/// A group that this front end coordinates.
pub(crate) struct GroupHandle {
    clock: Clock,
    /// The [`SavedGeneration::origin`] with which it was loaded.
    pub(crate) origin: Option<Position>,
    group: Mutex<ClassicGroup>,
    pub(crate) changed: watch::Sender<()>,
    /// Another front end coordinates it now.
    pub(crate) is_closed: AtomicBool,
}

impl GroupHandle {
    pub(crate) fn new(saved: SavedGeneration, clock: &Clock) -> Self {
        Self {
            origin: saved.origin,
            group: Mutex::new(ClassicGroup::restored(saved, clock.now())),
            clock: clock.clone(),
            changed: watch::Sender::new(()),
            is_closed: AtomicBool::new(false),
        }
    }

    /// Sends all waiting clients to the next coordinator.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.changed.send_replace(());
    }

    /// Handles timeouts, then applies `change`. Wakes waiting clients if the generation or the
    /// state has changed.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut ClassicGroup, Moment) -> T) -> T {
        let now = self.clock.now();
        let mut group = self.group.lock();
        let before = group.progress();
        group.tick(now);
        let result = change(&mut group, now);
        group.tick(now);
        let is_changed = group.progress() != before;
        drop(group);
        if is_changed {
            self.changed.send_replace(());
        }
        result
    }
}
