//! All versions of a keyspace's keys, by key and in the order of their changes.
//!
//! New versions go to a layer in memory. With a cache, a full layer is written to the disk in the
//! background, and stays in memory until the next one is full. A small keyspace never gets a file.
//!
//! ```text
//! disk: all flushed versions | flushed: the last layer | active: newer versions
//! ```
//! Dropping history only moves a bound. The versions below it are collected later, a few at a time.
//!
//! - ETCD-20 No result depends on the layer that holds a version, or on the progress of the
//!   collection.

mod counts;
mod disk;
mod layer;
mod rows;
mod scan;
pub(super) mod walk;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use milonga_host::PoolShare;
use milonga_objects::ObjectCache;
use serde::{Deserialize, Serialize};

use self::counts::KeyCounts;
pub(super) use self::disk::DiskLayer;
use self::layer::MemoryLayer;
pub(super) use self::rows::{Change, ContentHead, Version, VersionHead, VersionId};
use self::rows::{Garbage, Volume};
use super::KeyVersion;

/// A full layer has this share of the memory for the changes of all keyspaces.
const LAYER_DIVISOR: u64 = 4;
/// Once that memory is used up, a layer is full at this share of its usual size.
const SMALL_LAYER_DIVISOR: u64 = 128;
/// Changes whose garbage a checkpoint collects. A full layer collects twice its own.
const CHECKPOINT_COLLECTS: usize = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct VersionTable {
    pub(super) id: TableId,
    active: MemoryLayer,
    flushed: Arc<MemoryLayer>,
    disk: Option<Arc<DiskLayer>>,
    totals: TableTotals,
    counts: KeyCounts,
    cache: Option<(ObjectCache, PoolShare)>,
    /// The size of the active layer below which no flush is tried again after a refusal.
    retry_bytes: u64,
    /// The pin of the present history, and those of earlier ones with their bounds.
    pin: HistoryPin,
    earlier_pins: VecDeque<(Weak<()>, i64)>,
}

/// All that a table holds beside its versions.
#[derive(Serialize, Deserialize)]
pub(super) struct TableCheckpoint(TableTotals, KeyCounts);

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct TableTotals {
    /// The number of versions that were ever added, and the last one that is a change.
    serial: u64,
    last_change: VersionId,
    added: Volume,
    garbage: Garbage,
    /// Changes below this revision are dropped, with the versions that were replaced up to it.
    dropped: i64,
    dropped_garbage: Garbage,
}

/// Tells a table from all others in this process.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) struct TableId(u64);

impl Default for TableId {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// Keeps the history of one moment from being collected, until it is dropped.
#[derive(Clone, Debug, Default)]
pub(super) struct HistoryPin(Arc<()>);

impl VersionTable {
    /// An empty table that may use `cache`.
    pub(super) fn new(cache: Option<ObjectCache>) -> Self {
        let with_share = |cache: ObjectCache| {
            let share = cache.disk().changes().take(0);
            (cache, share)
        };
        Self {
            cache: cache.map(with_share),
            ..Self::default()
        }
    }

    /// The table of a checkpoint, whose versions are in `cache`.
    pub(super) fn resume(
        cache: &ObjectCache,
        TableCheckpoint(totals, counts): TableCheckpoint,
    ) -> Self {
        let table = Self {
            disk: Some(Arc::new(DiskLayer::resume(cache, totals.last_change))),
            totals,
            counts,
            ..Self::new(Some(cache.clone()))
        };
        cache.hold_checkpoint(Arc::new(table.pin()));
        table
    }

    pub(super) fn cache(&self) -> Option<&ObjectCache> {
        self.cache.as_ref().map(|(cache, _)| cache)
    }

    pub(super) fn disk(&self) -> Option<&Arc<DiskLayer>> {
        self.disk.as_ref()
    }

    /// The versions that are not dropped.
    pub(super) fn volume(&self) -> Volume {
        self.totals.without(self.totals.dropped_garbage)
    }

    /// The versions that reads from `revision` on need.
    pub(super) fn volume_from(&self, revision: i64) -> Volume {
        (self.totals).without(self.garbage_below(revision.saturating_add(1)))
    }

    fn garbage_below(&self, revision: i64) -> Garbage {
        let mut later = self.changes_from(VersionId::first_of(revision));
        later
            .next()
            .map_or(self.totals.garbage, |next| next.garbage)
    }

    pub(super) fn last_change(&self) -> VersionId {
        self.totals.last_change
    }

    /// The last version of `key` up to `id`.
    pub(super) fn version_upto(&self, key: &[u8], id: VersionId) -> Option<Version<'_>> {
        let in_memory = self.active.version_upto(key, id);
        in_memory.or_else(|| flushed_version(&self.flushed, self.disk.as_deref(), key, id))
    }

