//! Copies the log into a draft, up to an end at which it is consistent (GC-12, GC-13).

use std::time::Duration;

use milonga_client::control::caretaking;
use milonga_client::control::transfer::{SavedEntries, SourceBatch, SourceReader, SourceTrims};
use milonga_client::{Entry, EntryKind, Log, Position, Span, StreamId, TrimTable, agreed_time};
use milonga_host::clock::millis;
use milonga_wire::{EntryHead, Identity, Protections};

use super::checks::{check_mirror, check_same_log, check_same_streams};
use super::chunk::{CHUNK_BYTES, ChunkRef};
use super::draft::{BackupDraft, CHECKPOINT_CHUNKS};
use super::outcome::{BackupError, BackupNotice, StoreError};
use super::pin::BackupPin;
use crate::Observer;

/// The pause before the end of the log is fetched again.
const END_PAUSE: Duration = Duration::from_millis(200);

/// The settings of a backup's writer.
#[derive(Clone, Copy, Debug)]
pub struct BackupOptions {
    /// The time for which records stay after the log has trimmed them. The backup remembers it.
    pub keep: Option<Duration>,
    /// Deletes all records that the log has trimmed, whatever their age. Replaces the backup if the
    /// log was trimmed beyond it.
    pub drop_trimmed: bool,
    /// Reads all chunks of the earlier backup, not only the newest, and copies damaged ones again.
    pub verify: bool,
    /// Appends nothing to the log, not even the pin with which a slow backup holds trims back.
    pub read_only: bool,
    /// The size of a full chunk: 4 MiB by default, and at most.
    pub chunk_bytes: u64,
    /// Set for the cluster's archive. The store must then have the backup of this identity, which
    /// goes on with a gap if the whole log is trimmed beyond it (ARCHIVE-1, ARCHIVE-2).
    pub archive: Option<Identity>,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self {
            keep: None,
            drop_trimmed: false,
            verify: false,
            read_only: false,
            chunk_bytes: CHUNK_BYTES,
            archive: None,
        }
    }
}

/// The copy that one round of a backup makes.
pub(super) struct RoundCopy<'a> {
    log: &'a Log,
    draft: &'a mut BackupDraft,
    options: BackupOptions,
    observer: &'a Observer<'a, BackupNotice>,
    /// All trim points of the draft.
    known: TrimTable,
    /// The end that the round has to reach. It moves if a trim overtakes the copy.
    end: Position,
    /// Set when a tombstone is copied.
    has_new_tombstones: bool,
    /// The first tombstone that the current repair has met.
    repaired_tombstone: Option<Position>,
    /// The spans in which repairs have found tombstones for records.
    lossy_repairs: Vec<Span>,
    /// False once the draft has changed positions of the finished backup (BACKUP-1).
    may_commit: bool,
    pin: Option<BackupPin>,
}

impl<'a> RoundCopy<'a> {
    pub(super) fn new(
        log: &'a Log,
        draft: &'a mut BackupDraft,
        options: BackupOptions,
        observer: &'a Observer<'a, BackupNotice>,
    ) -> Self {
        Self {
            known: draft.index.trims.known(),
            end: draft.index.head.end,
            log,
            draft,
            options,
            observer,
            has_new_tombstones: false,
            repaired_tombstone: None,
            lossy_repairs: vec![],
            may_commit: true,
            pin: None,
        }
    }

    /// Copies the `damaged` chunks again, and all new entries. With `compares_streams`, or after a
    /// tombstone, it reads the last record of each stream from the log.
    pub(super) async fn run(
        mut self,
        damaged: &[ChunkRef],
        compares_streams: bool,
    ) -> Result<(), BackupError> {
        let copied = self.catch_up(damaged, compares_streams).await;
        if let Some(pin) = &mut self.pin {
            pin.release().await;
        }
        copied
    }

    /// Checks that the log is that of the backup, and has all that follows it.
    pub(super) async fn check_continues(&self) -> Result<(), BackupError> {
        self.fetch_trims(true).await?;
        self.check_trim(self.log.trimmed().await?)
    }

