//! The index of a backup: its chunks, its streams, and the moments that can be restored. Pure.

use std::collections::{BTreeMap, BTreeSet};

use milonga_client::{Backpointers, Position, Span, StreamId, StreamTrim, TrimTable};
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{ClusterId, Identity, Protections, Stamp};
use serde::{Deserialize, Serialize};

use super::chunk::ChunkRef;
use super::chunk_table::ChunkTable;
use super::offload_history::OffloadHistory;
use super::outcome::OpenBackupError;
use super::part::ChunkPart;
use super::trims::{AgeClock, TrimHistory};
use crate::times::{format_millis, format_seconds};

/// The time for which a new backup keeps dead records: 30 days.
const KEEP_MS: u64 = 30 * 86_400_000;

/// The description of a finished backup.
#[derive(Clone, Debug, Serialize)]
pub struct BackupSummary {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The identity of the backup, which stays when it is continued.
    pub identity: Identity,
    /// First position in the backup.
    pub from: u64,
    /// First position above the backup; everything acknowledged before it started lies below.
    pub end: u64,
    /// Lowest position to restore up to: below it, objects would lack trimmed records.
    pub restorable_from: u64,
    /// The time at which the log had that end, as in RFC 3339.
    pub taken: String,
    /// The time for which records stay after the log has trimmed them.
    pub keep_ms: u64,
    /// The number of chunks.
    pub chunks: usize,
    /// The size of all chunks.
    pub bytes: u64,
    /// The number of damaged chunks whose records the log has trimmed.
    pub irreparable_chunks: usize,
    /// The number of spans between `restorable_from` and `end` that cannot be restored.
    pub gaps: usize,
    /// The ids of the keys that its chunks need; none if it is not encrypted.
    pub keys: Vec<String>,
}

/// Moments that can be restored. Both bounds are included.
#[derive(Clone, Debug, Serialize)]
pub struct RestorableRange {
    /// The lowest position to restore up to.
    pub lowest: Position,
    /// The highest position to restore up to.
    pub highest: Position,
    /// The earliest time, as in RFC 3339.
    pub since: String,
    /// The latest time. Before a gap, slightly later ones may work, too.
    pub until: String,
}

/// The part of the index that each manifest has in full.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct IndexHead {
    pub(super) cluster: ClusterId,
    pub(super) identity: Identity,
    pub(super) from: Position,
    /// The end of the last finished round. Chunks above it are of an unfinished one.
    pub(super) end: Position,
    /// The cluster's time at that end; `None` until a round has finished.
    pub(super) taken_ms: Option<u64>,
    pub(super) restorable_from: Position,
    /// The cluster's time at `restorable_from`, once records below that may be missing.
    restorable_since_ms: Option<u64>,
    pub(super) keep_ms: u64,
    pub(super) clock: AgeClock,
    pub(super) last_record: Option<(Position, Stamp)>,
    /// The last junk, if it follows the last record.
    pub(super) last_junk: Option<Position>,
}

/// The records of one stream that were ever copied.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct CopiedStream {
    first: Position,
    /// The last positions, newest first.
    tail: Vec<Position>,
}

/// All that is known of a backup without reading a chunk.
#[derive(Clone, Debug)]
pub(super) struct BackupIndex {
    pub(super) head: IndexHead,
    /// Without a gap. The first may begin below `head.from`.
    pub(super) chunks: ChunkTable,
    pub(super) trims: TrimHistory,
    /// Empty unless the log has offloaded records to this backup.
    pub(super) offloads: OffloadHistory,
    pub(super) streams: BTreeMap<StreamId, CopiedStream>,
    /// The tails of streams with records that were trimmed before the backup began (H39).
    pub(super) earlier_streams: Vec<(StreamId, Backpointers)>,
    /// Streams that the log has forgotten, each with an end of the log from after that (GC-10).
    pub(super) forgotten: BTreeMap<StreamId, Position>,
    pub(super) names: BTreeSet<String>,
    /// Trim points of the whole log that passed an archive, and explain its tombstones below them.
    pub(super) skipped_to: BTreeSet<Position>,
    /// Those of the last round, also for a restore to an earlier moment.
    pub(super) protections: Option<Protections>,
}

impl BackupIndex {
    pub(super) fn new(cluster: ClusterId, identity: Identity) -> Self {
        Self::with_head(IndexHead {
            cluster,
            identity,
            from: Position::FIRST,
            end: Position::FIRST,
            taken_ms: None,
            restorable_from: Position::FIRST,
            restorable_since_ms: None,
            keep_ms: KEEP_MS,
            clock: AgeClock::default(),
            last_record: None,
            last_junk: None,
        })
    }

