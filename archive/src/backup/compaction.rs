//! Rewrites chunks: merges small ones, and leaves out the records whose trims have expired.

use super::chunk::ChunkRef;
use super::cold::ColdChunks;
use super::draft::BackupDraft;
use super::outcome::StoreError;

/// The least number of the newest chunks that are merged into one that is still small.
const MERGED_MIN: usize = 8;
/// The least factor by which such a merge enlarges a chunk. It limits the rewrites of a record.
const GROWTH_MIN: u64 = 4;

/// The neighbouring chunks that are to be rewritten as one, if any.
pub(super) fn next_rewrite<'a>(
    chunks: &'a [ChunkRef],
    chunk_bytes: u64,
    cold: &ColdChunks,
) -> Option<&'a [ChunkRef]> {
    let is_unreadable = |chunk: &ChunkRef| chunk.is_irreparable || cold.has(chunk);
    if let Some(chunk) = chunks
        .iter()
        .find(|chunk| chunk.needs_pruning && !is_unreadable(chunk))
    {
        return Some(std::slice::from_ref(chunk));
    }

    let enough = chunk_bytes / 2;
    let mut groups = chunks.split(|chunk| chunk.weight >= enough || is_unreadable(chunk));
    let newest = groups.next_back()?;
    if let Some(small) = groups.find(|it| it.len() > 1) {
        return prefix_of_weight(small, enough).or(Some(small));
    }
    prefix_of_weight(newest, enough).or_else(|| {
        let starts = 0..=newest.len().checked_sub(MERGED_MIN)?;
        starts.map(|start| &newest[start..]).find(|merged| {
            let total: u64 = merged.iter().map(|it| it.weight).sum();
            merged[0].weight * GROWTH_MIN <= total
        })
    })
}

fn prefix_of_weight(chunks: &[ChunkRef], weight: u64) -> Option<&[ChunkRef]> {
    let mut total = 0;
    let last = chunks.iter().position(|it| {
        total += it.weight;
        total >= weight
    })?;
    Some(&chunks[..=last])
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
        let at = draft.index.overlapping(chunk.span).start;
        draft.index.chunks[at].needs_pruning = false;
        return Ok(None);
    }

    after.into_iter().for_each(|it| draft.chunk.push(it));
    draft.close_chunk().await?;
    // The next rewrite may read it.
    draft.upload().await?;
    Ok(None)
}
