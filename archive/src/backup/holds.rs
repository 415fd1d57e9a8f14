//! Holds: the objects by which restored clusters keep the chunks that they read in an archive.
//!
//! ```text
//! restore    create the hold ─▶ the newest manifest still has all its chunks? ─▶ begin the cluster
//! writer     commit ─▶ list the holds ─▶ delete the chunks that neither names
//! ```
//! A hold has the index up to the end of its restore. So its cluster never reads a manifest again,
//! and is not affected by what the original merges, prunes or repairs. No hold expires: a cluster
//! that is only stopped would lose records.
//!
//! - TIER-6 No writer deletes a chunk of a hold that a restore has confirmed. A commit that drops
//!   the chunk comes after that confirmation, so its listing has the hold.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use milonga_client::{Log, Position, Span};
use milonga_wire::{ClusterId, Identity};
use serde::{Deserialize, Serialize};

use super::chunk::ChunkRef;
use super::index::{BackupIndex, IndexHead};
use super::manifest::RowSet;
use super::object::{HOLDS, ObjectEncoder, both_copies};
use super::outcome::StoreError;
use super::shared_store::SharedStore;
use super::store::create_own;
use super::version::{BackupVersion, read_either};
use crate::times::format_seconds;

/// The description of a hold. Only its id is known if it cannot be read.
#[derive(Clone, Debug, Serialize)]
pub struct HoldSummary {
    /// Its id, which the status of its cluster shows, too.
    pub id: Identity,
    /// The restored cluster.
    pub cluster: Option<ClusterId>,
    /// The time of the restore, as in RFC 3339.
    pub created: Option<String>,
    /// The end of the restore. It keeps all chunks below.
    pub end: Option<u64>,
}

/// The content of a hold's object.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredHold {
    cluster: ClusterId,
    created_ms: u64,
    head: IndexHead,
    rows: RowSet,
}