    /// The version that `change` has made, unless that is collected.
    pub(super) fn version_of(&self, change: &Change) -> Option<Version<'_>> {
        let &Change { id, content, .. } = change;
        if id.revision > self.totals.dropped && id < self.first_in_memory() {
            return Some(Version::on_disk(VersionHead { id, content }));
        }
        self.version_upto(&change.key, id)
    }

    /// The version of `key` at `revision`, unless that is a deletion.
    pub(super) fn existing(&self, key: &[u8], revision: i64) -> Option<Version<'_>> {
        let version = self.version_upto(key, VersionId::last_of(revision))?;
        version.head.content.and(Some(version))
    }

    /// The version that `id` has replaced, unless it is dropped.
    pub(super) fn version_before(&self, key: &[u8], id: VersionId) -> Option<Version<'_>> {
        let before =
            (id.revision > self.totals.dropped).then(|| self.version_upto(key, id.before()));
        before?.filter(|version| !self.is_dropped_deletion(version))
    }

    /// True for a deletion that only waits for its collection.
    pub(super) fn is_dropped_deletion(&self, version: &Version<'_>) -> bool {
        version.head.content.is_none() && version.head.id.revision < self.totals.dropped
    }

    /// The first version of `key` above `revision` that is not dropped.
    pub(super) fn version_above(&self, key: &[u8], revision: i64) -> Option<Version<'_>> {
        let dropped = self.totals.dropped;
        if revision < dropped
            && let Some(kept) = self.version_upto(key, VersionId::last_of(dropped))
            && kept.head.id.revision > revision
            && !self.is_dropped_deletion(&kept)
        {
            return Some(kept);
        }

        let id = VersionId::last_of(revision.max(dropped));
        let on_disk = self.disk.as_ref().and_then(|disk| disk.head_above(key, id));
        (on_disk.map(Version::on_disk))
            .or_else(|| self.flushed.version_above(key, id))
            .or_else(|| self.active.version_above(key, id))
    }

    /// The value of a version of this table; empty for a deletion.
    pub(super) fn value(&self, version: &Version<'_>) -> Bytes {
        match (version.value, &self.disk) {
            (Some(value), _) => value.clone(),
            (None, Some(disk)) => disk.value(version.head),
            (None, None) => Bytes::new(),
        }
    }

    /// A version of this table with its value.
    pub(super) fn load(&self, version: &Version<'_>) -> KeyVersion {
        version.head.with_value(self.value(version))
    }

    /// The changes from `id` on that are not dropped.
    pub(super) fn changes_from(&self, id: VersionId) -> impl Iterator<Item = Change> {
        self.pinned_changes_from(id.max(VersionId::first_of(self.totals.dropped)))
    }

    /// A bound above the changes that only the disk has.
    fn first_in_memory(&self) -> VersionId {
        let first = self.flushed.first_change().or(self.active.first_change());
        first.unwrap_or(self.totals.last_change.after())
    }

    fn pinned_changes_from(&self, id: VersionId) -> impl Iterator<Item = Change> {
        let end = self.first_in_memory();
        let disk = self.disk.iter().filter(move |_| id < end);
        let in_memory = (self.flushed.changes_from(id)).chain(self.active.changes_from(id));
        disk.flat_map(move |disk| disk.changes(id..end))
            .chain(in_memory.cloned())
    }

    /// Adds the version that `next` makes from the content of `key`. Unless it `is_change`, it is
    /// from before the history. Returns the stored key, the content before, and the new version.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        is_change: bool,
        next: impl FnOnce(Option<ContentHead>) -> KeyVersion,
    ) -> (Bytes, Option<ContentHead>, VersionHead) {
        let (flushed, disk, totals) = (&self.flushed, self.disk.as_deref(), &mut self.totals);
        let (garbage, mut before) = (totals.garbage, None);
        let (key, head) = self.active.add(key, |newest| {
            let flushed = || Some(flushed_version(flushed, disk, key, VersionId::LAST)?.head);
            let newest = newest.or_else(flushed);
            before = newest.and_then(|newest| newest.content);
            let version = next(before);
            let head = totals.add(key, &version, newest, is_change);
            (
                head,
                version.content.map_or_default(|content| content.value),
            )
        });

        if is_change {
            self.active.add_change(Change {
                id: head.id,
                key: key.clone(),
                content: head.content,
                garbage,
            });
        }
        if before.is_some() != head.content.is_some() {
            self.count_key(&key, before.is_none());
        }
        self.flush_if_full();
        (key, before, head)
    }

    /// Drops the changes below `revision`, and the versions that were replaced up to it.
    pub(super) fn drop_below(&mut self, revision: i64) {
        let dropped = std::mem::take(&mut self.pin);
        self.earlier_pins.retain(|(pin, _)| pin.strong_count() > 0);
        self.earlier_pins
            .push_back((Arc::downgrade(&dropped.0), self.totals.dropped));

        self.totals.dropped_garbage = Garbage {
            replaced: self.garbage_below(revision.saturating_add(1)).replaced,
            ..self.garbage_below(revision)
        };
        self.totals.dropped = revision;
    }

    pub(super) fn pin(&self) -> HistoryPin {
        self.pin.clone()
    }

    /// True if `pin` is of this table.
    pub(super) fn holds(&self, pin: &HistoryPin) -> bool {
        let earlier = self.earlier_pins.iter().map(|(pin, _)| pin.as_ptr());
        let mut all = earlier.chain([Arc::as_ptr(&self.pin.0)]);
        all.any(|own| own == Arc::as_ptr(&pin.0))
    }

    /// The bound of the oldest history that is still in use.
    fn collectable(&self) -> i64 {
        let mut pins = self.earlier_pins.iter();
        let oldest = pins.find(|(pin, _)| pin.strong_count() > 0);
        oldest.map_or(self.totals.dropped, |(_, dropped)| *dropped)
    }

    /// Frees the memory of about `count` dropped changes. On the disk, each flush does that.
    pub(super) fn collect(&mut self, count: usize) {
        if self.disk.is_none() {
            self.active.collect(self.collectable(), count);
            self.count_memory();
        }
    }

    fn count_memory(&mut self) {
        if let Some((_, share)) = &mut self.cache {
            share.resize(self.active.bytes() + self.flushed.bytes());
        }
    }

    /// Waits for the last flush only if this layer has grown to twice its size meanwhile.
    fn flush_if_full(&mut self) {
        self.count_memory();
        let Some(cache) = self.cache() else {
            return;
        };

        let (memory, bytes) = (cache.disk().changes(), self.active.bytes());
        let mut full = memory.bytes_max() / LAYER_DIVISOR;
        if memory.free() == 0 {
            full /= SMALL_LAYER_DIVISOR;
        }
        if bytes >= full.max(self.retry_bytes) && (bytes >= 2 * full || !cache.is_busy()) {
            self.flush(2 * self.active.change_count());
        }
    }

    /// Begins to write the active layer, and to collect the garbage of so many `changes`. Returns
    /// false if the disk has no room.
    fn flush(&mut self, changes: usize) -> bool {
        let Some(cache) = self.cache().cloned() else {
            return false;
        };
        // Pages are copied when they change, and values take up to twice their size.
        let bytes = self.active.bytes();
        if let Err(why) = cache.prepare_write(4 * bytes, self.volume().bytes) {
            if self.retry_bytes == 0 {
                tracing::warn!(
                    why,
                    "keys stay in memory; free space on the disk of the cache"
                );
            }
            self.retry_bytes = bytes + bytes / 8 + 1;
            return false;
        }

        cache.wait();
        let disk = (self.disk).get_or_insert_with(|| Arc::new(DiskLayer::new(&cache)));
        let disk = Arc::clone(disk);
        let layer = Arc::new(std::mem::take(&mut self.active));
        let last = std::mem::replace(&mut self.flushed, Arc::clone(&layer));
        let below = self.collectable();
        cache.run(move || {
            // Freeing it would hold up requests.
            drop(last);
            disk.write(&layer, below, changes);
        });

        self.retry_bytes = 0;
        self.count_memory();
        true
    }

    /// Flushes all versions, if there is a file that is not busy. Returns the input of
    /// [`Self::resume`].
    pub(super) fn checkpoint(&mut self) -> Option<TableCheckpoint> {
        let is_idle = self.disk.is_some() && !self.cache()?.is_busy();
        let changes = CHECKPOINT_COLLECTS.max(2 * self.active.change_count());
        (is_idle && self.flush(changes)).then(|| TableCheckpoint(self.totals, self.counts.clone()))
    }
}

