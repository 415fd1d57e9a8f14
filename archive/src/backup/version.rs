//! Reads the newest committed version of a backup. It changes nothing, and takes no lock.
//!
//! - BACKUP-7 Only the manifest with the highest number counts. An object that it names and that
//!   cannot be read is damage, unless a later manifest exists: then the reader goes on with that.

use std::sync::Arc;

use milonga_client::control::transfer::SavedEntries;
use serde::de::DeserializeOwned;

use super::chunk::ChunkRef;
use super::index::{BackupIndex, IndexHead};
use super::key_id::KeyId;
use super::manifest::{IndexRows, Manifest, RowSet};
use super::object::{
    self, CHUNKS, INDEX, MANIFESTS, ObjectRef, both_copies, manifest_name, names_from, number_in,
};
use super::outcome::StoreError;
use super::shared_store::SharedStore;

/// Attempts at a step with which another process interferes.
pub(super) const ATTEMPTS: u32 = 16;
/// Requests for chunks that are in flight at once.
pub(super) const TRANSFERS: usize = 4;

/// A manifest, with the content of its layers.
pub(super) struct BackupVersion {
    pub(super) number: u64,
    pub(super) manifest: Manifest,
    pub(super) layers: Vec<Arc<RowSet>>,
    /// The sum of its layers and changes.
    pub(super) rows: IndexRows,
    /// The copies of the manifest or a layer that cannot be read.
    pub(super) bad_copies: Vec<String>,
}

/// A version that was read before. A later one costs only the layers that the two do not share.
#[derive(Clone, Copy)]
pub(super) struct KnownVersion<'a> {
    pub(super) version: &'a BackupVersion,
    /// Selects the shared layers that are downloaded all the same, to find damage.
    pub(super) rereads: &'a (dyn Fn(&ObjectRef) -> bool + Sync),
}

impl BackupVersion {
    /// Reads the newest version, if any was committed. It refuses a backup whose other objects show
    /// that it has lost a later manifest.
    pub(super) async fn read_checked(
        store: &SharedStore,
        known: Option<KnownVersion<'_>>,
    ) -> Result<Option<Self>, StoreError> {
        // An object is written only once the manifest before its own exists.
        let newest = newest_number(store).await?;
        let unexpected = newest.map_or(1, |newest| newest.saturating_add(2));
        let mut proven = None;
        for folder in [CHUNKS, INDEX] {
            let after = names_from(folder, unexpected);
            let listed = store.list_from(folder, &after).await?.objects.into_keys();
            let numbers = listed.filter_map(|name| number_in(&name)?.checked_sub(1));
            proven = proven.max(numbers.max());
        }
        Self::read(store, proven, known).await
    }

    /// Reads the newest version, if any was committed. One of the number `proven` has existed.
    pub(super) async fn read(
        store: &SharedStore,
        proven: Option<u64>,
        known: Option<KnownVersion<'_>>,
    ) -> Result<Option<Self>, StoreError> {
        let mut failed = None;
        for _ in 0..ATTEMPTS {
            let Some(number) = newest_number(store).await?.max(proven) else {
                return Ok(None);
            };
            let number = skip_to_unlisted(store, number).await?;
            match Self::read_number(store, number, known).await {
                Err(StoreError::DamagedIndex(_)) if failed != Some(number) => failed = Some(number),
                read => return read.map(Some),
            }
        }
        Err(StoreError::Superseded)
    }

    /// Reads the newest index, without a listing of the chunks.
    pub(super) async fn read_index(store: &SharedStore) -> Result<Option<BackupIndex>, StoreError> {
        let version = Self::read(store, None, None).await?;
        version.map(|it| it.index(store)).transpose()
    }

    async fn read_number(
        store: &SharedStore,
        number: u64,
        known: Option<KnownVersion<'_>>,
    ) -> Result<Self, StoreError> {
        let mut bad_copies = vec![];
        let manifest: Manifest =
            read_either(store, &manifest_name(number), |_| true, &mut bad_copies).await?;

        let mut layers = vec![];
        for layer in &manifest.layers {
            let name = layer.name(INDEX);
            let shared = known.filter(|known| !(known.rereads)(layer));
            // It must still exist, or records would be offloaded to an archive without an index.
            if let Some(rows) = shared.and_then(|known| known.version.layer(layer))
                && has_both_copies(store, layer).await?
            {
                layers.push(Arc::clone(rows));
                continue;
            }

            let is_expected = |object: &[u8]| layer.matches(object);
            let rows = read_either(store, &name, is_expected, &mut bad_copies).await?;
            layers.push(Arc::new(rows));
        }

        let mut version = Self {
            number,
            manifest,
            layers,
            rows: IndexRows::default(),
            bad_copies,
        };
        let rows = match known.map(|known| known.version) {
            Some(known) => {
                let change = (version.changes_beyond(&known.manifest.layers))
                    .toggled(&known.changes_beyond(&version.manifest.layers));
                known.rows.clone().toggled(&change)
            }
            None => IndexRows::default().toggled(&version.changes_beyond(&[])),
        };
        version.rows = rows.ok_or_else(|| StoreError::DamagedIndex(manifest_name(number)))?;
        Ok(version)
    }

