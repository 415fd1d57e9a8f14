//! The copies of objects that queries share (EXPLORE-4).
//!
//! An object has at most two: one that follows the present, and one for the past. A copy moves only
//! forward, and only for a query. Its replay goes on while that query is repeated.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use milonga_client::Log;
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment};
use milonga_objects::directory::DirectoryEntry;
use milonga_objects::inspect::{Inspector, ObjectCopy};
use milonga_objects::{Objects, PlayError};
use milonga_wire::{Position, Span, StreamId, Term};
use tokio::sync::{
    OwnedMappedMutexGuard, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore, oneshot,
};

/// Copies of keyspaces, maps and the like, of the present and of the past.
const PRESENT_COPIES_MAX: usize = 8;
const PAST_COPIES_MAX: usize = 3;
/// Copies of partitions, locks and the like, of each of the two.
const SMALL_COPIES_MAX: usize = 512;
/// Concurrent loads of large objects, and concurrent replays of all others. The present and the
/// past each have so many.
const LOADS_MAX: usize = 2;
pub(crate) const REPLAYS_MAX: usize = 16;
/// A copy is loaded again if a snapshot spares it so many positions.
const SHORTCUT_POSITIONS: u64 = 20_000;
/// A replay ends if no query has asked for its copy in this time, and after so many such periods.
const ABANDONED_AFTER: Duration = Duration::from_secs(15);
const REPLAY_PERIODS_MAX: u32 = 20;
/// An unused copy is dropped after this time, or up to twice as long.
const IDLE_TIME: Duration = Duration::from_secs(60);

/// A copy for one reader. Drop it before the next one is opened.
pub(crate) type OpenCopy = OwnedMappedMutexGuard<Option<ObjectCopy>, ObjectCopy>;
type CopySlot = Arc<tokio::sync::Mutex<Option<ObjectCopy>>>;

/// The copy that a query needs.
#[derive(Clone)]
pub(crate) struct CopyRequest {
    pub(crate) entry: DirectoryEntry,
    pub(crate) inspector: Inspector,
    /// The copy has all updates below its end, and has observed those within it.
    pub(crate) span: Span,
    pub(crate) term: Term,
    /// True if it must have no later update.
    pub(crate) is_exact: bool,
    /// True if the span is so near the end that a new copy should go on to follow the present.
    pub(crate) is_recent: bool,
}

impl CopyRequest {
    fn is_served_by(&self, copy: &ObjectCopy) -> bool {
        (!self.is_exact || copy.changed() < Some(self.span.end))
            && (self.span.is_empty() || copy.observed_from() <= self.span.start)
    }

    async fn replay(
        &self,
        objects: &Objects,
        known: Option<ObjectCopy>,
    ) -> Result<ObjectCopy, PlayError> {
        let is_present = self.span.is_empty() && !self.is_exact;
        let limit = if is_present {
            Position(u64::MAX)
        } else {
            self.span.start
        };

        let mut copy = match known {
            Some(copy) => copy,
            None => ObjectCopy::load(objects, self.inspector, &self.entry, limit).await?,
        };
        copy.advance(self.span, self.term).await?;
        Ok(copy)
    }
}

/// A set of copies with a limit of its own.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct CopyClass {
    is_small: bool,
    is_past: bool,
}

#[derive(Default)]
struct CopyTable {
    slots: BTreeMap<CopyClass, BTreeMap<StreamId, (Moment, CopySlot)>>,
    /// The declared losses that the copies reflect (O12).
    lost: Vec<Span>,
    has_sweeper: bool,
}

pub(crate) struct CopyCache {
    objects: Objects,
    table: Arc<Mutex<CopyTable>>,
    present: ReplayPermits,
    past: ReplayPermits,
}

struct ReplayPermits {
    loads: Arc<Semaphore>,
    replays: Arc<Semaphore>,
}

impl ReplayPermits {
    fn new() -> Self {
        Self {
            loads: Semaphore::new(LOADS_MAX).into(),
            replays: Semaphore::new(REPLAYS_MAX).into(),
        }
    }

    /// The directory needs no permit: each query reads it, so it must not wait for other objects.
    async fn acquire(&self, request: &CopyRequest, is_load: bool) -> Option<OwnedSemaphorePermit> {
        if request.entry.stream.is_common() {
            return None;
        }
        let limit = if is_load && !request.inspector.is_small() {
            &self.loads
        } else {
            &self.replays
        };
        limit.clone().acquire_owned().await.ok()
    }
}

impl CopyCache {
    pub(crate) fn new(log: &Log) -> Self {
        // EXPLORE-2: a replica would publish outcomes, end others' writes, and pin snapshots.
        let objects = milonga_store::Store::new(&log.without_appends())
            .objects()
            .clone();
        Self {
            objects,
            table: Arc::default(),
            present: ReplayPermits::new(),
            past: ReplayPermits::new(),
        }
    }

