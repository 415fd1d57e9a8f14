//! The moment up to which a backup has its log, for displays. It reads no chunk.

use std::collections::BTreeMap;

use milonga_client::Position;
use milonga_wire::ClusterId;

use super::outcome::StoreError;
use super::store::BackupStore;
use super::version::BackupVersion;

/// The last finished round of a backup.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BackupProgress {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The first position above the backup.
    pub end: Position,
    /// The cluster's time at that end, in milliseconds since 1970.
    pub taken_ms: u64,
}

/// Returns `None` if `store` has no finished backup.
///
/// # Errors
/// [`StoreError`].
pub async fn read_progress(store: &dyn BackupStore) -> Result<Option<BackupProgress>, StoreError> {
    let newest = BackupVersion::read(store, &BTreeMap::new()).await?;
    Ok(newest.and_then(|it| {
        let head = it.manifest.head;
        Some(BackupProgress {
            cluster: head.cluster,
            end: head.end,
            taken_ms: head.taken_ms?,
        })
    }))
}
