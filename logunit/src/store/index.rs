//! Index of the store: content of every position, and the file of its record. Pure: look-ups do not
//! access the disk.
//!
//! - INDEX-1 If two files hold a record of a position, the newer one counts. That happens only
//!   after the older one was damaged, or moved. A file of survivors is just newer than those that
//!   it replaces, so it hides no repair.
//! - INDEX-2 Junk and damage are spans over all files. They hide older records and are replaced by
//!   later entries. Tombstones hide all of them, and are never replaced.
//! - INDEX-3 The page directory lists, for every range of positions, the files with records in it,
//!   oldest first.

mod by_stream;
mod shares;

use std::collections::BTreeMap;

use milonga_wire::{Backpointers, Position, Span, StreamId, StreamLink, Term};
use smallvec::SmallVec;

use super::format::FileKey;
use super::slots::{self, RecordSlot, RecordTally, Slots};
use super::spans::SpanMap;
use super::streams::{self, Streams, Tails};
use super::tombstones::Tombstones;
use super::trim_points::TrimPoints;
use crate::storage::SlotContent;

/// Positions per page of the directory, as a power of two.
const PAGE_BITS: u32 = 16;

#[derive(Debug)]
pub(super) struct FileIndex {
    pub(super) slots: Slots,
    pub(super) streams: Streams,
    /// Junk in this file.
    pub(super) junk: SpanMap<Term>,
    /// Positions found damaged by a scan, without a later entry in this file.
    pub(super) damaged: SpanMap<()>,
    /// The first position above all entries in this file.
    pub(super) end: Position,
    /// Offsets of its notes.
    pub(super) notes: Vec<u64>,
    /// The lowest position with a record. The footer has neither this nor the fields below.
    pub(super) start: Position,
    pub(super) rank: u64,
    pub(super) all: RecordTally,
    /// Records that are neither trimmed nor collected.
    pub(super) live: RecordTally,
    /// Positions whose record a newer file has, too (INDEX-1). Retention by size would delete too
    /// much if both counted.
    pub(super) replaced: SpanMap<()>,
}

impl Default for FileIndex {
    fn default() -> Self {
        Self {
            slots: Slots::Growing(slots::OpenSlots::default()),
            streams: Streams::Growing(streams::OpenStreams::default()),
            junk: SpanMap::default(),
            damaged: SpanMap::default(),
            end: Position::FIRST,
            notes: Vec::new(),
            start: Position(u64::MAX),
            rank: 0,
            all: RecordTally::default(),
            live: RecordTally::default(),
            replaced: SpanMap::default(),
        }
    }
}

impl FileIndex {
    fn growing(&mut self) -> (&mut slots::OpenSlots, &mut streams::OpenStreams) {
        match (&mut self.slots, &mut self.streams) {
            (Slots::Growing(slots), Streams::Growing(streams)) => (slots, streams),
            (Slots::Frozen(_), _) | (_, Streams::Frozen(_)) => {
                unreachable!("only the file that is written grows")
            }
        }
    }

    pub(super) fn put_record(
        &mut self,
        position: Position,
        slot: RecordSlot,
        links: &[StreamLink],
    ) {
        if position < self.end
            && (self.slots.find(position).is_some() || self.damaged.at(position).is_some())
        {
            // Only the streams of the new record may decide that it is dead.
            self.growing().1.remove(position);
        }

        self.all.add(slot);
        self.live.add(slot);
        self.start = self.start.min(position);
        self.end = self.end.max(position.next());
        self.junk.remove(Span::one(position));
        self.damaged.remove(Span::one(position));
        self.growing().0.put(position, slot);
        self.put_links(position, slot.payload(), links);
    }

