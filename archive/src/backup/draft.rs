//! The next version of a backup: uploads, the commit, and the deletion of what that has replaced.
//!
//! ```text
//! chunks and layer for N ─▶ create manifest N ─▶ N is the newest, and N-1 is still there?
//!                                                └▶ copy of N ─▶ delete N-1 and unused objects
//! ```
//! Writers take no lock, and may pause anywhere. A draft whose call has failed must be dropped.
//!
//! - BACKUP-5 Each version follows from the one before. A writer that finds its number taken, or
//!   free only because later versions have deleted it, deletes nothing, and begins again.
//! - BACKUP-6 An object enters the backup only with the manifest whose number it bears. So one that
//!   this or a later manifest lacks is unused forever, and no clock decides about its deletion.
//! - TIER-2 A chunk that replaces others is downloaded before its commit, since those may be the
//!   only copy of their records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Position, Span};
use milonga_host::Random;
use milonga_wire::{ClusterId, Identity, PositionHolder};

use super::chunk::{CHUNK_BYTES, ChunkBuilder, ChunkRef};
use super::holds::HeldChunks;
use super::index::{BackupIndex, IndexHead};
use super::manifest::{IndexRows, Manifest, RowSet, is_whole};
use super::object::{
    self, CHUNKS, INDEX, MANIFESTS, ObjectEncoder, ObjectRef, both_copies, manifest_name,
    number_in, object_name,
};
use super::outcome::StoreError;
use super::shared_store::SharedStore;
use super::store::create_own;
use super::version::{BackupVersion, KnownVersion, TRANSFERS, newest_number, read_chunk};

/// The changes in a manifest are this many times smaller than a chunk: usually 16 KiB at most.
const MANIFESTS_PER_CHUNK: u64 = 256;
/// Deletions that are in flight at once.
const DELETIONS: usize = 16;
/// Chunks after which a long copy or compaction commits, so that the next one continues there.
pub(super) const CHECKPOINT_CHUNKS: usize = 32;

/// A backup with changes that are not committed yet.
pub(super) struct BackupDraft {
    pub(super) index: BackupIndex,
    /// The chunk that is being filled.
    pub(super) chunk: ChunkBuilder,
    pub(super) chunk_bytes: u64,
    store: SharedStore,
    random: Random,
    /// `None` before the first commit.
    base: Option<BackupVersion>,
    /// Objects that wait for their upload.
    queue: Vec<(String, Bytes)>,
    /// The objects of this draft that no manifest can name yet.
    uncommitted: Vec<String>,
    /// The chunks since the last commit that replace others of the finished backup.
    replacements: Vec<ChunkRef>,
    /// The chunks of the committed version, by their names: the start of the span of each.
    names: BTreeMap<String, Position>,
    pub(super) holds: HeldChunks,
    /// The unused chunks that it has left for holds.
    pub(super) held: BTreeSet<String>,
}

impl BackupDraft {
    /// Continues the backup in `store`, or prepares one for `cluster`.
    pub(super) async fn open(
        store: &SharedStore,
        cluster: ClusterId,
        random: &Random,
        chunk_bytes: u64,
    ) -> Result<Self, StoreError> {
        let base = BackupVersion::read_checked(store, None).await?;
        let index = match &base {
            Some(base) => base.index(store)?,
            None => BackupIndex::new(cluster, Identity(random.id())),
        };

        let names = index.chunks.iter().map(name_entry).collect();
        Ok(Self {
            index,
            chunk: ChunkBuilder::default(),
            chunk_bytes,
            store: store.clone(),
            random: random.clone(),
            base,
            queue: vec![],
            uncommitted: vec![],
            replacements: vec![],
            names,
            holds: HeldChunks::default(),
            held: BTreeSet::new(),
        })
    }