    pub(super) fn with_head(head: IndexHead) -> Self {
        Self {
            head,
            chunks: ChunkTable::default(),
            trims: TrimHistory::default(),
            offloads: OffloadHistory::default(),
            streams: BTreeMap::new(),
            earlier_streams: vec![],
            forgotten: BTreeMap::new(),
            names: BTreeSet::new(),
            skipped_to: BTreeSet::new(),
            protections: None,
        }
    }

    /// Drops all content, to begin with a log that is trimmed to `from`.
    pub(super) fn start_at(
        &mut self,
        from: Position,
        earlier_streams: Vec<(StreamId, Backpointers)>,
    ) {
        let head = IndexHead {
            from,
            end: from,
            taken_ms: None,
            last_record: None,
            last_junk: None,
            ..self.head
        };
        (self.chunks).remove(Span::new(Position::FIRST, Position(u64::MAX)));
        *self = Self {
            chunks: std::mem::take(&mut self.chunks),
            earlier_streams,
            ..Self::with_head(head)
        };
    }

    /// Opens a gap for the positions that a trim of the whole log has taken (BACKUP-4). `streams`
    /// are the tails of those with records below its end.
    pub(super) fn skip(&mut self, missed: Span, streams: Vec<(StreamId, Backpointers)>) {
        self.trims.note(std::iter::empty(), Some(missed.start));
        self.note_log_trim(missed.end);
        self.skipped_to.insert(missed.end);

        let tails = self.earlier_streams.drain(..).chain(streams);
        self.earlier_streams = tails.collect::<BTreeMap<_, _>>().into_iter().collect();
    }

    /// The positions in the chunks, also those of an unfinished round.
    pub(super) fn copied(&self) -> Span {
        Span::new(
            self.head.from,
            self.chunks.last().map_or(self.head.from, |it| it.span.end),
        )
    }

    /// True if it lists the object of `chunk`.
    pub(super) fn has_chunk(&self, chunk: ChunkRef) -> bool {
        self.chunks.find(chunk).is_some()
    }

    /// Adds `chunk`, in place of those that it overlaps.
    pub(super) fn insert(&mut self, chunk: ChunkRef, parts: &[ChunkPart]) {
        parts.iter().for_each(|part| self.note_part(part));
        self.chunks.insert(chunk);
    }

    fn note_part(&mut self, part: &ChunkPart) {
        let last_record = self.head.last_record.map(|(position, _)| position);
        let is_new = |position| Some(position) > last_record.max(self.head.last_junk);
        match part {
            ChunkPart::Junk(span) if is_new(span.start) => {
                self.head.last_junk = span.positions().next_back();
            }
            ChunkPart::Records(slice) if is_new(slice.first) => {
                let last = slice.lengths.len() as u32 - 1;
                self.head.last_record =
                    Some((slice.first.plus(last.into()), slice.stamp.plus(last)));
                self.head.last_junk = None;
                for link in &slice.streams {
                    let new = CopiedStream {
                        first: slice.first,
                        tail: vec![],
                    };
                    let tail = &mut self.streams.entry(link.stream).or_insert(new).tail;
                    tail.splice(..0, slice.span().positions().rev().take(BACKPOINTERS));
                    tail.truncate(BACKPOINTERS);
                }
            }
            ChunkPart::Records(_) | ChunkPart::Junk(_) | ChunkPart::Tombstones(_) => {}
        }
    }

    /// The last record of each stream, in ascending order, unless it lies below `trims`.
    pub(super) fn last_records(&self, trims: &TrimTable) -> Vec<(Position, StreamId)> {
        let last = self
            .streams
            .iter()
            .filter_map(|(stream, it)| Some((*it.tail.first()?, *stream)));
        let mut records: Vec<_> = last
            .filter(|(last, stream)| *last >= trims.point_of(*stream).max(self.head.from))
            .collect();
        records.sort_unstable();
        records
    }

    /// The tails of the streams with records below `from`. A unit merges those of one stream.
    /// A restore cuts them at its end, which makes a full tail unknown, never empty (H39).
    pub(super) fn trimmed_streams(&self, from: Position) -> Vec<(StreamId, Backpointers)> {
        let pruned = self.streams.iter().filter(|(_, it)| it.first < from);
        let pruned = pruned.map(|(stream, it)| (*stream, Backpointers::Known(it.tail.clone())));
        pruned.chain(self.earlier_streams.iter().cloned()).collect()
    }

