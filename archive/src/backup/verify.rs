//! Describes and verifies a backup, without a cluster and without writing.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_client::Span;
use serde::Serialize;

use super::chunk::ChunkRef;
use super::holds::{HoldSummary, list_holds};
use super::index::{BackupSummary, RestorableRange};
use super::object::CHUNKS;
use super::outcome::{OpenBackupError, StoreError};
use super::shared_store::SharedStore;
use super::stored::ChunkReader;
use super::version::BackupVersion;

/// The extent to which chunks are verified.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum VerifyDepth {
    /// Each is listed with its size.
    Sizes,
    /// Each is read and decoded.
    Contents,
}

/// The state of a finished backup.
#[derive(Clone, Debug, Serialize)]
pub struct BackupReport {
    /// Its description.
    #[serde(flatten)]
    pub summary: BackupSummary,
    /// The moments that can be restored, as far as no chunk below them is damaged.
    pub restorable: Vec<RestorableRange>,
    /// The chunks that are missing or damaged.
    pub damaged: Vec<DamagedObject>,
    /// Unreadable copies of the manifest or the index. Their other copies serve, and the next round
    /// replaces them. A writer that has not finished its commit leaves one, too.
    pub bad_copies: Vec<String>,
    /// The restored clusters that read their old records here.
    pub holds: Vec<HoldSummary>,
}

/// A chunk that cannot be read.
#[derive(Clone, Debug, Serialize)]
pub struct DamagedObject {
    /// Its name in the store.
    pub name: String,
    /// Its positions.
    pub span: Span,
}

/// The chunks of a backup that cannot be read, for its writer.
#[derive(Debug, Default)]
pub(crate) struct DamageReport(pub(super) Vec<ChunkRef>);

impl DamageReport {
    /// Reads all chunks, also those of an unfinished round. `progress` is as for [`verify`].
    pub(crate) async fn find(
        store: &SharedStore,
        progress: &(dyn Fn(u64, u64) + Send + Sync),
    ) -> Result<Self, StoreError> {
        Ok(Self(match ChunkReader::open(store).await? {
            Some(mut reader) => reader.find_damaged(progress).await?,
            None => vec![],
        }))
    }

    pub(crate) fn chunks(&self) -> usize {
        self.0.len()
    }
}

/// Verifies the backup in `store`. `progress` gets the number of checked positions, and the total.
///
/// # Errors
/// [`OpenBackupError`] if there is no finished backup, or its index cannot be read.
pub async fn verify(
    store: &SharedStore,
    depth: VerifyDepth,
    progress: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<BackupReport, OpenBackupError> {
    let version = BackupVersion::read_checked(store, None)
        .await?
        .ok_or(OpenBackupError::Unfinished)?;
    let index = Arc::new(version.index(store)?);
    index.check_end(index.head.end, None)?;

    let listed = match depth {
        VerifyDepth::Sizes => store.list(CHUNKS).await?,
        VerifyDepth::Contents => BTreeMap::new(),
    };
    let mut spans = vec![];
    for chunk in index.chunks.iter() {
        if listed.get(&chunk.name()) != Some(&chunk.object.bytes) {
            chunk.span.add_to(&mut spans);
        }
    }

    let mut damaged = vec![];
    for span in spans {
        let found = ChunkReader::new(store, &index, span)
            .find_damaged(progress)
            .await?;
        damaged.extend(found.iter().map(|it| DamagedObject {
            name: it.name(),
            span: it.span,
        }));
    }

    Ok(BackupReport {
        summary: index.summary(),
        restorable: index.restorable(),
        damaged,
        bad_copies: version.bad_copies,
        holds: list_holds(store).await?,
    })
}