    pub(crate) fn log(&self) -> &Log {
        self.objects.log()
    }

    /// Drops all copies if further records were declared lost.
    pub(crate) fn follow_losses(&self, lost: &[Span]) {
        let mut table = self.table.lock();
        if table.lost != lost {
            table.lost = lost.to_vec();
            table.slots.clear();
        }
    }

    pub(crate) async fn open(&self, request: &CopyRequest) -> Result<OpenCopy, PlayError> {
        match self.try_open(request).await {
            // A trim may have overtaken the copy, which is dropped now.
            Err(PlayError::Trimmed(_)) => self.try_open(request).await,
            opened => opened,
        }
    }

    async fn try_open(&self, request: &CopyRequest) -> Result<OpenCopy, PlayError> {
        let mut slot = self.slot(request, false).lock_owned().await;
        let is_past = !slot
            .as_ref()
            .map_or(request.is_recent, |it| request.is_served_by(it));
        if is_past {
            drop(slot);
            slot = self.slot(request, true).lock_owned().await;
            slot.take_if(|it| !request.is_served_by(it));
        }

        if let Some(copy) = &*slot
            && copy
                .has_shortcut(request.span.start, SHORTCUT_POSITIONS)
                .await?
        {
            *slot = None;
        }

        let permits = if is_past { &self.past } else { &self.present };
        let permit = permits.acquire(request, slot.is_none()).await;
        let (mut done, opened) = oneshot::channel();
        let abandoned = self.until_abandoned(OwnedMutexGuard::mutex(&slot).clone());
        let (objects, request) = (self.objects.clone(), request.clone());
        self.log().host().tasks.spawn(async move {
            let copy = tokio::select! {
                biased;
                copy = request.replay(&objects, slot.take()) => copy,
                () = done.closed().then(|()| abandoned) => return,
            };
            drop(permit);
            // The query may have ended.
            let _ = done.send(copy.map(|copy| OwnedMutexGuard::map(slot, |it| it.insert(copy))));
        });

        opened.await.map_err(|_| {
            milonga_client::Unavailable::Protocol("a replay was interrupted".to_owned())
        })?
    }

    fn until_abandoned(&self, slot: CopySlot) -> impl Future<Output = ()> + use<> {
        let (table, clock) = (self.table.clone(), self.log().host().clock.clone());
        async move {
            for _ in 0..REPLAY_PERIODS_MAX {
                let since = clock.now();
                clock.sleep(ABANDONED_AFTER).await;
                let table = table.lock();
                let mut all = table.slots.values().flat_map(BTreeMap::values);
                if !all.any(|(used, it)| Arc::ptr_eq(it, &slot) && *used >= since) {
                    return;
                }
            }
        }
    }

    /// Finds or adds a slot. That may drop the one of its class that has been unused for longest.
    fn slot(&self, request: &CopyRequest, is_past: bool) -> CopySlot {
        let host = self.log().host();
        let is_small = request.inspector.is_small();
        let count_max = match (is_small, is_past) {
            (true, _) => SMALL_COPIES_MAX,
            (false, true) => PAST_COPIES_MAX,
            (false, false) => PRESENT_COPIES_MAX,
        };

        let mut table = self.table.lock();
        if !std::mem::replace(&mut table.has_sweeper, true) {
            host.tasks
                .spawn(drop_idle(Arc::downgrade(&self.table), host.clock.clone()));
        }

        let slots = table
            .slots
            .entry(CopyClass { is_small, is_past })
            .or_default();
        let slot = match slots.remove(&request.entry.stream) {
            Some((_, slot)) => slot,
            None if is_past || request.is_recent => CopySlot::default(),
            // It stays empty, so it must displace no copy.
            None => return CopySlot::default(),
        };

        if slots.len() >= count_max
            && let Some((_, oldest)) = slots
                .iter()
                .map(|(stream, (used, _))| (*used, *stream))
                .min()
        {
            slots.remove(&oldest);
        }
        slots.insert(request.entry.stream, (host.clock.now(), slot.clone()));
        slot
    }
}

/// Runs while there are copies.
async fn drop_idle(table: Weak<Mutex<CopyTable>>, clock: Clock) {
    loop {
        clock.sleep(IDLE_TIME).await;
        let Some(table) = table.upgrade() else { return };
        let mut table = table.lock();
        table.slots.retain(|_, slots| {
            slots.retain(|_, (used, _)| clock.now().since(*used) < IDLE_TIME);
            !slots.is_empty()
        });
        if table.slots.is_empty() {
            table.has_sweeper = false;
            return;
        }
    }
}

#[cfg(test)]
impl CopyCache {
    pub(crate) fn count(&self) -> usize {
        self.table.lock().slots.values().map(BTreeMap::len).sum()
    }
}