    /// The trim point of the whole log, if that is restored up to `end`.
    pub(super) fn log_trimmed_at(&self, end: Position, time_ms: Option<u64>) -> Position {
        let rounds = self.trims.rounds_at(end, time_ms).iter();
        rounds
            .filter_map(|it| it.log_trimmed)
            // Once rounds are joined, their trim takes effect only with the later one.
            .chain(self.skipped_to.range(..=end).next_back().copied())
            .fold(self.head.from, Position::max)
    }

    /// Adds the trim point of the whole log to the open round.
    pub(super) fn note_log_trim(&mut self, to: Position) {
        if to > self.log_trimmed_at(self.head.end, None) {
            self.trims.open.log_trimmed = Some(to);
        }
    }

    fn last_record_ms(&self) -> Option<u64> {
        self.chunks.iter().rev().find_map(|it| Some(it.times_ms?.1))
    }

    /// The earliest time that the open round can have, if a round or a record came before it.
    pub(super) fn next_time_ms(&self) -> Option<u64> {
        Some(
            self.head
                .taken_ms
                .max(self.last_record_ms())?
                .saturating_add(1),
        )
    }

    /// Makes all chunks restorable. They hold the log as it was at `time_ms`.
    pub(super) fn finish(&mut self, time_ms: u64) {
        let end = self.copied().end;
        let time_ms = time_ms.max(self.last_record_ms().unwrap_or_default());
        if self.head.taken_ms.is_none() && self.head.from > Position::FIRST {
            self.head.restorable_from = end;
            self.head.restorable_since_ms = Some(time_ms);
        }
        self.head.end = end;
        self.head.taken_ms = Some(time_ms);
        self.trims.finish(end, time_ms, self.head.clock.age_ms);
    }

    /// Gives up the moments before the trims that are `keep_ms` old, and marks the chunks that may
    /// have their records (BACKUP-4).
    pub(super) fn expire(&mut self, keep_ms: u64) {
        let mut expired = TrimTable::default();
        for round in self.trims.take_expired(self.head.clock.age_ms, keep_ms) {
            self.head.restorable_from = round.end;
            self.head.restorable_since_ms = Some(round.time_ms);
            self.head.from = self.head.from.max(round.log_trimmed.unwrap_or_default());
            expired.extend(round.trims);
        }

        let last_dead = self.chunks.below(self.head.from).next();
        let dead_to = last_dead.map_or_default(|chunk| chunk.span.end);
        self.chunks.remove(Span::new(Position::FIRST, dead_to));
        self.skipped_to.retain(|to| *to > self.head.from);
        self.mark_for_pruning(Span::new(Position::FIRST, self.head.from));
        for trim in expired.points() {
            self.mark_for_pruning(self.unexpired_span(trim));
        }
        self.trims.expired.extend(expired.with_tails());
        (self.offloads).expire(self.head.restorable_from, &self.trims.expired);
    }

    /// The positions that may have records which are dead by `trim`, but by no expired one.
    pub(super) fn unexpired_span(&self, trim: StreamTrim) -> Span {
        let dead = Span::new(
            self.trims.expired.point_of(trim.stream).min(trim.to),
            trim.to,
        );
        dead.intersect(self.span_of(trim.stream))
    }

    /// The positions that may have records of `stream`.
    pub(super) fn span_of(&self, stream: StreamId) -> Span {
        let copied = self.streams.get(&stream);
        match copied.and_then(|it| Some((it.first, it.tail.first()?))) {
            Some((first, last)) => Span::new(first, last.next()),
            None if stream == StreamId::NONE => Span::new(Position::FIRST, Position(u64::MAX)),
            None => Span::new(Position::FIRST, Position::FIRST),
        }
    }

    fn mark_for_pruning(&mut self, span: Span) {
        let unmarked = (self.chunks.overlapping(span)).filter(|chunk| !chunk.needs_pruning);
        for chunk in unmarked.copied().collect::<Vec<_>>() {
            self.chunks.insert(ChunkRef {
                needs_pruning: true,
                ..chunk
            });
        }
    }

