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

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::try_join_all;
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Position, Span};
use milonga_host::Random;
use milonga_wire::{ClusterId, Identity, PositionHolder};

use super::chunk::{ChunkBuilder, ChunkRef};
use super::holds::HeldChunks;
use super::index::{BackupIndex, IndexHead};
use super::manifest::{Manifest, RowSet, is_whole};
use super::object::{
    self, CHUNKS, INDEX, MANIFESTS, ObjectEncoder, ObjectRef, both_copies, manifest_name,
    number_in, object_name,
};
use super::outcome::StoreError;
use super::shared_store::SharedStore;
use super::store::create_own;
use super::version::{BackupVersion, TRANSFERS, newest_number, read_chunk};

/// The changes in a manifest are this many times smaller than a chunk: usually 16 KiB at most.
const MANIFESTS_PER_CHUNK: u64 = 256;
/// Deletions that are in flight at once.
const DELETIONS: usize = 16;
/// Chunks after which a long copy or compaction commits, so that the next one continues there.
const CHECKPOINT_CHUNKS_MIN: usize = 32;
/// A commit encodes the whole index, so a large backup waits for one in this many of its chunks.
const CHECKPOINT_SHARE: usize = 128;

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
    /// All other chunks and layers that are known to exist.
    existing: BTreeSet<String>,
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
        let base = BackupVersion::read_checked(store).await?;
        let index = match &base {
            Some(base) => base.index(store)?,
            None => BackupIndex::new(cluster, Identity(random.id())),
        };

        let existing = base.as_ref().map(|base| used_names(&index, base));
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
            existing: existing.unwrap_or_default(),
            holds: HeldChunks::default(),
            held: BTreeSet::new(),
        })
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
                || base.rows() != RowSet::of(&self.index)
        })
    }

    /// Makes the next commit write the whole index again.
    pub(super) fn discard_layers(&mut self) {
        if let Some(base) = &mut self.base {
            let names = base.manifest.layers.iter().map(|layer| layer.name(INDEX));
            base.bad_copies.extend(names);
        }
    }

    /// The number of chunks to write between two commits.
    pub(super) fn checkpoint_chunks(&self) -> usize {
        CHECKPOINT_CHUNKS_MIN.max(self.index.chunks.len() / CHECKPOINT_SHARE)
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
        let Some(chunk) = self.index.chunks[self.index.overlapping(span)].first() else {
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
        let next = self.next_version();
        self.upload().await?;
        self.read_replacements().await?;
        self.existing.extend(self.uncommitted.drain(..));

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
        let used = used_names(&self.index, &next);
        let before = std::mem::replace(&mut self.existing, used);
        let held = std::mem::take(&mut self.held);
        self.base = Some(next);
        self.delete_unused(before.iter().chain(&held)).await
    }

    /// Deletes those of `names` that neither the committed version nor any later one names
    /// (BACKUP-6). The next commit tries again for those that are held (TIER-6).
    pub(super) async fn delete_unused(
        &mut self,
        names: impl Iterator<Item = &String>,
    ) -> Result<(), StoreError> {
        let committed = self.base_number();
        let is_unused = |name: &&String| {
            !self.existing.contains(*name)
                && number_in(name).is_some_and(|number| Some(number) <= committed)
        };
        let unused: Vec<String> = names.filter(is_unused).cloned().collect();

        let is_chunk = |name: &String| name.starts_with(CHUNKS);
        if unused.iter().any(is_chunk) || self.holds.failure.is_some() {
            self.holds.refresh(&self.store).await;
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

    /// Encodes the index, and queues a new layer if the manifest would be too large.
    fn next_version(&mut self) -> BackupVersion {
        let number = self.number();
        let mut layers = vec![];
        if let Some(base) = &mut self.base {
            let is_intact = |it: &ObjectRef| {
                base.bad_copies
                    .iter()
                    .all(|bad| !bad.starts_with(&it.name(INDEX)))
            };
            let intact = base.manifest.layers.iter().copied().take_while(is_intact);
            layers.extend(intact.zip(base.layers.drain(..)));
        }

        let mut changes = layers
            .iter()
            .fold(RowSet::of(&self.index), |rows, (_, layer)| {
                rows.toggled(layer)
            });
        if changes.bytes() > self.chunk_bytes / MANIFESTS_PER_CHUNK {
            while let Some((_, layer)) = layers.pop_if(|(_, it)| it.bytes() <= 2 * changes.bytes())
            {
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
            layers.push((layer, std::mem::take(&mut changes)));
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

/// The names of all chunks and layers of `version`, which has `index`.
fn used_names(index: &BackupIndex, version: &BackupVersion) -> BTreeSet<String> {
    let layers = version.manifest.layers.iter();
    let layers = layers.flat_map(|layer| both_copies(&layer.name(INDEX)));
    index
        .chunks
        .iter()
        .map(ChunkRef::name)
        .chain(layers)
        .collect()
}
