//! Rewrites batches of a partition: to compact them, to free the garbage behind them, or after a
//! loss.
//!
//! Each step stores new batches, and then replaces one page of the index. Until then the old
//! batches, which lie below the new ones, keep the stream from being trimmed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use milonga_client::EntryKind;
use milonga_objects::{Object, PlayError};
use milonga_wire::{Position, Span};

use crate::protocol::batch::{self, BatchHeader};
use crate::protocol::error::KafkaError;
use crate::service::partition_handle::{BATCHES_MAX, PartitionHandle};
use crate::state::compaction::{CompactedBatch, Compaction};
use crate::state::index::PageRef;
use crate::state::page::{BatchEntry, BatchSummary, IndexPage, UpdatePlace};
use crate::state::partition::{CompactionRules, Partition, PartitionUpdate};

/// Bytes of the batches that are read in one step.
const STEP_BYTES_MAX: u64 = 6 << 20;
/// Records of a lost range that are read at a time; each may have a megabyte.
const CHECKED_MAX: usize = 16;
/// Bytes that a front end copies while the disks refuse producers. They take the room of offsets
/// and heartbeats, and a large copy frees nothing before it is complete.
const URGENT_BYTES_MAX: usize = 1 << 20;

/// New contents of batches, by their offsets. `None` removes the batch.
type BatchChanges = BTreeMap<u64, Option<Bytes>>;

#[derive(Default)]
pub(crate) struct Compactor {
    /// Bytes that were copied since the disks last had room.
    urgent_bytes: AtomicUsize,
}

impl Compactor {
    /// Removes records with newer ones of the same key, if that is due.
    pub(crate) async fn compact(
        &self,
        partition: &PartitionHandle,
        rules: CompactionRules,
        now_ms: i64,
    ) -> Result<(), KafkaError> {
        let due = partition.look_up(|it, loaded| it.due_compaction(rules, now_ms, loaded));
        let Some(due) = due.await? else {
            return Ok(());
        };
        partition.write_pages(1).await?;
        let mut compaction = Compaction::new(due.tombstones_below, due.last_batch);
        let mut next = Some(due.end);
        while let Some(below) = next {
            let Some(page) = page_below(partition, below).await? else {
                next = compaction.go_back();
                continue;
            };
            let found = take_step(page.batches_below(below).iter().rev());
            next = found.last().map(|it| it.offset);
            let mut changes = BatchChanges::new();
            let mut discarded = vec![];
            for (entry, batch) in read_all(partition, found).await? {
                // Recompressing many batches can take seconds.
                tokio::task::yield_now().await;
                let is_aborted = page.aborted.iter().any(|it| it.has(entry.offset, &batch));
                let rest = match compaction.compact(entry.offset, &batch, is_aborted) {
                    CompactedBatch::Same => continue,
                    CompactedBatch::Smaller(batch) => Some(batch),
                    CompactedBatch::Empty => None,
                };
                changes.insert(entry.offset, rest);
                discarded.push(entry);
            }
            self.rewrite(partition, &page, changes, &discarded).await?;
        }
        let done = due.finish(compaction.is_complete(), compaction.first_tombstone());
        partition.update(&done).await
    }

    /// Copies the batches that keep the garbage of compactions in the stream, if that is due.
    pub(crate) async fn relocate(&self, partition: &PartitionHandle) -> Result<(), KafkaError> {
        let Some(below) = partition.view.read_stale(Partition::due_relocation) else {
            return Ok(());
        };
        partition.write_pages(1).await?;
        loop {
            let page = partition.look_up(|it, loaded| {
                let first = it
                    .index()
                    .pages()
                    .iter()
                    .find(|it| it.batches.lowest < below);
                first.map(|it| loaded.get(it).cloned()).transpose()
            });
            let Some(page) = page.await? else {
                return Ok(());
            };
            let found = take_step(page.batches.iter().filter(|it| it.place.position < below));
            let stored = read_all(partition, found).await?.into_iter();
            let copies = stored.map(|(entry, batch)| (entry.offset, Some(batch)));
            self.rewrite(partition, &page, copies.collect(), &[])
                .await?;
        }
    }