    /// Notes the expired trim points that the log, which has those of `source`, has forgotten.
    pub(super) fn note_forgotten(&mut self, source: &TrimTable) {
        for trim in self.trims.expired.points() {
            let last = self
                .streams
                .get(&trim.stream)
                .and_then(|it| it.tail.first());
            if source.point_of(trim.stream) == Position::FIRST && last < Some(&trim.to) {
                self.forgotten.entry(trim.stream).or_insert(self.head.end);
            } else {
                self.forgotten.remove(&trim.stream);
            }
        }
    }

    /// Drops the forgotten streams of which no chunk has a record (GC-10). Another stream may have
    /// kept one, but only until a trim from before the log forgot them.
    pub(super) fn drop_forgotten(&mut self) {
        let oldest = self.trims.rounds.first().map(|it| it.end);
        let due = self
            .forgotten
            .iter()
            .filter(|(_, end)| oldest.is_none_or(|oldest| **end < oldest));
        let due: BTreeSet<StreamId> = due.map(|(stream, _)| *stream).collect();
        if due.is_empty() || self.chunks.to_prune().next().is_some() {
            return;
        }

        self.trims.expired = self
            .trims
            .expired
            .with_tails()
            .filter(|(it, _)| !due.contains(&it.stream))
            .collect();
        self.streams.retain(|stream, _| !due.contains(stream));
        self.earlier_streams
            .retain(|(stream, _)| !due.contains(stream));
        self.forgotten.retain(|stream, _| !due.contains(stream));
    }

    /// Checks that a restored log may end at `end`, and is then that of the time, if one is given.
    pub(super) fn check_end(
        &self,
        end: Position,
        time_ms: Option<u64>,
    ) -> Result<(), OpenBackupError> {
        let (lowest, highest) = (self.head.restorable_from, self.head.end);
        let is_within = (lowest..=highest).contains(&end);
        let times = self.earliest_ms()..=self.head.taken_ms.ok_or(OpenBackupError::Unfinished)?;
        match (self.trims.gap_around(end, time_ms), time_ms) {
            (None, _) if is_within && time_ms.is_none_or(|it| times.contains(&it)) => Ok(()),
            (_, Some(time_ms)) => Err(OpenBackupError::TimeOutOfRange(time_ms)),
            (Some(gap), None) if is_within => Err(OpenBackupError::Inconsistent(gap)),
            (_, None) => Err(OpenBackupError::OutOfRange {
                wanted: end.0,
                lowest: lowest.0,
                highest: highest.0,
            }),
        }
    }

    fn earliest_ms(&self) -> u64 {
        let first_record = self.chunks.iter().find_map(|it| Some(it.times_ms?.0));
        self.head
            .restorable_since_ms
            .or(first_record)
            .or(self.head.taken_ms)
            .unwrap_or_default()
    }

    /// The moments that pass [`Self::check_end`], oldest first.
    pub(super) fn restorable(&self) -> Vec<RestorableRange> {
        let gaps = self.trims.gaps.iter().rev();
        let gaps = gaps.map(|it| (it.span.start, it.span.end, it.time_ms));
        let first = (
            Position::FIRST,
            self.head.restorable_from,
            self.earliest_ms(),
        );

        let mut ranges = vec![];
        let (mut highest, mut until_ms) = (self.head.end, self.head.taken_ms.unwrap_or_default());
        for (tombstone, lowest, since_ms) in gaps.chain([first]) {
            if lowest <= highest {
                let (since, until) = (
                    format_millis(since_ms),
                    format_millis(until_ms.max(since_ms)),
                );
                ranges.push(RestorableRange {
                    lowest,
                    highest,
                    since,
                    until,
                });
            }

            highest = highest.min(tombstone);
            let last_ms = (self.chunks.below(highest)).find_map(|chunk| Some(chunk.times_ms?.1));
            until_ms = last_ms.unwrap_or_default().saturating_sub(1);
        }
        ranges.reverse();
        ranges
    }

    pub(super) fn summary(&self) -> BackupSummary {
        let head = &self.head;
        BackupSummary {
            cluster: head.cluster,
            identity: head.identity,
            from: head.from.0,
            end: head.end.0,
            restorable_from: head.restorable_from.0,
            taken: format_seconds(head.taken_ms.unwrap_or_default()),
            keep_ms: head.keep_ms,
            chunks: self.chunks.len(),
            bytes: self.chunks.bytes(),
            irreparable_chunks: self.chunks.irreparable().len(),
            gaps: self.restorable().len().saturating_sub(1),
            keys: self.chunks.keys().map(|key| key.to_string()).collect(),
        }
    }
}