impl StoredHold {
    /// Reads the hold `id`; `None` if both copies are missing or damaged.
    pub(super) async fn read(
        store: &SharedStore,
        id: Identity,
    ) -> Result<Option<Self>, StoreError> {
        match read_either(store, &hold_name(id), |_| true, &mut vec![]).await {
            Ok(hold) => Ok(Some(hold)),
            Err(StoreError::DamagedIndex(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Like [`StoredHold::read`], but also `None` if it takes another key or program.
    async fn try_read(store: &SharedStore, id: Identity) -> Result<Option<Self>, StoreError> {
        match Self::read(store, id).await {
            Err(
                StoreError::MissingKey(_) | StoreError::NotEncrypted | StoreError::OtherFormat(_),
            ) => Ok(None),
            read => read,
        }
    }

    /// Its index; `None` if that is damaged.
    pub(super) fn index(&self) -> Option<BackupIndex> {
        self.rows.to_index(self.head)
    }
}

pub(super) fn hold_name(id: Identity) -> String {
    format!("{HOLDS}/{id}")
}

/// Holds the chunks of `index` below `end` for the cluster of `log`. Returns the id of the hold,
/// unless a writer has replaced one of those chunks meanwhile (TIER-6).
pub(super) async fn create_hold(
    log: &Log,
    store: &SharedStore,
    mut index: BackupIndex,
    end: Position,
) -> Result<Option<Identity>, StoreError> {
    // The original must be able to read it, and may lack the first key of the restore.
    let original_key = index.chunks.last().and_then(|it| it.key);
    let keys = store.keys().map(|it| it.preferring(original_key));

    index.head.end = end;
    let later = index
        .chunks
        .above(end)
        .find(|chunk| chunk.span.start >= end);
    if let Some(later) = later.map(|chunk| Span::new(chunk.span.start, Position(u64::MAX))) {
        index.chunks.remove(later);
    }
    let hold = StoredHold {
        cluster: log.caller().cluster,
        created_ms: log.host().clock.wall_ms(),
        head: index.head,
        rows: RowSet::of(&index),
    };

    let random = &log.host().random;
    let encoder = ObjectEncoder {
        keys: keys.as_ref(),
        salt: [random.id(), random.id()],
    };
    let id = Identity(random.id());
    let bytes = encoder.encode(&hold_name(id), &hold);

    let confirmed = async {
        for name in both_copies(&hold_name(id)) {
            if !create_own(&**store, &name, bytes.clone()).await? {
                return Ok(false);
            }
        }
        let newest = BackupVersion::read_index(store).await?;
        Ok(newest.is_some_and(|newest| index.chunks.iter().all(|it| newest.has_chunk(*it))))
    };
    let confirmed: Result<bool, StoreError> = confirmed.await;
    if !matches!(confirmed, Ok(true)) {
        // One that stays costs only space, and is listed.
        let _ = release_hold(store, id).await;
    }
    Ok(confirmed?.then_some(id))
}

/// True if a copy of the hold `id` exists.
pub(super) async fn has_hold(store: &SharedStore, id: Identity) -> Result<bool, StoreError> {
    for name in both_copies(&hold_name(id)) {
        if store.read_range(&name, 0..1).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Deletes the hold `id`, and returns false if there was none. The original may then delete the
/// chunks that only this hold has kept, so a cluster that still reads them loses those records.
///
/// # Errors
/// [`StoreError`]. One of its two copies may be left; repeat the call.
pub async fn release_hold(store: &SharedStore, id: Identity) -> Result<bool, StoreError> {
    let exists = list_ids(store).await?.contains(&id);
    if exists {
        for name in both_copies(&hold_name(id)) {
            store.delete(&name).await?;
        }
    }
    Ok(exists)
}

async fn list_ids(store: &SharedStore) -> Result<BTreeSet<Identity>, StoreError> {
    let id_of = |name: String| {
        let (_, file) = name.split_once('/')?;
        file.trim_end_matches(".copy").parse().ok()
    };
    let listed = store.list(HOLDS).await?;
    Ok(listed.into_keys().filter_map(id_of).collect())
}

/// Describes all holds in `store`.
pub(super) async fn list_holds(store: &SharedStore) -> Result<Vec<HoldSummary>, StoreError> {
    let mut summaries = vec![];
    for id in list_ids(store).await? {
        let hold = StoredHold::try_read(store, id).await?;
        summaries.push(HoldSummary {
            id,
            cluster: hold.as_ref().map(|it| it.cluster),
            created: hold.as_ref().map(|it| format_seconds(it.created_ms)),
            end: hold.map(|it| it.head.end.0),
        });
    }
    Ok(summaries)
}

/// The names of the chunks of each hold, as a writer has last listed them.
#[derive(Default)]
pub(super) struct HeldChunks {
    names: BTreeMap<Identity, BTreeSet<String>>,
    /// The reason why not all holds are known. All chunks count as held then.
    pub(super) failure: Option<String>,
}

impl HeldChunks {
    /// Lists the holds, and reads the new ones. Call it after the commit (TIER-6). Returns true if
    /// chunks that counted as held may be free now.
    ///
    /// Other clusters write the holds, so no failure here may stop the copies of this one.
    pub(super) async fn refresh(&mut self, store: &SharedStore) -> bool {
        let before: Vec<Identity> = self.names.keys().copied().collect();
        let failure = self.read_all(store).await.err();
        if let Some(why) = failure.as_ref().filter(|_| failure != self.failure) {
            tracing::warn!(why, "no chunk is deleted");
        }
        let had_failed = std::mem::replace(&mut self.failure, failure).is_some();
        self.failure.is_none()
            && (had_failed || before.iter().any(|id| !self.names.contains_key(id)))
    }

    async fn read_all(&mut self, store: &SharedStore) -> Result<(), String> {
        let ids = list_ids(store).await;
        let ids = ids.map_err(|why| format!("`{HOLDS}/` cannot be listed: {why}"))?;
        self.names.retain(|id, _| ids.contains(id));

        for id in ids {
            if let Entry::Vacant(entry) = self.names.entry(id) {
                let unreadable = |why| format!("`{}` cannot be read: {why}", hold_name(id));
                let hold = StoredHold::read(store, id).await;
                let hold = hold.map_err(|why| unreadable(why.to_string()))?;
                let index = hold.and_then(|it| it.index());
                let index = index.ok_or_else(|| unreadable("it is damaged".to_owned()))?;
                entry.insert(index.chunks.iter().map(ChunkRef::name).collect());
            }
        }
        Ok(())
    }

    /// True if a hold has the chunk of this name, or could have it.
    pub(super) fn has(&self, name: &str) -> bool {
        self.failure.is_some() || self.names.values().any(|it| it.contains(name))
    }
}