    /// Reads the committed version again, so that the next commit replaces what is damaged or cold.
    /// Returns false if it is not the newest. All changes must be committed.
    ///
    /// Of the layers that exceed a chunk, it downloads one chunk's worth each, on average.
    pub(super) async fn recheck(&mut self) -> Result<bool, StoreError> {
        let Some(version) = &self.base else {
            return Ok(false);
        };
        let rereads = &|layer: &ObjectRef| self.random.below(layer.bytes) < CHUNK_BYTES;
        let known = Some(KnownVersion { version, rereads });

        let bad_copies = match BackupVersion::read_checked(&self.store, known).await {
            Ok(Some(found)) if found.manifest.nonce == version.manifest.nonce => found.bad_copies,
            Err(StoreError::Cold(_)) if self.is_current().await? => version.layer_names().collect(),
            read => return read.map(|_| false),
        };
        if let Some(base) = &mut self.base {
            base.bad_copies = bad_copies;
        }
        Ok(true)
    }

    /// The committed chunks whose names follow `after`, in the order of those.
    pub(super) fn chunks_after(&self, after: &str) -> impl Iterator<Item = (&String, &ChunkRef)> {
        let names = self.names.range::<str, _>((Excluded(after), Unbounded));
        names.filter_map(|(name, start)| {
            Some((name, self.base.as_ref()?.rows.chunks.above(*start).next()?))
        })
    }

    /// True if the committed version has the chunk or layer of this name.
    pub(super) fn uses(&self, name: &str) -> bool {
        let mut layers = self.base.iter().flat_map(BackupVersion::layer_names);
        self.names.contains_key(name) || name.starts_with(INDEX) && layers.any(|own| own == name)
    }

    /// The head of the committed version, if there is one.
    pub(super) fn base_head(&self) -> Option<IndexHead> {
        self.base.as_ref().map(|it| it.manifest.head)
    }

    /// Commits an empty backup, unless the store has one. It comes before the first upload, so that
    /// chunks without any manifest are damage, and not an interrupted upload.
    pub(super) async fn begin(&mut self) -> Result<(), StoreError> {
        if self.base.is_none() {
            self.commit().await?;
        }
        Ok(())
    }

    fn base_number(&self) -> Option<u64> {
        self.base.as_ref().map(|it| it.number)
    }

    fn number(&self) -> u64 {
        self.base_number().map_or(0, |it| it + 1)
    }