    /// The layers with their content, oldest first.
    pub(super) fn layers(&self) -> impl DoubleEndedIterator<Item = (&ObjectRef, &Arc<RowSet>)> {
        self.manifest.layers.iter().zip(&self.layers)
    }

    fn layer(&self, wanted: &ObjectRef) -> Option<&Arc<RowSet>> {
        (self.layers()).find_map(|(layer, rows)| (layer == wanted).then_some(rows))
    }

    /// The sum of its changes, and of its layers other than `shared`.
    pub(super) fn changes_beyond(&self, shared: &[ObjectRef]) -> RowSet {
        let own = self.layers().filter(|(layer, _)| !shared.contains(layer));
        own.rfold(self.manifest.changes.clone(), |sum, (_, rows)| {
            sum.toggled(rows)
        })
    }

    /// The names of both copies of its layers.
    pub(super) fn layer_names(&self) -> impl Iterator<Item = String> {
        (self.manifest.layers.iter()).flat_map(|layer| both_copies(&layer.name(INDEX)))
    }

    /// The index, if `store` has the keys of all its chunks. A writer that went on without one
    /// would report a backup that cannot be restored.
    pub(super) fn index(&self, store: &SharedStore) -> Result<BackupIndex, StoreError> {
        let index = self.rows.to_index(self.manifest.head);
        let index = index.ok_or_else(|| StoreError::DamagedIndex(manifest_name(self.number)))?;

        let is_missing = |key: &KeyId| store.keys().is_none_or(|it| !it.has(*key));
        match self.rows.chunks.keys().find(is_missing) {
            Some(key) => Err(StoreError::MissingKey(key)),
            None => Ok(index),
        }
    }
}

/// True if both copies of `layer` exist, and end with its checksum.
async fn has_both_copies(store: &SharedStore, layer: &ObjectRef) -> Result<bool, StoreError> {
    for name in both_copies(&layer.name(INDEX)) {
        let found = store.read_range(&name, layer.checksum_range()).await?;
        if !found.is_some_and(|found| layer.has_checksum(&found)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The head of the newest manifest, if there is one. It reads no layer.
pub(super) async fn read_head(store: &SharedStore) -> Result<Option<IndexHead>, StoreError> {
    let mut failed = None;
    for _ in 0..ATTEMPTS {
        // A listing may miss both a new manifest and the one that this replaces.
        let number = newest_number(store).await?;
        let found = match number {
            Some(number) => read_either(store, &manifest_name(number), |_| true, &mut vec![])
                .await
                .map(|manifest: Manifest| Some(manifest.head)),
            None => Ok(None),
        };
        match found {
            Ok(None) | Err(StoreError::DamagedIndex(_)) if failed != Some(number) => {
                failed = Some(number);
            }
            found => return found,
        }
    }
    Err(StoreError::Superseded)
}

/// Reads both copies of `name`. The second counts first: only a writer that has won creates it.
pub(super) async fn read_either<T: DeserializeOwned>(
    store: &SharedStore,
    name: &str,
    is_expected: impl Fn(&[u8]) -> bool,
    bad_copies: &mut Vec<String>,
) -> Result<T, StoreError> {
    let [first, second] = both_copies(name);
    let (one, other) = (store.get(&first).await?, store.get(&second).await?);

    for (object, other_name) in [(&other, first), (&one, second)] {
        if let Some(object) = object
            && is_expected(object)
            && let Some(decoded) = object::decode(name, object, store.keys())?
        {
            if one != other {
                bad_copies.push(other_name);
            }
            return Ok(decoded);
        }
    }
    Err(StoreError::DamagedIndex(name.to_owned()))
}

pub(super) async fn newest_number(store: &SharedStore) -> Result<Option<u64>, StoreError> {
    Ok(store
        .list(MANIFESTS)
        .await?
        .keys()
        .filter_map(|it| number_in(it))
        .max())
}

/// The last of the manifests that follow `number`, in case the store's listing has ended early.
async fn skip_to_unlisted(store: &SharedStore, mut number: u64) -> Result<u64, StoreError> {
    for _ in 0..ATTEMPTS {
        let next = number.saturating_add(1);
        if store.get(&manifest_name(next)).await?.is_none() {
            break;
        }
        number = next;
    }
    Ok(number)
}

/// The entries of `chunk`; `None` if it is missing or damaged.
pub(super) async fn read_chunk(
    store: &SharedStore,
    chunk: ChunkRef,
) -> Result<Option<Vec<SavedEntries>>, StoreError> {
    match store.get(&chunk.name()).await? {
        Some(object) => chunk.decode(&object, store.keys()),
        None => Ok(None),
    }
}