    /// Lists `position` under its streams, even if the record is damaged: readers would skip a
    /// record that the tail of its stream omits (TAIL-1).
    pub(super) fn put_links(&mut self, position: Position, len: u32, links: &[StreamLink]) {
        let (_, streams) = self.growing();
        for link in links {
            streams.put(link.stream, position, len, &link.backpointers);
        }
        if links.is_empty() {
            streams.put(StreamId::NONE, position, len, &Backpointers::Unknown);
        }
    }

    pub(super) fn put_junk(&mut self, span: Span, term: Term) {
        self.end = self.end.max(span.end);
        self.growing().0.remove(span);
        self.damaged.remove(span);
        self.junk.insert(span, term);
    }

    pub(super) fn put_damaged(&mut self, span: Span) {
        self.end = self.end.max(span.end);
        self.damaged.insert(span, ());
    }

    /// Upper bound for the size of its footer.
    pub(super) fn bytes_max(&self) -> u64 {
        let spans = (24 * (self.junk.len() + self.damaged.len()) + 8 * self.notes.len()) as u64;
        match (&self.slots, &self.streams) {
            (Slots::Growing(slots), Streams::Growing(streams)) => {
                spans + slots.bytes_max() + streams.bytes_max()
            }
            (Slots::Frozen(_), _) | (_, Streams::Frozen(_)) => spans,
        }
    }

    /// Upper bound for the part of a footer with its live records and `junk` spans of junk.
    pub(super) fn moved_index_bytes_max(&self, junk: u64) -> u64 {
        let RecordTally { records, links, .. } = self.live;
        8 + 24 * junk + 20 * records + self.streams.part_bytes_max(records + links)
    }

    pub(super) fn dead_bytes(&self) -> u64 {
        self.all.without(self.live).bytes_max()
    }

    /// Sums over its records within `span` that are not `collected`.
    fn tally(&self, span: Span, collected: &Tombstones) -> RecordTally {
        let mut tally = RecordTally::default();
        for gap in self
            .slots
            .runs_within(span)
            .flat_map(|run| collected.gaps(run))
        {
            for slot in self.slots.within(gap) {
                tally.add(*slot);
            }
        }
        tally
    }

    /// The compact, immutable form.
    pub(super) fn freeze(&self) -> Self {
        let slots = match &self.slots {
            Slots::Growing(growing) => growing.freeze(),
            Slots::Frozen(frozen) => frozen.clone(),
        };
        let streams = match &self.streams {
            Streams::Growing(growing) => growing.freeze(),
            Streams::Frozen(frozen) => frozen.clone(),
        };

        Self {
            slots: Slots::Frozen(slots),
            streams: Streams::Frozen(streams),
            junk: self.junk.clone(),
            damaged: self.damaged.clone(),
            notes: self.notes.clone(),
            replaced: self.replaced.clone(),
            ..*self
        }
    }

    /// True if both hold the same entries. Damage that was repaired later is ignored.
    pub(super) fn same_records(&self, other: &Self) -> bool {
        let records = match (&self.slots, &other.slots) {
            (Slots::Frozen(own), Slots::Frozen(others)) => own == others,
            (Slots::Growing(_), _) | (_, Slots::Growing(_)) => false,
        };
        let streams = match (&self.streams, &other.streams) {
            (Streams::Frozen(own), Streams::Frozen(others)) => own == others,
            (Streams::Growing(_), _) | (_, Streams::Growing(_)) => false,
        };
        records && streams && self.junk.iter().eq(other.junk.iter()) && self.end == other.end
    }
}

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) struct RecordPlace {
    pub(super) file: u64,
    pub(super) slot: RecordSlot,
}

/// Content of a position, and the end of the range for which it is known to be the same.
type KnownRange = (SlotContent, Position);

#[derive(Debug, Default)]
pub(super) struct Index {
    files: BTreeMap<u64, FileIndex>,
    pages: BTreeMap<u64, SmallVec<u64, 2>>,
    junk: SpanMap<Term>,
    damaged: SpanMap<()>,
    pub(super) tails: Tails,
    pub(super) trims: TrimPoints,
    pub(super) tombstones: Tombstones,
    /// Rises whenever records die, or files come or go.
    pub(super) version: u64,
    trimmed: Position,
    /// The last page that was updated, and its file: positions mostly ascend.
    entered: Option<(u64, u64)>,
}