/// The last version of `key` up to `id`, of those that were flushed.
fn flushed_version<'a>(
    flushed: &'a MemoryLayer,
    disk: Option<&DiskLayer>,
    key: &[u8],
    id: VersionId,
) -> Option<Version<'a>> {
    let in_memory = flushed.version_upto(key, id);
    in_memory.or_else(|| disk?.head_upto(key, id).map(Version::on_disk))
}

impl TableTotals {
    fn without(&self, garbage: Garbage) -> Volume {
        self.added - garbage.replaced - garbage.deletions
    }

    /// Counts a `version` of `key` that follows on `newest`, and numbers it.
    fn add(
        &mut self,
        key: &[u8],
        version: &KeyVersion,
        newest: Option<VersionHead>,
        is_change: bool,
    ) -> VersionHead {
        // Both orders must hold even after a malformed import.
        let floor = newest.map_or(0, |newest| newest.id.revision);
        self.serial += 1;
        let id = VersionId {
            revision: (version.revision.max(floor)).max(self.last_change.revision),
            serial: self.serial,
        };
        if is_change {
            self.last_change = id;
        }

        let head = VersionHead::of(id, version);
        let replaced = newest.filter(|newest| newest.content.is_some());
        self.added += Volume::of(key, head, replaced.is_none());
        if let Some(replaced) = replaced {
            self.garbage.replaced += Volume::of(key, replaced, false);
        }
        if head.content.is_none() {
            self.garbage.deletions += Volume::of(key, head, true);
        }
        head
    }
}
