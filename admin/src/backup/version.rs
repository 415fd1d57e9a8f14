//! Reads the newest committed version of a backup. It changes nothing, and takes no lock.
//!
//! - BACKUP-7 Only the manifest with the highest number counts. An object that it names and that
//!   cannot be read is damage, unless a later manifest exists: then the reader goes on with that.

use std::collections::BTreeMap;

use milonga_client::control::transfer::SavedEntries;
use serde::de::DeserializeOwned;

use super::chunk::ChunkRef;
use super::index::BackupIndex;
use super::manifest::{Manifest, RowSet};
use super::object::{self, CHUNKS, INDEX, MANIFESTS, both_copies, manifest_name, number_in};
use super::outcome::StoreError;
use super::store::BackupStore;

/// Attempts at a step with which another process interferes.
pub(super) const ATTEMPTS: u32 = 16;
/// Requests for chunks that are in flight at once.
pub(super) const TRANSFERS: usize = 4;

/// A manifest, with the content of its layers.
pub(super) struct BackupVersion {
    pub(super) number: u64,
    pub(super) manifest: Manifest,
    pub(super) layers: Vec<RowSet>,
    /// The copies of the manifest or a layer that cannot be read.
    pub(super) bad_copies: Vec<String>,
}

impl BackupVersion {
    /// Reads the newest version, if any was committed. `listed` is an earlier [`list_objects`].
    pub(super) async fn read(
        store: &dyn BackupStore,
        listed: &BTreeMap<String, u64>,
    ) -> Result<Option<Self>, StoreError> {
        // An object is written only once the manifest before its own exists.
        let proven = listed
            .keys()
            .filter_map(|it| number_in(it)?.checked_sub(1))
            .max();

        let mut failed = None;
        for _ in 0..ATTEMPTS {
            let Some(number) = newest_number(store).await?.max(proven) else {
                return Ok(None);
            };
            let number = skip_to_unlisted(store, number).await?;
            match Self::read_number(store, number).await {
                Err(StoreError::DamagedIndex(_)) if failed != Some(number) => failed = Some(number),
                read => return read.map(Some),
            }
        }
        Err(StoreError::Superseded)
    }

    async fn read_number(store: &dyn BackupStore, number: u64) -> Result<Self, StoreError> {
        let mut bad_copies = vec![];
        let manifest: Manifest =
            read_either(store, &manifest_name(number), |_| true, &mut bad_copies).await?;

        let mut layers = vec![];
        for layer in &manifest.layers {
            layers.push(
                read_either(
                    store,
                    &layer.name(INDEX),
                    |it| layer.matches(it),
                    &mut bad_copies,
                )
                .await?,
            );
        }
        Ok(Self {
            number,
            manifest,
            layers,
            bad_copies,
        })
    }

    pub(super) fn rows(&self) -> RowSet {
        self.layers
            .iter()
            .rfold(self.manifest.changes.clone(), |rows, layer| {
                rows.toggled(layer)
            })
    }

    pub(super) fn index(&self) -> Result<BackupIndex, StoreError> {
        self.rows()
            .to_index(self.manifest.head)
            .ok_or_else(|| StoreError::DamagedIndex(manifest_name(self.number)))
    }
}

/// Reads both copies of `name`. The second counts first: only a writer that has won creates it.
async fn read_either<T: DeserializeOwned>(
    store: &dyn BackupStore,
    name: &str,
    is_expected: impl Fn(&[u8]) -> bool,
    bad_copies: &mut Vec<String>,
) -> Result<T, StoreError> {
    let [first, second] = both_copies(name);
    let (one, other) = (store.get(&first).await?, store.get(&second).await?);

    for (object, other_name) in [(&other, first), (&one, second)] {
        if let Some(object) = object
            && is_expected(object)
            && let Some((head, _)) = object::decode(name, object)?
        {
            if one != other {
                bad_copies.push(other_name);
            }
            return Ok(head);
        }
    }
    Err(StoreError::DamagedIndex(name.to_owned()))
}

pub(super) async fn newest_number(store: &dyn BackupStore) -> Result<Option<u64>, StoreError> {
    Ok(store
        .list(MANIFESTS)
        .await?
        .keys()
        .filter_map(|it| number_in(it))
        .max())
}

/// The last of the manifests that follow `number`, in case the store's listing has ended early.
async fn skip_to_unlisted(store: &dyn BackupStore, mut number: u64) -> Result<u64, StoreError> {
    for _ in 0..ATTEMPTS {
        let next = number.saturating_add(1);
        if store.get(&manifest_name(next)).await?.is_none() {
            break;
        }
        number = next;
    }
    Ok(number)
}

/// The names and sizes of all chunks and layers.
pub(super) async fn list_objects(
    store: &dyn BackupStore,
) -> Result<BTreeMap<String, u64>, StoreError> {
    let mut listed = store.list(CHUNKS).await?;
    listed.extend(store.list(INDEX).await?);
    Ok(listed)
}

/// The entries of `chunk`; `None` if it is missing or damaged.
pub(super) async fn read_chunk(
    store: &dyn BackupStore,
    chunk: ChunkRef,
) -> Result<Option<Vec<SavedEntries>>, StoreError> {
    let name = chunk.name();
    let Some(object) = store
        .get(&name)
        .await?
        .filter(|it| chunk.object.matches(it))
    else {
        return Ok(None);
    };
    Ok(
        object::decode(&name, &object)?
            .and_then(|(parts, payloads)| chunk.entries(parts, payloads)),
    )
}
