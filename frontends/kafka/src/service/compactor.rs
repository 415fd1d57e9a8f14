//! Rewrites batches of a partition: to compact them, to free the garbage behind them, or after a
//! loss.
//!
//! Each step stores new batches, and then replaces one page of the index. Until then the old
//! batches, which lie below the new ones, keep the stream from being trimmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::control::caretaking::{ProbedServer, probe_all};
use milonga_client::{EntryKind, Log};
use milonga_host::sync::Mutex;
use milonga_objects::{Object, PlayError};
use milonga_store::topics::config::cleanup_rules::CompactionRules;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::partitions::compaction::{CompactedBatch, Compaction};
use milonga_store::topics::partitions::copy_budget::{CopyBudget, CopyWindow, PostponedBatches};
use milonga_store::topics::partitions::index::PageRef;
use milonga_store::topics::partitions::lost_page::PageBuilder;
use milonga_store::topics::partitions::page::{BatchEntry, BatchSummary, IndexPage, UpdatePlace};
use milonga_store::topics::partitions::partition::{DueCompaction, Partition, PartitionUpdate};
use milonga_store::topics::partitions::partition_handle::{BATCHES_MAX, PartitionHandle};
use milonga_store::topics::records::batch::{self, BatchHeader};
use milonga_wire::{Position, ServerKind, Span};

/// Bytes of the batches that are read in one step.
const STEP_BYTES_MAX: u64 = 6 << 20;
/// Records of a lost range that are read at a time; each may have a megabyte.
const CHECKED_MAX: usize = 16;
/// Bytes that are copied to free one byte of garbage on a full disk.
const FULL_DISK_COST_MAX: u64 = 8;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// New contents of batches, by their offsets. `None` removes the batch.
type BatchChanges = BTreeMap<u64, Option<Bytes>>;

#[derive(Default)]
pub(crate) struct Compactor {
    budget: Mutex<CopyBudget>,
}

/// One round on a full disk: see `copy_budget.rs`. All partitions of a front end join it.
#[derive(Default)]
pub(crate) struct CopyRound {
    /// The share of the round, and the lowest batches of all its partitions that fit into that.
    window: Option<CopyWindow>,
}

/// The part of one partition in a [`CopyRound`].
pub(crate) struct PlannedCopies {
    /// Copies from this position on would free nothing, or do not fit.
    end: Position,
    /// The lowest batch that a compaction can make smaller.
    first_postponed: Option<Position>,
}

impl CopyRound {
    /// Makes the copies of a partition, once all others have joined.
    pub(crate) async fn copy(
        &self,
        partition: &PartitionHandle,
        planned: &PlannedCopies,
        rules: Option<CompactionRules>,
        now_ms: i64,
    ) -> Result<(), KafkaError> {
        let window = self.window.as_ref();
        let end = window.map_or(Position::FIRST, |it| it.end.min(planned.end));
        let oldest = partition.view.read_stale(Partition::refers_to);
        if oldest.is_none_or(|oldest| oldest >= end) {
            return Ok(());
        }

        if planned.first_postponed.is_some_and(|first| first < end)
            && let Some(due) = due_compaction(partition, rules, now_ms).await?
        {
            compact_pages(partition, due, Some(end)).await?;
        }
        relocate(partition, end, true).await?;
        let saved = partition.view.snapshot_to_free().await;
        saved.map(drop).map_err(|_| KafkaError::NotWritten)
    }
}

impl Compactor {
    /// Removes records with newer ones of the same key, and copies the batches that keep their
    /// garbage in the stream, as far as either is due. On a full disk the partition joins `round`
    /// instead of making copies, and its part is returned.
    pub(crate) async fn compact(
        &self,
        partition: &PartitionHandle,
        rules: Option<CompactionRules>,
        now_ms: i64,
        front_ends: usize,
        round: &mut CopyRound,
    ) -> Result<Option<PlannedCopies>, KafkaError> {
        let due = due_compaction(partition, rules, now_ms).await?;
        if due.is_none() && due_relocation(partition, FULL_DISK_COST_MAX).is_none() {
            return Ok(None);
        }

        if !partition.view.log().has_full_unit().await {
            let result = compact_whole(partition, due).await;
            if result != Err(KafkaError::DiskFull) {
                *self.budget.lock() = CopyBudget::default();
                return result.map(|()| None);
            }
        }
        Box::pin(self.join_round(partition, due, front_ends, round)).await
    }

