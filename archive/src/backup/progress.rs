//! The moment up to which a backup has its log, for displays. It reads only the manifest.

use milonga_client::Position;
use milonga_wire::{ClusterId, Identity};

use super::index::IndexHead;
use super::outcome::StoreError;
use super::shared_store::SharedStore;
use super::version::read_head;

/// The last finished round of a backup.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BackupProgress {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The identity of the backup.
    pub identity: Identity,
    /// The first position above the backup.
    pub end: Position,
    /// The cluster's time at that end, in milliseconds since 1970.
    pub taken_ms: u64,
}

impl BackupProgress {
    pub(super) fn of(head: IndexHead) -> Option<Self> {
        Some(Self {
            cluster: head.cluster,
            identity: head.identity,
            end: head.end,
            taken_ms: head.taken_ms?,
        })
    }
}

/// Returns `None` if `store` has no finished backup.
///
/// # Errors
/// [`StoreError`].
pub async fn read_progress(store: &SharedStore) -> Result<Option<BackupProgress>, StoreError> {
    Ok(read_head(store).await?.and_then(BackupProgress::of))
}