    /// Replaces the batches and pages that were declared lost after a snapshot had listed them.
    /// Consumers and compactions would stop at them.
    pub(crate) async fn give_up_lost(&self, partition: &PartitionHandle) -> Result<(), KafkaError> {
        let decided = partition
            .view
            .log()
            .layout()
            .await
            .map_err(PlayError::from)?;
        let spans = &decided.layout.lost;
        if *partition.checked_losses.lock() == *spans {
            return Ok(());
        }
        partition.view.sync().await?;
        partition.write_pages(1).await?;
        let (pages, tail) = partition
            .view
            .read_local(|it| (it.index().pages().clone(), it.index().tail_summary()))?;
        for name in &pages {
            if !overlaps(spans, name.batches.lowest, name.place.position) {
                continue;
            }
            if !find_lost(partition, spans, name, vec![name.place])
                .await?
                .is_empty()
            {
                self.give_up_page(partition, name).await?;
                continue;
            }
            let page = partition
                .look_up(|_, loaded| loaded.get(name).cloned())
                .await?;
            let places = page.batches.iter().map(|it| it.place).collect();
            let lost = find_lost(partition, spans, name, places).await?;
            let lost = || page.batches.iter().filter(|it| lost.contains(&it.place));
            let changes = lost()
                .map(|it| (it.offset, Some(page.substitute(it))))
                .collect();
            self.rewrite(partition, &page, changes, &[]).await?;
            if let Some(lost) = BatchSummary::of(lost()) {
                report_loss(partition, &lost);
            }
        }
        // Batches of open transactions are in no page yet.
        if tail.is_none_or(|it| !overlaps(spans, it.lowest, Position(u64::MAX))) {
            partition.checked_losses.lock().clone_from(spans);
        }
        Ok(())
    }

    /// Replaces all batches of a lost page. See [`IndexPage::substitute`] for those that remain.
    async fn give_up_page(
        &self,
        partition: &PartitionHandle,
        name: &PageRef,
    ) -> Result<(), KafkaError> {
        let lost = name.batches;
        let before = page_below(partition, lost.first).await?.unwrap_or_default();
        let mut batches = BTreeMap::from([(lost.end - 1, batch::placeholder(1, lost.latest_ms))]);
        for aborted in &before.aborted {
            if (lost.first..lost.end).contains(&aborted.marker) {
                batches.insert(
                    aborted.marker,
                    batch::marker(aborted.producer, 0, false, lost.latest_ms),
                );
            }
        }
        let stored = self.store(partition, batches.into_iter().collect()).await?;
        let page = IndexPage::new(stored, &before.aborted);
        partition
            .update(&PartitionUpdate::page(lost, &page, &[]))
            .await?;
        report_loss(partition, &lost);
        Ok(())
    }

    /// Changes batches of a page. Those in `discarded` count as garbage.
    async fn rewrite(
        &self,
        partition: &PartitionHandle,
        page: &IndexPage,
        changes: BatchChanges,
        discarded: &[BatchEntry],
    ) -> Result<(), KafkaError> {
        let Some(old) = BatchSummary::of(&page.batches).filter(|_| !changes.is_empty()) else {
            return Ok(());
        };
        let mut batches = page.batches.clone();
        batches.retain(|it| !changes.contains_key(&it.offset));
        let new = changes
            .into_iter()
            .filter_map(|(offset, it)| Some((offset, it?)))
            .collect();
        batches.extend(self.store(partition, new).await?);
        batches.sort_unstable_by_key(|it| it.offset);
        let page = IndexPage::new(batches, &page.aborted);
        partition
            .update(&PartitionUpdate::page(old, &page, discarded))
            .await
    }

    /// Writes batches for these offsets into the log.
    async fn store(
        &self,
        partition: &PartitionHandle,
        batches: Vec<(u64, Bytes)>,
    ) -> Result<Vec<BatchEntry>, KafkaError> {
        match append_all(partition, &batches, false).await {
            Err(KafkaError::DiskFull) => {
                let bytes: usize = batches.iter().map(|(_, batch)| batch.len()).sum();
                if self.urgent_bytes.load(Ordering::Relaxed) + bytes > URGENT_BYTES_MAX {
                    return Err(KafkaError::DiskFull);
                }
                self.urgent_bytes.fetch_add(bytes, Ordering::Relaxed);
                append_all(partition, &batches, true).await
            }
            Ok(stored) if !stored.is_empty() => {
                self.urgent_bytes.store(0, Ordering::Relaxed);
                Ok(stored)
            }
            result => result,
        }
    }
}