    async fn join_round(
        &self,
        partition: &PartitionHandle,
        due: Option<DueCompaction>,
        front_ends: usize,
        round: &mut CopyRound,
    ) -> Result<Option<PlannedCopies>, KafkaError> {
        partition.write_pages(1).await?;
        let postponed = match due {
            Some(due) => compact_pages(partition, due, Some(Position::FIRST)).await?,
            None => PostponedBatches::default(),
        };
        let Some(end) = postponed
            .end
            .max(due_relocation(partition, FULL_DISK_COST_MAX))
        else {
            return Ok(None);
        };

        let shared = if let Some(shared) = &mut round.window {
            shared
        } else {
            let share = self.measure_share(partition.view.log(), front_ends).await?;
            let all = CopyWindow::new(Position(u64::MAX), share);
            round.window.insert(all)
        };

        // Each partition is planned alone first, so that its oversized batch blocks no other.
        let own = find_window(partition, end, shared.bytes_max, &postponed).await?;
        if own.is_empty() {
            return Err(KafkaError::DiskFull);
        }
        shared.include(&own);
        Ok(Some(PlannedCopies {
            end: own.end,
            first_postponed: postponed.first(),
        }))
    }

    async fn measure_share(&self, log: &Log, front_ends: usize) -> Result<u64, PlayError> {
        let decided = log.layout().await?;
        let layout = &decided.layout;
        let chains = layout.open_segment().chains.iter();
        let units: Vec<_> = chains.flat_map(|it| layout.units_of(it)).cloned().collect();
        let probed = probe_all(log, &units, ServerKind::LogUnit, PROBE_TIMEOUT).await;
        let answers: Option<Vec<_>> = probed.iter().map(ProbedServer::answer).collect();
        // The silent unit may be the fullest.
        let Some(answers) = answers else {
            return Ok(0);
        };

        let free_bytes = answers.iter().map(|it| it.free_bytes).min().unwrap_or(0);
        let is_full = answers.iter().any(|it| it.refused_space.is_some());
        Ok(self.budget.lock().share(free_bytes, is_full, front_ends))
    }
}

async fn due_compaction(
    partition: &PartitionHandle,
    rules: Option<CompactionRules>,
    now_ms: i64,
) -> Result<Option<DueCompaction>, KafkaError> {
    let due = partition.look_up(|it, loaded| {
        rules.map_or(Ok(None), |rules| it.due_compaction(rules, now_ms, loaded))
    });
    due.await
}

fn due_relocation(partition: &PartitionHandle, cost_max: u64) -> Option<Position> {
    partition.view.read_stale(|it| it.due_relocation(cost_max))
}

async fn compact_whole(
    partition: &PartitionHandle,
    due: Option<DueCompaction>,
) -> Result<(), KafkaError> {
    if let Some(due) = due {
        partition.write_pages(1).await?;
        compact_pages(partition, due, None).await?;
    }
    if let Some(below) = due_relocation(partition, 1) {
        partition.write_pages(1).await?;
        relocate(partition, below, false).await?;
    }
    Ok(())
}

/// The lowest batches below `end` whose copies take at most `share` bytes.
async fn find_window(
    partition: &PartitionHandle,
    end: Position,
    share: u64,
    postponed: &PostponedBatches,
) -> Result<CopyWindow, KafkaError> {
    let (pages, tail) = partition
        .view
        .read_local(|it| (it.index().pages().clone(), it.index().tail_summary()))?;
    // The batches of an open transaction cannot be moved, so copies above them would free nothing.
    let mut window = CopyWindow::new(tail.map_or(end, |it| it.lowest.min(end)), share);
    for name in &pages {
        if name.batches.lowest < window.end {
            let page = partition.look_up(|_, loaded| loaded.get(name).cloned());
            for batch in page.await?.batches {
                window.add(batch.place.position, postponed.bytes_of(&batch));
            }
        }
    }
    Ok(window)
}

/// Runs a compaction. With `urgent_below` it writes only batches below that position, even to a
/// full disk, and the compaction does not count as done if others should have been written.
async fn compact_pages(
    partition: &PartitionHandle,
    due: DueCompaction,
    urgent_below: Option<Position>,
) -> Result<PostponedBatches, KafkaError> {
    let mut postponed = PostponedBatches::default();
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
                CompactedBatch::Smaller(batch)
                    if urgent_below.is_some_and(|it| entry.place.position >= it) =>
                {
                    postponed.add(entry.place, batch.len());
                    continue;
                }
                CompactedBatch::Smaller(batch) => Some(batch),
                CompactedBatch::Empty => None,
            };
            changes.insert(entry.offset, rest);
            discarded.push(entry);
        }

        rewrite(
            partition,
            &page,
            changes,
            &discarded,
            urgent_below.is_some(),
        )
        .await?;
    }

    // Otherwise the time of tombstones would run while older records are left (KAFKA-8).
    if postponed.end.is_none() {
        let done = due.finish(compaction.is_complete(), compaction.first_tombstone());
        partition.update(&done).await?;
    }
    Ok(postponed)
}