    fn encoder(&self) -> ObjectEncoder<'_> {
        ObjectEncoder {
            keys: self.store.keys(),
            salt: [self.random.id(), self.random.id()],
        }
    }

    /// True unless another writer has committed.
    pub(super) async fn is_current(&self) -> Result<bool, StoreError> {
        Ok(newest_number(&self.store).await? == self.base_number())
    }

    /// True if more than the times differs from the committed version, or that needs a repair.
    pub(super) fn has_changes(&self) -> bool {
        self.base.as_ref().is_none_or(|base| {
            base.manifest.head.end != self.index.head.end
                || !base.bad_copies.is_empty()
                || self.index.chunks.has_changes()
                || base.rows.others != RowSet::beside_chunks(&self.index)
        })
    }

    /// The number of objects since the last commit.
    pub(super) fn new_objects(&self) -> usize {
        self.uncommitted.len()
    }

    /// The entries of an uploaded chunk; `None` if it is damaged (BACKUP-7).
    pub(super) async fn read(
        &self,
        chunk: ChunkRef,
    ) -> Result<Option<Vec<SavedEntries>>, StoreError> {
        let entries = read_chunk(&self.store, chunk).await?;
        if entries.is_none() && !self.is_current().await? {
            return Err(StoreError::Superseded);
        }
        Ok(entries)
    }

    /// The content of `position`, if it can be read.
    pub(super) async fn holder(
        &self,
        position: Position,
    ) -> Result<Option<PositionHolder>, StoreError> {
        let span = Span::one(position);
        let Some(chunk) = self.index.chunks.overlapping(span).next() else {
            return Ok(None);
        };
        let entries = match self.read(*chunk).await {
            Err(StoreError::Cold(_)) => None,
            read => read?,
        };
        let mut entries = entries.into_iter().flatten();
        Ok(entries
            .find_map(|it| it.within(span))
            .map(|entry| match entry {
                SavedEntries::Records(slice, _) => PositionHolder::Data(slice.stamp),
                SavedEntries::Junk(_) => PositionHolder::Junk,
                SavedEntries::Tombstones(_) => PositionHolder::Collected,
            }))
    }

    pub(super) fn is_chunk_full(&self) -> bool {
        self.chunk.weight >= self.chunk_bytes
    }

    /// Enters the chunk that was being filled in the index, and queues its upload.
    pub(super) async fn close_chunk(&mut self) -> Result<(), StoreError> {
        let builder = std::mem::take(&mut self.chunk);
        if let Some((chunk, bytes)) =
            builder.encode(self.encoder(), self.number(), self.random.next())
        {
            if chunk.span.start < self.index.head.end {
                self.replacements.push(chunk);
            }
            self.index.insert(chunk, &builder.parts);
            self.enqueue(chunk.name(), bytes);
        }
        if self.queue.len() >= TRANSFERS {
            self.upload().await?;
        }
        Ok(())
    }

    fn enqueue(&mut self, name: String, bytes: Bytes) {
        self.uncommitted.push(name.clone());
        self.queue.push((name, bytes));
    }

    /// Uploads the queued objects.
    pub(super) async fn upload(&mut self) -> Result<(), StoreError> {
        let queue = std::mem::take(&mut self.queue);
        try_join_all(queue.iter().map(|(name, bytes)| self.create(name, bytes))).await?;
        Ok(())
    }

    async fn create(&self, name: &str, bytes: &Bytes) -> Result<(), StoreError> {
        let is_own = create_own(&*self.store, name, bytes.clone()).await?;
        is_own.then_some(()).ok_or(StoreError::Superseded)
    }

    /// Deletes the uploads since the last commit, as far as the store answers.
    pub(super) async fn discard(self) {
        // After a failure, a later commit deletes them.
        let _ = self.delete_all(&self.uncommitted).await;
    }

    /// Makes the draft the newest version (BACKUP-1, BACKUP-5).
    pub(super) async fn commit(&mut self) -> Result<(), StoreError> {
        assert!(is_whole(&self.index), "BACKUP-1: the chunks have a gap");
        let changed = self.index.chunks.take_changes();
        let next = self.next_version(&changed);
        self.upload().await?;
        self.read_replacements().await?;
        let mut suspects: BTreeSet<String> = self.uncommitted.drain(..).collect();

        let [name, copy] = both_copies(&manifest_name(next.number));
        let bytes = match self.index.protections {
            Some(_) => self.encoder().encode_protected(&name, &next.manifest),
            None => self.encoder().encode(&name, &next.manifest),
        };
        self.create(&name, &bytes).await?;

        let manifests = self.store.list(MANIFESTS).await?;
        if !manifests.contains_key(&name) && self.store.get(&name).await?.as_ref() == Some(&bytes) {
            return Err(StoreError::Unfit(
                "its listing omits an object that exists, as that of SeaweedFS does in a bucket with versioning",
            ));
        }
        let is_newest = manifests.keys().filter_map(|it| number_in(it)).max() == Some(next.number);
        if !is_newest || !self.base_exists().await? {
            return Err(StoreError::Superseded);
        }

        self.create(&copy, &bytes).await?;
        // In ascending order, on which `base_exists` relies.
        for name in manifests.keys() {
            if number_in(name).is_some_and(|it| it < next.number) {
                self.store.delete(name).await?;
            }
        }

        let (added, removed): (Vec<_>, Vec<_>) =
            (changed.iter()).partition(|chunk| self.index.chunks.contains(chunk));
        for name in removed.into_iter().map(ChunkRef::name) {
            self.names.remove(&name);
            suspects.insert(name);
        }
        self.names.extend(added.into_iter().map(name_entry));
        let before = self.base.replace(next);
        suspects.extend(before.iter().flat_map(BackupVersion::layer_names));
        self.delete_unused(suspects.iter()).await
    }

    /// Deletes those of `names` that neither the committed version nor any later one names
    /// (BACKUP-6). Those that are held follow once their holds have ended (TIER-6).
    pub(super) async fn delete_unused(
        &mut self,
        names: impl Iterator<Item = &String>,
    ) -> Result<(), StoreError> {
        let committed = self.base_number();
        let is_unused = |name: &&String| {
            !self.uses(name) && number_in(name).is_some_and(|number| Some(number) <= committed)
        };
        let mut unused: Vec<String> = names.filter(is_unused).cloned().collect();

        let is_chunk = |name: &String| name.starts_with(CHUNKS);
        let waits = !self.held.is_empty() || self.holds.failure.is_some();
        if (waits || unused.iter().any(is_chunk)) && self.holds.refresh(&self.store).await {
            unused.extend(std::mem::take(&mut self.held));
        }

        let (held, free): (Vec<_>, Vec<_>) = unused
            .into_iter()
            .partition(|name| is_chunk(name) && self.holds.has(name));
        self.held.extend(held);
        self.delete_all(&free).await
    }

    /// TIER-2.
    async fn read_replacements(&mut self) -> Result<(), StoreError> {
        let mut chunks = std::mem::take(&mut self.replacements);
        chunks.retain(|it| self.index.has_chunk(*it));

        for chunks in chunks.chunks(TRANSFERS) {
            let read = try_join_all(chunks.iter().map(|it| self.read(*it))).await?;
            if let Some(at) = read.iter().position(Option::is_none) {
                let name = chunks[at].name();
                let why = format!("the store has acknowledged `{name}`, and does not return it");
                return Err(StoreError::Unavailable(why));
            }
        }
        Ok(())
    }

    /// True if the manifest before this draft is not deleted, and so no later one is. A listing
    /// alone does not prove that: it may miss both a new manifest and the one that this replaces.
    async fn base_exists(&self) -> Result<bool, StoreError> {
        let Some(base) = &self.base else {
            return Ok(true);
        };
        let name = manifest_name(base.number);
        for copy in both_copies(&name) {
            if let Some(bytes) = self.store.get(&copy).await?
                && let Some(found) = object::decode::<Manifest>(&name, &bytes, self.store.keys())?
                && found.nonce == base.manifest.nonce
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Encodes the changes, and queues a new layer if the manifest would be too large.
    fn next_version(&mut self, changed: &BTreeSet<ChunkRef>) -> BackupVersion {
        let number = self.number();
        let rows = IndexRows {
            chunks: self.index.chunks.clone(),
            others: RowSet::beside_chunks(&self.index),
        };
        let mut changes = RowSet::of_chunks(changed).toggled(&rows.others);

        let mut layers = vec![];
        if let Some(base) = &self.base {
            let is_intact = |layer: &ObjectRef| {
                (base.bad_copies.iter()).all(|bad| !bad.starts_with(&layer.name(INDEX)))
            };
            let intact = base.layers().take_while(|(layer, _)| is_intact(layer));
            layers.extend(intact.map(|(layer, rows)| (*layer, Arc::clone(rows))));
            let stored = base.changes_beyond(&base.manifest.layers[..layers.len()]);
            changes = changes.toggled(&base.rows.others).toggled(&stored);
        }

        if changes.bytes() > self.chunk_bytes / MANIFESTS_PER_CHUNK {
            while let Some((_, layer)) = layers.pop_if(|(_, rows)| rows.fits(2 * changes.bytes())) {
                changes = changes.toggled(&layer);
            }
            let nonce = self.random.next();
            let bytes = self
                .encoder()
                .encode(&object_name(INDEX, number, nonce), &changes);
            let layer = ObjectRef::to(&bytes, number, nonce);
            for name in both_copies(&layer.name(INDEX)) {
                self.enqueue(name, bytes.clone());
            }
            layers.push((layer, Arc::new(std::mem::take(&mut changes))));
        }

        let (objects, layers) = layers.into_iter().unzip();
        let manifest = Manifest {
            nonce: self.random.next(),
            head: self.index.head,
            layers: objects,
            changes,
        };
        BackupVersion {
            number,
            manifest,
            layers,
            rows,
            bad_copies: vec![],
        }
    }

    async fn delete_all(&self, names: &[String]) -> Result<(), StoreError> {
        for names in names.chunks(DELETIONS) {
            try_join_all(names.iter().map(|name| self.store.delete(name))).await?;
        }
        Ok(())
    }
}

fn name_entry(chunk: &ChunkRef) -> (String, Position) {
    (chunk.name(), chunk.span.start)
}