impl Index {
    /// Adds a file at the start. Files come oldest first.
    pub(super) fn load(&mut self, key: FileKey, file: FileIndex) {
        let bounds = Span::new(Position::FIRST, file.end);
        let hiding: Vec<Span> = {
            let junk = self.junk.overlapping(bounds).map(|(span, _)| span);
            let damaged = self.damaged.overlapping(bounds).map(|(span, ())| span);
            junk.chain(damaged).collect()
        };
        for span in hiding {
            self.uncover(&file, span);
        }

        for (span, term) in file.junk.iter() {
            self.cover_with_junk(span, term);
        }
        for (span, ()) in file.damaged.iter() {
            self.damaged.insert(span, ());
        }

        file.streams.add_to(&mut self.tails, &self.tombstones);
        self.add(key, file);
    }

    /// Adds a file whose junk, damage and tails are known already.
    pub(super) fn add(&mut self, key: FileKey, mut file: FileIndex) {
        file.rank = key.rank;
        file.start = file
            .slots
            .first_from(Position::FIRST)
            .unwrap_or(Position(u64::MAX));
        file.all = file.tally(Span::new(file.start, file.end), &Tombstones::default());
        file.live = file.tally(Span::new(self.trimmed, file.end), &self.tombstones);

        let spans: Vec<Span> = file.slots.runs().collect();
        self.files.insert(key.number, file);
        for span in spans {
            self.enter_span(key.number, span);
            self.note_replaced(key.number, span);
        }
        self.version += 1;
    }

    /// Finds other files with records in `span`, all of which file `number` holds, and marks the
    /// older record of each pair.
    fn note_replaced(&mut self, number: u64, span: Span) {
        let own = (self.files[&number].rank, number);
        let pages = self
            .pages
            .range(span.start.0 >> PAGE_BITS..=span.end.0 >> PAGE_BITS);
        let mut replaced = vec![];
        for other in pages
            .flat_map(|(_, files)| files)
            .filter(|it| **it != number)
        {
            let Some(file) = self.files.get(other) else {
                continue;
            };
            let (_, older) = own.min((file.rank, *other));
            replaced.extend(file.slots.runs_within(span).map(|run| (older, run)));
        }

        for (older, run) in replaced {
            self.files
                .entry(older)
                .and_modify(|file| file.replaced.insert(run, ()));
        }
    }

    /// Removes junk and damage where the newer `file` has records (INDEX-2).
    fn uncover(&mut self, file: &FileIndex, span: Span) {
        let mut from = span.start;
        while let Some(start) = file
            .slots
            .first_from(from)
            .filter(|start| span.contains(*start))
        {
            let end = file.slots.run_end(start).unwrap_or(start.next());
            let part = Span::new(start, end).intersect(span);
            self.junk.remove(part);
            self.damaged.remove(part);
            from = end;
        }
    }

    /// Completes loading with the trim point.
    pub(super) fn loaded(&mut self, trimmed: Position) {
        self.tails.loaded();
        self.junk = outside(&self.junk, &self.tombstones);
        self.damaged = outside(&self.damaged, &self.tombstones);
        self.trim(trimmed);
    }

    /// Adds a file that will be written.
    pub(super) fn begin(&mut self, number: u64) {
        self.files.entry(number).or_default().rank = number;
        self.version += 1;
    }

    pub(super) fn file(&self, number: u64) -> Option<&FileIndex> {
        self.files.get(&number)
    }

    fn growing(&mut self, number: u64) -> &mut FileIndex {
        self.files
            .get_mut(&number)
            .expect("the file written was begun")
    }