    /// Refuses a log that is `trimmed` beyond a finished backup. After a trim by mistake, that is
    /// the only copy.
    fn check_trim(&self, trimmed: Position) -> Result<(), BackupError> {
        let head = self.draft.index.head;
        if head.end > head.from && trimmed > self.draft.index.copied().end {
            return Err(BackupError::TrimmedBeyond(Span::new(head.end, trimmed)));
        }
        Ok(())
    }

    async fn catch_up(
        &mut self,
        mut damaged: &[ChunkRef],
        mut compares_streams: bool,
    ) -> Result<(), BackupError> {
        let log = self.log;
        let replaces = self.options.drop_trimmed && self.draft.index.head.taken_ms.is_some();
        loop {
            // Keep this order: the records below the end replace what was trimmed before, and
            // include all up to that time.
            let trimmed = log.trimmed().await?;
            if trimmed > Position::FIRST {
                check_mirror(log, replaces, self.observer).await?;
            }
            let time_ms = agreed_time(log).await;
            let trims = self.fetch_trims(compares_streams).await?;
            // The end has been confirmed in this term, so no revocation before it is missed.
            self.draft.index.protections = Protections::of(&log.layout().await?.layout);

            if trimmed > self.draft.index.copied().end {
                self.pass_trim(trimmed).await?;
                continue;
            }
            if !self.is_lasting(trims.end).await? {
                log.host().clock.sleep(END_PAUSE).await;
                continue;
            }

            self.draft.index.note_log_trim(trimmed);
            self.aim_at(&trims);
            // Repair only after the checks: the log may end below the backup, and reads above its
            // end would wait.
            for chunk in std::mem::take(&mut damaged) {
                self.repair(chunk, trimmed).await?;
            }

            let new = Span::new(self.draft.index.copied().end, Position(u64::MAX));
            let is_copied = self.copy(new).await?;
            // Tombstones may be of a stream that was deleted and forgotten after `trims` (GC-10).
            compares_streams = std::mem::take(&mut self.has_new_tombstones);
            if is_copied && !compares_streams {
                self.finish(time_ms, &trims).await;
                return Ok(());
            }
        }
    }

    /// Fetches the log's trim points and end, and checks that it is the log of the backup.
    async fn fetch_trims(&self, compares_streams: bool) -> Result<SourceTrims, BackupError> {
        let index = &self.draft.index;
        let last_records = if compares_streams {
            index.last_records(&self.known)
        } else {
            vec![]
        };
        let trims = SourceTrims::fetch(self.log, &last_records).await?;
        check_same_log(self.log, index, trims.end).await?;
        if compares_streams {
            check_same_streams(self.log, self.draft, &last_records, &self.known).await?;
        }
        Ok(trims)
    }

    /// True if no later term can begin below `end` (7.4). A copy would wait there for new records.
    async fn is_lasting(&self, end: Position) -> Result<bool, BackupError> {
        Ok(end <= self.draft.index.copied().end
            || self.log.read(Position(end.0 - 1)).await?.kind != EntryKind::Unwritten)
    }

    /// Goes on at `trimmed`, which lies beyond the chunks: after a gap, or with a new backup.
    async fn pass_trim(&mut self, trimmed: Position) -> Result<(), BackupError> {
        let skips = match self.check_trim(trimmed) {
            Err(_) if self.options.archive.is_some() => true,
            Err(error) if !self.options.drop_trimmed => return Err(error),
            Ok(()) | Err(_) => false,
        };
        let streams = caretaking::streams_below(self.log, trimmed).await;
        let streams = streams.map_err(BackupError::TrimmedStreams)?;

        if skips {
            let missed = Span::new(self.draft.index.copied().end, trimmed);
            self.draft.index.skip(missed, streams);
            self.draft.chunk.push(SavedEntries::Tombstones(missed));
            self.draft.close_chunk().await?;
            self.observer.notify(BackupNotice::Skipped(missed));
            // The checks of the next attempt may read it.
            return Ok(self.draft.upload().await?);
        }

        let head = self.draft.index.head;
        self.draft.index.start_at(trimmed, streams);
        self.known = TrimTable::default();
        self.lossy_repairs.clear();
        self.may_commit &= head.taken_ms.is_none();
        Ok(())
    }

