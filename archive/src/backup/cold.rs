//! The chunks that a lifecycle rule has moved to cold storage.
//!
//! Such a chunk is intact, and may have records that the log has trimmed. So a writer neither
//! repairs nor rewrites it, and goes on with the others.

use std::collections::BTreeSet;

use super::chunk::ChunkRef;
use super::object::ObjectRef;
use super::outcome::StoreError;
use super::shared_store::SharedStore;

/// The size below which Amazon's rules move no object, unless they are told to.
const MOVED_BYTES_MIN: u64 = 128 << 10;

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
        Some(StoreError::Cold(oldest.name(super::CHUNKS)))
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

    /// Reads a byte of the one of `chunks` that a rule would move first, so that the rule is
    /// noticed before a restore needs that chunk. It forgets all once that has come back.
    pub(super) async fn check(
        &mut self,
        store: &SharedStore,
        chunks: &[ChunkRef],
    ) -> Result<(), StoreError> {
        let used: BTreeSet<_> = chunks.iter().map(|chunk| chunk.object).collect();
        self.0.retain(|object| used.contains(object));

        let rank = |chunk: &&ChunkRef| {
            let is_small = chunk.object.bytes < MOVED_BYTES_MIN;
            (!self.has(chunk), is_small, chunk.object)
        };
        let Some(first) = chunks.iter().min_by_key(rank) else {
            return Ok(());
        };
        let read = store.read_range(&first.name(), 0..1).await;
        if self.note(&[*first], read)?.is_some() {
            self.0.clear();
        }
        Ok(())
    }
}