    pub(super) fn put_record(
        &mut self,
        place: RecordPlace,
        position: Position,
        links: &[StreamLink],
    ) {
        self.enter(place.file, position.0 >> PAGE_BITS);
        self.growing(place.file)
            .put_record(position, place.slot, links);
        for link in links {
            self.tails.put(link.stream, position, &link.backpointers);
        }

        if !self.junk.is_empty() {
            self.junk.remove(Span::one(position));
        }
        if !self.damaged.is_empty() && self.damaged.at(position).is_some() {
            self.note_replaced(place.file, Span::one(position));
            self.damaged.remove(Span::one(position));
        }
        if position < self.trims.highest {
            self.sweep_late(position, links);
        }
    }

    pub(super) fn put_note(&mut self, number: u64, offset: u64) {
        self.growing(number).notes.push(offset);
    }

    pub(super) fn put_tombstones(&mut self, span: Span) {
        self.release(span);
        self.tombstones.insert(span);
    }

    /// Drops all that is known about the entries of `span`, which are about to be hidden forever.
    fn release(&mut self, span: Span) {
        let span = Span::new(span.start.max(self.trimmed), span.end);
        if span.is_empty() {
            return;
        }

        let pages = self
            .pages
            .range(span.start.0 >> PAGE_BITS..=span.end.0 >> PAGE_BITS);
        let mut numbers: SmallVec<u64, 8> = pages.flat_map(|(_, files)| files).copied().collect();
        numbers.sort_unstable();
        numbers.dedup();
        for number in numbers {
            let Some(file) = self.files.get_mut(&number) else {
                continue;
            };
            if span.start <= file.start.max(self.trimmed) && file.end <= span.end {
                file.live = RecordTally::default();
            } else if file.start < span.end && span.start < file.end {
                file.live = file.live.without(file.tally(span, &self.tombstones));
            }
        }

        self.junk.remove(span);
        self.damaged.remove(span);
        self.trims.release(span);
        self.version += 1;
    }

    /// Bytes of trimmed and dead records in all files.
    pub(super) fn dead_bytes(&self) -> u64 {
        self.files.values().map(FileIndex::dead_bytes).sum()
    }

    /// The end of all junk but the `kept` highest spans.
    pub(super) fn end_of_older_junk(&self, kept: usize) -> Position {
        self.junk
            .iter()
            .nth_back(kept)
            .map_or(Position::FIRST, |(span, _)| span.end)
    }

    /// The junk in `file` that still counts, from `from` on.
    pub(super) fn junk_of(
        &self,
        file: &FileIndex,
        from: Position,
    ) -> impl Iterator<Item = (Span, Term)> {
        file.junk
            .overlapping(Span::new(from, file.end))
            .flat_map(|(span, _)| self.junk.overlapping(span))
    }

    /// True if a file that is newer than `number` has junk in all of `span`.
    pub(super) fn has_newer_junk(&self, number: u64, span: Span) -> bool {
        let own = (self.files[&number].rank, number);
        let mut newer = self
            .files
            .iter()
            .filter(|(other, file)| (file.rank, **other) > own);
        newer.any(|(_, file)| {
            file.junk
                .at(span.start)
                .is_some_and(|(junk, _)| junk.end >= span.end)
        })
    }

    /// True if `position` holds a record, readable or not, and the one in file `number` counts.
    pub(super) fn is_served_by(&self, position: Position, number: u64) -> bool {
        matches!(
            self.slot(position),
            SlotContent::Data | SlotContent::Damaged
        ) && self
            .find(position)
            .is_some_and(|place| place.file == number)
    }

    /// True if file `number` has a damaged record that was not replaced yet.
    pub(super) fn has_damage(&self, number: u64) -> bool {
        self.files.get(&number).is_some_and(|file| {
            self.damaged.iter().any(|(span, ())| {
                file.damaged.overlapping(span).next().is_some()
                    || file.slots.runs_within(span).next().is_some()
            })
        })
    }