    async fn finish(&mut self, time_ms: Option<u64>, source: &SourceTrims) {
        self.note_lossy_repairs();
        let index = &mut self.draft.index;
        // The layout servers may not answer, or have dropped a name that a restore needs.
        index
            .names
            .retain(|name| index.streams.contains_key(&StreamId::of_name(name)));
        index
            .names
            .extend(self.log.stream_names().await.into_values());

        let keep_ms = self.options.keep.map_or(index.head.keep_ms, millis);
        index.head.keep_ms = keep_ms;
        let writer_ms = self.log.host().clock.wall_ms();
        index.head.clock.advance(writer_ms, time_ms, keep_ms);
        index.finish(time_ms.or(index.next_time_ms()).unwrap_or(writer_ms));

        if let Some((archive, points)) = &source.offloads
            && *archive == index.head.identity
        {
            index.offloads.note(index.head.end, points);
        }
        index.note_forgotten(&source.table);
        index.expire(if self.options.drop_trimmed {
            0
        } else {
            keep_ms
        });
        index.drop_forgotten();
    }

    /// Takes over `trims`, and their end as that of the round.
    fn aim_at(&mut self, trims: &SourceTrims) {
        let raised = trims
            .table
            .with_tails()
            .filter(|(trim, _)| self.known.is_raised_by(*trim));
        self.draft.index.trims.note(raised, None);
        self.known.extend(trims.table.with_tails());
        self.end = trims.end;
    }

    /// Copies the positions of `chunk` from `trimmed` on again, if it is still used and damaged.
    async fn repair(&mut self, chunk: &ChunkRef, trimmed: Position) -> Result<(), BackupError> {
        let index = &self.draft.index;
        let Some(chunk) = index.chunks.find(*chunk) else {
            return Ok(());
        };

        let span = chunk.span.intersect(index.copied());
        if self.draft.read(chunk).await?.is_some() {
            self.draft.index.chunks.insert(ChunkRef {
                is_irreparable: false,
                ..chunk
            });
            return Ok(());
        }

        let mut lost = Span::new(span.start, trimmed.clamp(span.start, span.end));
        if self.has_only_copy(span).await? {
            lost = span;
        }
        if !lost.is_empty() {
            self.draft.index.chunks.insert(ChunkRef {
                span: Span::new(chunk.span.start, lost.end),
                is_irreparable: true,
                ..chunk
            });
            if !self.options.drop_trimmed {
                self.observer.notify(BackupNotice::Irreparable(lost));
            }
        }

        if lost != span {
            self.copy_again(Span::new(lost.end, span.end), chunk.records)
                .await?;
        }
        Ok(())
    }

    /// True if this is the log's archive, and may have the only copy of a live record in `span`.
    /// Such a chunk stays: its other blocks can still be read, and an admin may bring it back.
    async fn has_only_copy(&self, span: Span) -> Result<bool, BackupError> {
        let newest = self.log.newest_layout().await?;
        let tier = newest.layout.tier().map(|(identity, _)| identity);
        if tier != Some(self.draft.index.head.identity) {
            return Ok(false);
        }

        let offloaded = self.log.offloaded_streams().await?;
        let own = |(stream, it): (StreamId, Span)| it.intersect(self.draft.index.span_of(stream));
        let mut spans = offloaded.into_iter().map(own);
        Ok(spans.any(|it| !it.intersect(span).is_empty()))
    }

    /// Replaces `span`, which had `records` at most.
    async fn copy_again(&mut self, span: Span, records: u64) -> Result<(), BackupError> {
        self.may_commit = false;
        if !self.copy(span).await? {
            // The writer begins again, and finds the higher trim point.
            return Err(StoreError::Superseded.into());
        }
        let new = self.draft.index.chunks.overlapping(span);
        if let Some(first) = self.repaired_tombstone.take()
            && new.map(|chunk| chunk.records).sum::<u64>() < records
        {
            self.lossy_repairs.push(Span::new(first, span.end));
        }
        self.observer.notify(BackupNotice::Repaired(span));
        Ok(())
    }