/// Copies the batches of all pages that lie below a position.
async fn relocate(
    partition: &PartitionHandle,
    below: Position,
    is_urgent: bool,
) -> Result<(), KafkaError> {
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
        rewrite(partition, &page, copies.collect(), &[], is_urgent).await?;
    }
}

/// Replaces the batches and pages that were declared lost after a snapshot had listed them.
/// Consumers and compactions would stop at them.
pub(crate) async fn give_up_lost(partition: &PartitionHandle) -> Result<(), KafkaError> {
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
            match Box::pin(rebuild_page(partition, spans, name.batches)).await? {
                Some(page) => {
                    partition
                        .update(&PartitionUpdate::page(name.batches, &page, &[]))
                        .await?;
                }
                None => give_up_page(partition, name).await?,
            }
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
        rewrite(partition, &page, changes, &[], true).await?;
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

/// Finds the batches of a lost page in the stream; `None` if their offsets are not certain.
async fn rebuild_page(
    partition: &PartitionHandle,
    spans: &[Span],
    lost: BatchSummary,
) -> Result<Option<IndexPage>, KafkaError> {
    if overlaps(spans, lost.lowest, lost.highest) {
        return Ok(None);
    }

    let view = &partition.view;
    let mut builder = PageBuilder::new(lost);
    let span = Span::new(lost.lowest, lost.highest.next());
    let log = view.log().with_archive_reads(true);
    let mut reader = log.stream_reader(view.stream(), span, None);
    while let Some(entries) = reader.next().await.map_err(PlayError::from)? {
        for entry in entries {
            let position = entry.position;
            let Some(updates) = view.updates_at(&entry).await? else {
                return Ok(None);
            };
            for (part, update) in (0..=u16::MAX).zip(updates) {
                if !builder.add(UpdatePlace { position, part }, &update) {
                    return Ok(None);
                }
            }
        }
    }

    let before = page_below(partition, lost.first).await?.unwrap_or_default();
    let next = view.read_local(|it| it.index().pages_from(lost.end).next().copied())?;
    if let Some(next) = next
        && !find_lost(partition, spans, &next, vec![next.place])
            .await?
            .is_empty()
    {
        return Ok(builder.finish(&before, None));
    }
    let after = partition.look_up(|it, loaded| it.index().page_from(lost.end, loaded).cloned());
    Ok(builder.finish(&before, Some(&after.await?)))
}

/// Replaces all batches of a lost page. See [`IndexPage::substitute`] for those that remain.
async fn give_up_page(partition: &PartitionHandle, name: &PageRef) -> Result<(), KafkaError> {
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

    let stored = store(partition, &Vec::from_iter(batches), true).await?;
    let page = IndexPage::new(stored, &before.aborted);
    partition
        .update(&PartitionUpdate::page(lost, &page, &[]))
        .await?;

    tracing::error!(
        topic = partition.topic,
        stream = %partition.view.stream(),
        offsets = ?(lost.first..lost.end),
        positions = ?(lost.lowest.0..=lost.highest.0),
        "a lost page of the index cannot be rebuilt; consumers skip all its records"
    );
    Ok(())
}

/// Changes batches of a page. Those in `discarded` count as garbage.
async fn rewrite(
    partition: &PartitionHandle,
    page: &IndexPage,
    changes: BatchChanges,
    discarded: &[BatchEntry],
    is_urgent: bool,
) -> Result<(), KafkaError> {
    let Some(old) = BatchSummary::of(&page.batches).filter(|_| !changes.is_empty()) else {
        return Ok(());
    };

    let mut batches = page.batches.clone();
    batches.retain(|it| !changes.contains_key(&it.offset));
    let new: Vec<_> = changes
        .into_iter()
        .filter_map(|(offset, it)| Some((offset, it?)))
        .collect();
    batches.extend(store(partition, &new, is_urgent).await?);
    batches.sort_unstable_by_key(|it| it.offset);

    let page = IndexPage::new(batches, &page.aborted);
    partition
        .update(&PartitionUpdate::page(old, &page, discarded))
        .await
}

/// Writes batches for these offsets into the log.
async fn store(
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
    let mut stored = vec![];
    while stored.len() < found.len() {
        let rest = found[stored.len()..].to_vec();
        stored.extend(partition.stored_batches(rest).await?);
    }
    Ok(stored)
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
    // An offloaded batch is not lost.
    let log = partition.view.log().with_archive_reads(true);
    for some in places.chunks(CHECKED_MAX) {
        let positions: BTreeSet<_> = some.iter().map(|it| it.position).collect();
        let read = log.read_each(&Vec::from_iter(positions)).await;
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
