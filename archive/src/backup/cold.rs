//! The chunks that a lifecycle rule has moved to cold storage.
//!
//! Such a chunk is intact, and may have records that the log has trimmed. So a writer neither
//! repairs nor rewrites it, and goes on with the others.

use std::collections::BTreeSet;

use milonga_client::Position;

use super::chunk::ChunkRef;
use super::draft::BackupDraft;
use super::object::{CHUNKS, ObjectRef};
use super::outcome::StoreError;
use super::shared_store::SharedStore;

/// The size below which Amazon's rules move no object, unless they are told to.
const MOVED_BYTES_MIN: u64 = 128 << 10;
/// The number of the oldest chunks among which one of that size is sought.
const OLDEST_COMPARED: usize = 1_000;

/// Those that a writer has met.
#[derive(Default)]
pub(super) struct ColdChunks(BTreeSet<ObjectRef>);

impl ColdChunks {
    pub(super) fn has(&self, chunk: &ChunkRef) -> bool {
        self.0.contains(&chunk.object)
    }

    /// The error of a read of the oldest, if there are any.
    pub(super) fn failure(&self) -> Option<StoreError> {
        let oldest = self.0.first()?;
        Some(StoreError::Cold(oldest.name(CHUNKS)))
    }

    /// Passes on the outcome of reads of `chunks`. If one was cold, it notes that and gives `None`.
    pub(super) fn note<T>(
        &mut self,
        chunks: &[ChunkRef],
        outcome: Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        if let Err(StoreError::Cold(name)) = &outcome
            && let Some(chunk) = chunks.iter().find(|chunk| chunk.name() == *name)
        {
            self.0.insert(chunk.object);
            return Ok(None);
        }
        outcome.map(Some)
    }

    /// Reads a byte of the chunk of `draft` that a rule would move first, so that the rule is
    /// noticed before a restore needs that chunk. It forgets all once that has come back.
    pub(super) async fn check(
        &mut self,
        store: &SharedStore,
        draft: &mut BackupDraft,
    ) -> Result<(), StoreError> {
        self.0.retain(|object| draft.uses(&object.name(CHUNKS)));

        let oldest = draft.chunks_after("").take(OLDEST_COMPARED);
        let unmoved = oldest.map(|(_, chunk)| chunk.object);
        let rank = |object: &ObjectRef| (object.bytes < MOVED_BYTES_MIN, *object);
        let first = self.0.iter().copied().min_by_key(rank);
        let Some(first) = first.or_else(|| unmoved.min_by_key(rank)) else {
            return Ok(());
        };

        match store.read_range(&first.name(CHUNKS), 0..1).await {
            Err(StoreError::Cold(_)) => _ = self.0.insert(first),
            Err(error) => return Err(error),
            Ok(_) if self.0.is_empty() => {}
            Ok(_) => {
                self.0.clear();
                draft.index.chunks.merged_to = Position::FIRST;
            }
        }
        Ok(())
    }
}
