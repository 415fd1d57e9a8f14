//! The objects that have views in this process, and those among them that wait to be loaded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use milonga_wire::StreamId;
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::codec::ObjectId;
use crate::replay::any_object::ObjectKind;

/// Limit of objects loaded together, since one query for the end names all their streams.
const LOADED_TOGETHER: usize = 60;

/// Views of each object. An object without views is unloaded.
#[derive(Default)]
pub(crate) struct ViewTable {
    open: BTreeMap<ObjectId, OpenObject>,
    /// Objects with views that have not caught up. All others are optional, or replayed.
    pending: BTreeMap<ObjectId, ObjectKind>,
    /// Pending objects that a caller waits for.
    awaited: BTreeSet<ObjectId>,
    /// The generation of the directory in which the named objects were last looked up.
    checked_in: Arc<()>,
    /// Objects that were named or loaded since then.
    unchecked: BTreeSet<ObjectId>,
}

/// An object with views.
#[derive(Default)]
struct OpenObject {
    views: usize,
    is_permanent: bool,
    /// It is not in the replay state, and not pending until it gets an ordinary view.
    is_optional: bool,
    /// Present if the object was opened by name.
    is_removed: Option<Arc<AtomicBool>>,
    changed: Arc<Notify>,
    /// Ends its background task.
    task: Option<DropGuard>,
    /// Tells its last load that it was closed.
    load: Option<DropGuard>,
}

impl ViewTable {
    /// Counts a new view of `object`. Returns the signal of its changes.
    pub(crate) fn add(&mut self, object: &ObjectId, kind: ObjectKind) -> Arc<Notify> {
        if !self.open.contains_key(object) || self.is_optional(object) {
            self.pending.insert(object.clone(), kind);
        }
        let open = self.open.entry(object.clone()).or_default();
        open.views += 1;
        Arc::clone(&open.changed)
    }

    /// Like [`ViewTable::add`], but no caller waits for the load.
    pub(crate) fn add_optional(&mut self, object: &ObjectId) {
        let optional = || OpenObject {
            is_optional: true,
            ..OpenObject::default()
        };
        self.open
            .entry(object.clone())
            .or_insert_with(optional)
            .views += 1;
    }

    /// True if [`ViewTable::add_optional`] has opened `object`, and it is not loaded yet.
    pub(crate) fn is_optional(&self, object: &ObjectId) -> bool {
        self.open.get(object).is_some_and(|it| it.is_optional)
    }

    /// Counts a dropped view of `object`. Returns true if the object must be unloaded.
    pub(crate) fn remove(&mut self, object: &ObjectId) -> bool {
        let Some(open) = self.open.get_mut(object) else {
            return false;
        };
        open.views -= 1;
        let is_unused = open.views == 0 && !open.is_permanent;
        if is_unused {
            self.open.remove(object);
            self.unchecked.remove(object);
            self.pending.remove(object);
        }
        is_unused
    }

    /// Keeps `object` open after its last view.
    pub(crate) fn keep(&mut self, object: &ObjectId) {
        if let Some(open) = self.open.get_mut(object) {
            open.is_permanent = true;
        }
    }

    /// Notes that `object` was opened by name. Returns the flag of its removal.
    pub(crate) fn mark_named(&mut self, object: &ObjectId) -> Option<Arc<AtomicBool>> {
        let open = self.open.get_mut(object)?;
        self.unchecked.insert(object.clone());
        Some(Arc::clone(open.is_removed.get_or_insert_default()))
    }

    /// The named objects that this generation of the directory may not list, each with the flag of
    /// its removal. Visits all objects only once for each generation.
    pub(crate) fn take_unchecked(
        &mut self,
        generation: Arc<()>,
    ) -> Vec<(ObjectId, Arc<AtomicBool>)> {
        let unchecked = std::mem::take(&mut self.unchecked);
        let is_same = Arc::ptr_eq(&self.checked_in, &generation);
        self.checked_in = generation;

        let named = |(object, open): (&ObjectId, &OpenObject)| {
            Some((object.clone(), open.is_removed.clone()?))
        };
        if is_same {
            unchecked
                .iter()
                .filter_map(|it| named(self.open.get_key_value(it)?))
                .collect()
        } else {
            self.open.iter().filter_map(named).collect()
        }
    }