async fn append_all(
    partition: &PartitionHandle,
    mut batches: &[(u64, Bytes)],
    is_urgent: bool,
) -> Result<Vec<BatchEntry>, KafkaError> {
    let space = Partition::space(&PartitionUpdate::Store {
        batch: Bytes::new(),
        is_urgent,
    });
    let mut entries = vec![];
    while !batches.is_empty() {
        let mut records = vec![];
        for (_, batch) in batches.iter().take(BATCHES_MAX) {
            let batch = batch.clone();
            let record = partition
                .view
                .record(&PartitionUpdate::Store { batch, is_urgent });
            let record = record.map_err(|_| KafkaError::BatchTooLarge)?;
            records.push(record);
        }
        let written = partition.view.update_batch(&records, space).await;
        for ((offset, batch), written) in batches.iter().zip(written) {
            let header = BatchHeader::parse(batch).ok_or(KafkaError::CorruptBatch)?;
            let place = UpdatePlace::at(written?.0);
            entries.push(BatchEntry::new(*offset, place, &header, batch.len()));
        }
        batches = &batches[records.len()..];
    }
    Ok(entries)
}

async fn page_below(
    partition: &PartitionHandle,
    offset: u64,
) -> Result<Option<IndexPage>, KafkaError> {
    let page = partition.look_up(|it, loaded| {
        let Some(name) = it.index().page_below(offset) else {
            return Ok(None);
        };
        let before = it.index().page_below(name.batches.first);
        let mut page = loaded.get(&name)?.clone();
        page.forget_empty_aborts(before.map_or(0, |it| it.batches.end));
        Ok(Some(page))
    });
    page.await
}

/// The first batches, as many as one step reads.
fn take_step<'a>(batches: impl Iterator<Item = &'a BatchEntry>) -> Vec<BatchEntry> {
    let mut bytes = 0;
    let has_room = |batch: &BatchEntry| {
        let before = bytes;
        bytes += u64::from(batch.bytes);
        before < STEP_BYTES_MAX
    };
    batches.copied().take_while(has_room).collect()
}

async fn read_all(
    partition: &PartitionHandle,
    found: Vec<BatchEntry>,
) -> Result<Vec<(BatchEntry, Bytes)>, KafkaError> {
    let count = found.len();
    let stored = partition.stored_batches(found).await?;
    (stored.len() == count)
        .then_some(stored)
        .ok_or(KafkaError::NotReadable)
}

fn overlaps(spans: &[Span], lowest: Position, highest: Position) -> bool {
    spans
        .iter()
        .any(|it| it.start <= highest && lowest < it.end)
}

/// The updates among `places` that were lost in `spans`. A lost range may have survivors.
async fn find_lost(
    partition: &PartitionHandle,
    spans: &[Span],
    page: &PageRef,
    mut places: Vec<UpdatePlace>,
) -> Result<BTreeSet<UpdatePlace>, KafkaError> {
    // The further records of a large update lie between its position and the page.
    places.retain(|it| overlaps(spans, it.position, page.place.position));
    let mut lost = BTreeSet::new();
    for some in places.chunks(CHECKED_MAX) {
        let positions: BTreeSet<_> = some.iter().map(|it| it.position).collect();
        let read = partition
            .view
            .log()
            .read_each(&Vec::from_iter(positions))
            .await;
        for entry in read.map_err(PlayError::from)? {
            // Units collect junk, too. If the update was replaced, the rewrite fails (KAFKA-20).
            if entry.kind != EntryKind::Trimmed
                && partition.view.updates_at(&entry).await?.is_none()
            {
                lost.extend(some.iter().filter(|it| it.position == entry.position));
            }
        }
    }
    Ok(lost)
}

fn report_loss(partition: &PartitionHandle, lost: &BatchSummary) {
    tracing::warn!(
        topic = partition.topic,
        from = lost.first,
        batches = lost.count,
        "consumers skip records that were declared lost"
    );
}