    /// Opens a gap, unless all records that repairs have lost were due to be pruned (BACKUP-4).
    fn note_lossy_repairs(&mut self) {
        let index = &mut self.draft.index;
        for span in &self.lossy_repairs {
            let needed = self
                .known
                .points()
                .map(|trim| index.unexpired_span(trim).intersect(*span));
            let first = needed.filter(|it| !it.is_empty()).map(|it| it.start).min();
            index.trims.note(std::iter::empty(), first);
            if let Some(first) = first {
                self.observer
                    .notify(BackupNotice::Irreparable(Span::new(first, span.end)));
            }
        }
    }

    /// Copies `span`, up to the end of the round. Returns false if the log's own trim point passed
    /// some of it before it was read.
    async fn copy(&mut self, span: Span) -> Result<bool, BackupError> {
        let mut reader = SourceReader::new(self.log, span.start);
        let mut is_held = true;
        while is_held && reader.position() < span.end.min(self.end) {
            let batch = reader.next_batch().await?;
            self.explain_tombstones(&batch, span.end.min(self.end));
            let wanted = Span::new(span.start, span.end.min(self.end));
            is_held = self.add_batch(batch, wanted).await?;
            (self.observer.progress)(
                reader.position().min(wanted.end).since(span.start),
                wanted.len(),
            );
            if let Some(pin) = &mut self.pin {
                pin.renew(reader.position()).await;
            }
        }

        self.draft.close_chunk().await?;
        self.draft.upload().await?;
        Ok(is_held)
    }

    /// Adds the `wanted` part of `batch`. Returns false if it lies below the log's trim point.
    async fn add_batch(&mut self, batch: SourceBatch, wanted: Span) -> Result<bool, BackupError> {
        for Entry { position, kind } in batch.entries {
            let chunk = &mut self.draft.chunk;
            match kind {
                _ if !wanted.contains(position) => break,
                EntryKind::Data {
                    term,
                    stamp,
                    time_ms,
                    streams,
                    payload,
                } => {
                    let len = payload.len() as u32;
                    chunk.push_record(
                        EntryHead {
                            position,
                            term,
                            stamp,
                            time_ms,
                            streams,
                            len,
                        },
                        payload,
                    );
                }
                EntryKind::Junk { .. } => chunk.push(SavedEntries::Junk(Span::one(position))),
                EntryKind::Collected => chunk.push(SavedEntries::Tombstones(Span::one(position))),
                EntryKind::Trimmed => return Ok(false),
                EntryKind::Unwritten | EntryKind::Unknown | EntryKind::Withheld { .. } => {
                    return Err(BackupError::Unreadable(position));
                }
            }

            if self.draft.is_chunk_full() {
                self.draft.close_chunk().await?;
                if self.may_commit && self.draft.new_objects() >= CHECKPOINT_CHUNKS {
                    self.draft.commit().await?;
                }
            }
        }

        self.draft
            .chunk
            .push(SavedEntries::Tombstones(batch.tombstones.intersect(wanted)));
        Ok(true)
    }

    /// Notes the trim points that the tombstones of `batch` below `end` need (BACKUP-4).
    fn explain_tombstones(&mut self, batch: &SourceBatch, end: Position) {
        let first = batch
            .entries
            .iter()
            .find(|it| it.kind == EntryKind::Collected && it.position < end);
        let (Some(first), Some(trims)) = (first, &batch.trims) else {
            return;
        };

        self.has_new_tombstones = true;
        if trims
            .table
            .points()
            .any(|trim| self.known.is_raised_by(trim))
        {
            self.aim_at(trims);
            if !self.options.read_only && self.pin.is_none() {
                self.pin = BackupPin::new(self.log);
            }
        }

        let index = &mut self.draft.index;
        let is_new = first.position >= index.head.end;
        if !is_new {
            self.repaired_tombstone.get_or_insert(first.position);
        }
        index
            .trims
            .note(trims.table.with_tails(), is_new.then_some(first.position));
    }
}