    pub(crate) fn is_open(&self, object: &ObjectId) -> bool {
        self.open.contains_key(object)
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = &ObjectId> {
        self.open.keys()
    }

    /// Wakes the waiters of the objects that `stream` feeds.
    pub(crate) fn wake(&self, stream: StreamId) {
        let kind = String::new();
        let above = self.open.range(ObjectId { stream, kind }..);
        for (_, object) in above.take_while(|(object, _)| object.stream == stream) {
            object.changed.notify_waiters();
        }
    }

    /// True if the given object, or any, has not caught up.
    pub(crate) fn is_pending(&self, which: Option<&ObjectId>) -> bool {
        which.map_or(!self.pending.is_empty(), |it| self.pending.contains_key(it))
    }

    /// Marks objects to be loaded again.
    pub(crate) fn mark_pending(&mut self, objects: Vec<(ObjectId, ObjectKind)>) {
        self.pending.extend(objects);
    }

    /// Notes that a caller waits for an object, so that it joins the next load.
    pub(crate) fn mark_awaited(&mut self, which: Option<&ObjectId>) {
        self.awaited.extend(which.cloned());
    }

    /// Notes that `object` has caught up. Returns false if it has no view any more.
    pub(crate) fn mark_loaded(&mut self, object: &ObjectId) -> bool {
        self.pending.remove(object);
        if let Some(open) = self.open.get_mut(object) {
            open.is_optional = false;
            self.unchecked.insert(object.clone());
        }
        self.open.contains_key(object)
    }

    /// The objects to load next for a caller that waits for the given one, or for all. `None` if it
    /// need not wait.
    pub(crate) fn next_load(
        &mut self,
        which: Option<&ObjectId>,
    ) -> Option<BTreeMap<ObjectId, ObjectKind>> {
        if !self.is_pending(which) {
            return None;
        }

        self.awaited.retain(|it| self.pending.contains_key(it));
        // Callers may wait for hundreds of objects. Loading them in turn would take seconds.
        let others = self
            .pending
            .iter()
            .filter(|(it, _)| which.is_none() || self.awaited.contains(*it));
        let asked = which.and_then(|it| self.pending.get_key_value(it));
        let mut batch: BTreeMap<_, _> = others
            .take(LOADED_TOGETHER)
            .chain(asked)
            .map(|(it, kind)| (it.clone(), *kind))
            .collect();

        // Objects of one stream may start at different positions. One would then wait for decisions
        // on records that the other's snapshot covers. So they are loaded one after the other.
        let mut streams = BTreeSet::new();
        batch.retain(|object, _| streams.insert(object.stream));
        Some(batch)
    }

    /// Tokens for a load, one for each of `objects` that is open. Each is cancelled with the last
    /// view.
    pub(crate) fn notice_closing<'a>(
        &mut self,
        objects: impl Iterator<Item = &'a ObjectId>,
    ) -> Vec<CancellationToken> {
        let token_for = |object| {
            let closed = CancellationToken::new();
            self.open.get_mut(object)?.load = Some(closed.clone().drop_guard());
            Some(closed)
        };
        objects.filter_map(token_for).collect()
    }

    /// Notes a task for `object`, unless it has one or is not open. The token is cancelled with the
    /// last view.
    pub(crate) fn start_task(&mut self, object: &ObjectId) -> Option<CancellationToken> {
        let open = self.open.get_mut(object).filter(|it| it.task.is_none())?;
        let unneeded = CancellationToken::new();
        open.task = Some(unneeded.clone().drop_guard());
        Some(unneeded)
    }

    pub(crate) fn end_task(&mut self, object: &ObjectId) {
        if let Some(open) = self.open.get_mut(object) {
            open.task = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: each new object had all others looked up, so 100,000 took minutes.
    #[test]
    fn a_named_object_is_checked_once_for_each_generation_of_the_directory() {
        let mut table = ViewTable::default();
        let first = Arc::new(());
        let generations = [(1, first.clone()), (2, first), (3, Arc::new(()))];

        let checked = generations.map(|(number, generation)| {
            let object = ObjectId {
                stream: StreamId([number; 16]),
                kind: String::new(),
            };
            table.add_optional(&object);
            table.mark_named(&object);
            table.take_unchecked(generation).len()
        });

        assert_eq!(checked, [1, 1, 3]);
    }
}
