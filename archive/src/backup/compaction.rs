//! Rewrites chunks: merges small ones, and leaves out the records whose trims have expired.

use super::chunk::ChunkRef;
use super::chunk_table::ChunkTable;
use super::cold::ColdChunks;
use super::draft::BackupDraft;
use super::outcome::StoreError;

/// The least number of the newest chunks that are merged into one that is still small.
const MERGED_MIN: usize = 8;
/// The least factor by which such a merge enlarges a chunk. It limits the rewrites of a record.
const GROWTH_MIN: u64 = 4;

/// The neighbouring chunks that are to be rewritten as one, if any.
pub(super) fn next_rewrite(
    chunks: &mut ChunkTable,
    chunk_bytes: u64,
    cold: &ColdChunks,
) -> Option<Vec<ChunkRef>> {
    let is_unreadable = |chunk: &ChunkRef| chunk.is_irreparable || cold.has(chunk);
    if let Some(chunk) = chunks.to_prune().find(|chunk| !is_unreadable(chunk)) {
        return Some(vec![*chunk]);
    }

    // The chunk before the first changed one may have got a small neighbour.
    let before = chunks.below(chunks.merged_to).next();
    let mut merged_to = before.map_or_default(|chunk| chunk.span.start);
    let enough = chunk_bytes / 2;
    let (mut small, mut weight, mut is_due) = (vec![], 0, false);
    for chunk in chunks.above(merged_to) {
        if chunk.weight < enough && !is_unreadable(chunk) {
            small.push(*chunk);
            weight += chunk.weight;
            is_due = weight >= enough;
        } else if small.len() > 1 {
            is_due = true;
        } else {
            (small, weight, merged_to) = (vec![], 0, chunk.span.end);
        }
        if is_due {
            break;
        }
    }
    chunks.merged_to = merged_to;
    if is_due {
        return Some(small);
    }

    // These are the newest chunks, which further ones will follow.
    let start = (0..=small.len().checked_sub(MERGED_MIN)?).find(|start| {
        let total: u64 = small[*start..].iter().map(|chunk| chunk.weight).sum();
        small[*start].weight * GROWTH_MIN <= total
    })?;
    Some(small.split_off(start))
}

/// Replaces `chunks` by one without expired records, unless one is damaged: that is returned.
pub(super) async fn rewrite(
    draft: &mut BackupDraft,
    chunks: &[ChunkRef],
) -> Result<Option<ChunkRef>, StoreError> {
    let kept = draft.index.copied();
    let mut before = vec![];
    for chunk in chunks {
        match draft.read(*chunk).await? {
            Some(entries) => before.extend(entries),
            None => return Ok(Some(*chunk)),
        }
    }

    let after: Vec<_> = before
        .iter()
        .filter_map(|it| it.clone().within(kept))
        .flat_map(|it| it.without_dead(&draft.index.trims.expired))
        .collect();
    if let [chunk] = chunks
        && after == before
    {
        draft.index.chunks.insert(ChunkRef {
            needs_pruning: false,
            ..*chunk
        });
        return Ok(None);
    }

    after.into_iter().for_each(|it| draft.chunk.push(it));
    draft.close_chunk().await?;
    // The next rewrite may read it.
    draft.upload().await?;
    Ok(None)
}