    pub(super) fn put_junk(&mut self, number: u64, span: Span, term: Term) {
        self.growing(number).put_junk(span, term);
        self.trims.release(span);
        self.cover_with_junk(span, term);
    }

    fn cover_with_junk(&mut self, span: Span, term: Term) {
        self.damaged.remove(span);
        self.junk.insert(span, term);
    }

    /// Marks a record as unreadable.
    pub(super) fn put_damaged(&mut self, position: Position) {
        self.damaged.insert(Span::one(position), ());
    }

    /// Number of unreadable positions.
    pub(super) fn damaged(&self) -> u64 {
        self.damaged.iter().map(|(span, ())| span.len()).sum()
    }

    pub(super) fn trim(&mut self, to: Position) {
        self.release(Span::new(Position::FIRST, to));
        self.trimmed = self.trimmed.max(to);
        self.tombstones.trim(to);
        self.pages = self.pages.split_off(&(self.trimmed.0 >> PAGE_BITS));
        self.entered = None;
    }

    /// Replaces a growing file by its frozen form.
    pub(super) fn replace(&mut self, number: u64, frozen: FileIndex) {
        self.files.insert(number, frozen);
    }

    /// Removes a file whose entries are all trimmed, collected or moved.
    pub(super) fn remove(&mut self, number: u64) -> Option<FileIndex> {
        self.pages.retain(|_, files| {
            files.retain(|file| *file != number);
            !files.is_empty()
        });
        self.entered = None;
        self.version += 1;
        self.files.remove(&number)
    }

    fn enter_span(&mut self, number: u64, span: Span) {
        for page in span.start.0 >> PAGE_BITS..=(span.end.0 - 1) >> PAGE_BITS {
            self.enter(number, page);
        }
    }

    fn enter(&mut self, number: u64, page: u64) {
        if self.entered == Some((page, number)) {
            return;
        }
        self.entered = Some((page, number));
        let files = self.pages.entry(page).or_default();
        let age = |number: &u64| (self.files.get(number).map(|file| file.rank), *number);
        if let Err(at) = files.binary_search_by_key(&age(&number), age) {
            files.insert(at, number);
        }
    }

    /// Files with records near `position`, newest first.
    fn around(&self, position: Position) -> impl Iterator<Item = (u64, &FileIndex)> {
        self.pages
            .get(&(position.0 >> PAGE_BITS))
            .into_iter()
            .flatten()
            .rev()
            .filter_map(|number| Some((*number, self.files.get(number)?)))
            .filter(move |(_, file)| (file.start..file.end).contains(&position))
    }

    /// Place of the record of `position`, even if hidden.
    pub(super) fn find(&self, position: Position) -> Option<RecordPlace> {
        self.around(position).find_map(|(file, index)| {
            let slot = index.slots.find(position)?;
            Some(RecordPlace { file, slot })
        })
    }

    pub(super) fn slot(&self, position: Position) -> SlotContent {
        self.locate(position).0
    }

    /// Content of `position`, and the place of its record if that can be read.
    pub(super) fn locate(&self, position: Position) -> (SlotContent, Option<RecordPlace>) {
        if position < self.trimmed {
            return (SlotContent::Trimmed, None);
        }
        if self.tombstones.contains(position) {
            return (SlotContent::Collected, None);
        }
        if self.damaged.at(position).is_some() {
            return (SlotContent::Damaged, None);
        }
        if let Some((_, term)) = self.junk.at(position) {
            return (SlotContent::Junk(term), None);
        }
        match self.find(position) {
            Some(place) => (SlotContent::Data, Some(place)),
            None => (SlotContent::Absent, None),
        }
    }

