//! Compares the objects of a store with the index, a few pages of its listing after each round.
//!
//! It finds chunks that are missing, and the objects that killed writers have left. No copy depends
//! on it, so a round costs the same requests however large the backup is.

use std::collections::BTreeMap;

use milonga_host::Random;

use super::chunk::ChunkRef;
use super::chunk_table::ChunkTable;
use super::draft::BackupDraft;
use super::object::{CHUNKS, INDEX};
use super::outcome::StoreError;
use super::shared_store::SharedStore;

/// The names in one page of a listing, in the stores of all makers.
const PAGE_NAMES: usize = 1_000;

/// A writer's place in the listing of the chunks.
#[derive(Clone, Default)]
pub(super) enum Sweep {
    /// It has not begun.
    #[default]
    New,
    /// It goes on behind this name.
    After {
        name: String,
        /// False if it began in the middle, and so has to start again at the end.
        has_start: bool,
    },
    /// It has seen all names.
    Finished,
}

impl Sweep {
    pub(super) fn is_finished(&self) -> bool {
        matches!(self, Self::Finished)
    }

    /// Begins the next pass, unless one is in progress.
    pub(super) fn renew(&mut self) {
        if self.is_finished() {
            *self = Self::New;
        }
    }

    /// Lists one page, and deletes its unused objects. Returns the chunks that it lacks, or has
    /// with another size. All changes of `draft` must be committed.
    pub(super) async fn step(
        &mut self,
        store: &SharedStore,
        draft: &mut BackupDraft,
        random: &Random,
    ) -> Result<Vec<ChunkRef>, StoreError> {
        let (after, has_start, mut listed) = match self.clone() {
            Self::Finished => return Ok(vec![]),
            Self::After { name, has_start } => (name, has_start, BTreeMap::new()),
            Self::New => {
                let after = choose_start(&draft.index.chunks, random);
                let has_start = after.is_empty();
                (after, has_start, store.list(INDEX).await?)
            }
        };

        let page = store.list_from(CHUNKS, &after).await?;
        let last = page.next.and(page.objects.keys().next_back().cloned());
        listed.extend(page.objects);
        draft.delete_unused(listed.keys()).await?;

        let is_covered = |name: &String| last.as_ref().is_none_or(|last| name <= last);
        let suspects = (draft.chunks_after(&after))
            .take_while(|(name, _)| is_covered(name))
            .filter(|(name, chunk)| listed.get(*name) != Some(&chunk.object.bytes))
            .map(|(_, chunk)| *chunk)
            .collect();

        *self = match last {
            Some(name) => Self::After { name, has_start },
            None if has_start => Self::Finished,
            None => Self::After {
                name: String::new(),
                has_start: true,
            },
        };
        Ok(suspects)
    }
}

/// A random place in a long listing, so that writers which never get through it still cover it.
fn choose_start(chunks: &ChunkTable, random: &Random) -> String {
    if chunks.len() <= PAGE_NAMES {
        return String::new();
    }
    let before = random.below((chunks.len() + PAGE_NAMES) as u64) as usize;
    chunks.iter().nth(before).map_or_default(ChunkRef::name)
}