    /// Content of `position`, and the end of a range with the same content, which may continue
    /// after it.
    fn step(&self, position: Position) -> KnownRange {
        if position < self.trimmed {
            return (SlotContent::Trimmed, self.trimmed);
        }
        let collected = self.tombstones.next_from(position);
        if let Some(span) = collected.filter(|span| span.contains(position)) {
            return (SlotContent::Collected, span.end);
        }
        if let Some((span, ())) = self.damaged.at(position) {
            return (SlotContent::Damaged, span.end);
        }

        let damage = self.damaged.first_from(position);
        let hidden = damage.unwrap_or(Position(u64::MAX));
        let hidden = collected.map_or(hidden, |span| span.start.min(hidden));
        if let Some((span, term)) = self.junk.at(position) {
            return (SlotContent::Junk(term), span.end.min(hidden));
        }
        let hidden = self
            .junk
            .first_from(position)
            .map_or(hidden, |junk| junk.min(hidden));

        let run = self
            .around(position)
            .filter_map(|(_, index)| index.slots.run_end(position))
            .max();
        if let Some(end) = run {
            return (SlotContent::Data, end.min(hidden));
        }
        let next = self.next_record(position);
        (
            SlotContent::Absent,
            next.map_or(hidden, |next| next.min(hidden)),
        )
    }

    /// The first position at or after `from` with a record in any file.
    fn next_record(&self, from: Position) -> Option<Position> {
        self.pages
            .range(from.0 >> PAGE_BITS..)
            .find_map(|(page, files)| {
                let files = files.iter().filter_map(|number| self.files.get(number));
                let next = files.filter_map(|file| file.slots.first_from(from)).min();
                // Other files may have lower records in the pages between.
                next.filter(|next| next.0 >> PAGE_BITS == *page)
            })
    }

    pub(super) fn run(&self, span: Span) -> (SlotContent, Span) {
        let (slot, mut end) = self.step(span.start);
        while end < span.end {
            let (next, further) = self.step(end);
            if next != slot {
                break;
            }
            end = further;
        }
        (slot, Span::new(span.start, end.min(span.end)))
    }

    /// The first position at or after `from` that holds no entry.
    pub(super) fn held_until(&self, from: Position, limit: Position) -> Position {
        let mut at = from;
        while at < limit {
            match self.step(at) {
                (SlotContent::Data | SlotContent::Junk(_) | SlotContent::Collected, end) => {
                    at = end;
                }
                (SlotContent::Absent | SlotContent::Trimmed | SlotContent::Damaged, _) => break,
            }
        }
        at.min(limit)
    }

    /// The first position at or after `from`, below `limit`, that holds an entry.
    pub(super) fn next_held(&self, from: Position, limit: Position) -> Option<Position> {
        let mut at = from.max(self.trimmed);
        while at < limit {
            match self.step(at) {
                (SlotContent::Data | SlotContent::Junk(_) | SlotContent::Collected, _) => {
                    return Some(at);
                }
                (SlotContent::Absent | SlotContent::Trimmed | SlotContent::Damaged, end) => {
                    at = end;
                }
            }
        }
        None
    }

    /// The first position at or after `from` with a readable record.
    pub(super) fn next_data(&self, from: Position) -> Option<Position> {
        let mut at = self.next_record(from.max(self.trimmed))?;
        loop {
            match self.step(at) {
                (SlotContent::Data, _) => return Some(at),
                (
                    SlotContent::Junk(_)
                    | SlotContent::Collected
                    | SlotContent::Absent
                    | SlotContent::Trimmed
                    | SlotContent::Damaged,
                    end,
                ) => {
                    at = self.next_record(end)?;
                }
            }
        }
    }
}

/// The parts of `spans` that are not `collected`.
fn outside<V: Copy + Eq>(spans: &SpanMap<V>, collected: &Tombstones) -> SpanMap<V> {
    let mut left = SpanMap::default();
    for (span, value) in spans.iter() {
        collected.gaps(span).for_each(|gap| left.insert(gap, value));
    }
    left
}
