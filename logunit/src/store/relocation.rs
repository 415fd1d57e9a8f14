//! Relocation: frees data files that a few high positions keep from being freed.
//!
//! A unit that joins a chain writes copies of old records and new appends into the same files.
//! Without relocation, trims would free none of those until they reach the new appends.
//!
//! ```text
//! trim ─▶ choose files ─▶ write their entries again ─▶ a new file lists them as trimmed ─▶ free
//! ```
//! - FILE-9 A file with untrimmed positions is freed only after all their entries are durable in
//!   newer files, and a yet newer one lists it as trimmed. So a restart notices if any of those is
//!   missing. A restart before that forgets the relocation, and the next trim repeats it.

use std::collections::BTreeMap;

use milonga_wire::{Position, Span};

use super::UnitStore;
use super::format::RECORD_HEAD;
use crate::storage::{FreeSpace, SlotContent, Storage, StorageChange};

/// Bytes of records that one step passes.
const STEP_BYTES: usize = 512 << 10;
/// Files that the next trims reach first. They need no relocation.
const NEXT_FILES: usize = 2;
/// Records from whose sizes the untrimmed bytes of a file are estimated.
const SAMPLES: u64 = 16;
/// Relocated files of full size for which a unit with space closes the current one early, to free
/// them.
const UNLISTED_MAX: u64 = 4;

/// Progress of relocation since the start.
#[derive(Debug, Default)]
pub(super) struct Relocation {
    /// The trim point for which the files were last chosen.
    chosen_at: Position,
    files: BTreeMap<u64, RelocationStage>,
}

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
enum RelocationStage {
    /// Partly trimmed; its first untrimmed record is at this position.
    Chosen(Position),
    /// Mostly untrimmed while that is its first untrimmed record.
    Kept(Position),
    /// Its records below this position are written again.
    Copying(Position),
    /// All that only it holds lies below this trimmed position.
    Done(Position),
}

impl Relocation {
    /// Begins with the next trim. A unit that has just started must write no batch of its own: its
    /// number could hide that the directory is an old copy.
    pub(super) fn after(trimmed: Position) -> Self {
        Self {
            chosen_at: trimmed,
            ..Self::default()
        }
    }

    /// The oldest file in progress, its next position, and true once it is being copied.
    fn first_in_progress(&self) -> Option<(u64, Position, bool)> {
        self.files.iter().find_map(|(number, stage)| match stage {
            RelocationStage::Chosen(from) => Some((*number, *from, false)),
            RelocationStage::Copying(from) => Some((*number, *from, true)),
            RelocationStage::Kept(_) | RelocationStage::Done(_) => None,
        })
    }

    /// The end of what only the file `number` holds, if it was relocated.
    pub(super) fn end_of(&self, number: u64) -> Option<Position> {
        match self.files.get(&number)? {
            RelocationStage::Done(end) => Some(*end),
            RelocationStage::Chosen(_) | RelocationStage::Kept(_) | RelocationStage::Copying(_) => {
                None
            }
        }
    }
}

impl UnitStore {
    /// Performs one step. Returns true if there may be more.
    pub(super) fn relocate(&mut self) -> bool {
        (self.relocation.files).retain(|number, _| self.files.contains_key(number));
        // Entries that cannot be read or located stay where they are until they are repaired.
        if self.lacks || self.index.damaged() > 0 {
            return false;
        }
        if self.relocation.chosen_at < self.state.trimmed {
            self.choose_files();
        }
        // A new list costs a file. A full unit cannot wait for appends to begin one.
        let is_full = self.room() != FreeSpace::Plenty;
        let gain = self.unlisted_bytes() / self.space.size;
        let is_urgent = is_full && gain >= 2;
        if !is_urgent && self.advance_first().is_some() {
            return true;
        }
        let is_blocked = self.relocation.first_in_progress().is_some();
        (is_urgent || gain >= UNLISTED_MAX || is_blocked && gain >= 1)
            && self.roll(0).is_ok()
            && self.commit(&[StorageChange::Probe]).is_ok()
    }

    /// Size of the relocated files that only wait for a new list.
    fn unlisted_bytes(&self) -> u64 {
        let done = self
            .relocation
            .files
            .keys()
            .filter(|it| self.relocation.end_of(**it).is_some());
        let unlisted = done.filter(|it| self.relocated_end(**it).is_none());
        unlisted.map(|number| self.files[number].file.size()).sum()
    }

    /// The end of a relocated file, once the newest list of files has it (FILE-9).
    pub(super) fn relocated_end(&self, number: u64) -> Option<Position> {
        let end = self.relocation.end_of(number)?;
        let newest = self.files.values().rfind(|file| file.summary.last > 0)?;
        newest
            .summary
            .listed
            .iter()
            .any(|it| it.number == number && it.end == end)
            .then_some(end)
    }

    /// Chooses closed files that are partly trimmed, and whose other records the next trims do not
    /// reach.
    fn choose_files(&mut self) {
        let trimmed = self.state.trimmed;
        self.relocation.chosen_at = trimmed;
        let mut files: Vec<_> = self
            .files
            .keys()
            .filter_map(|number| {
                let index = self.index.file(*number)?;
                let next = index.slots.first_from(trimmed).unwrap_or(index.end);
                let is_needed = index.end > trimmed && self.relocation.end_of(*number).is_none();
                is_needed.then_some((next, *number, index.slots.first_from(Position::FIRST)))
            })
            .collect();
        files.sort_unstable();
        for (next, number, first) in files.into_iter().skip(NEXT_FILES) {
            let is_new = match self.relocation.files.get(&number) {
                Some(RelocationStage::Kept(before)) => *before != next,
                stage => stage.is_none(),
            };
            if is_new && Some(number) != self.current && first.is_some_and(|it| it < trimmed) {
                (self.relocation.files).insert(number, RelocationStage::Chosen(next));
            }
        }
    }

    /// Advances the oldest file in progress. `None` without one, without space, or if a read or the
    /// write fails.
    fn advance_first(&mut self) -> Option<()> {
        let (number, from, is_copying) = self.relocation.first_in_progress()?;
        let stage = if is_copying {
            self.copy_some(number, from)?
        } else if 2 * self.estimate_bytes(number, from)? <= self.files[&number].summary.data_end {
            RelocationStage::Copying(from)
        } else {
            RelocationStage::Kept(from)
        };
        self.relocation.files.insert(number, stage);
        Some(())
    }

    /// Estimates the bytes of a file's records at and above `from`.
    fn estimate_bytes(&mut self, number: u64, from: Position) -> Option<u64> {
        let runs: Vec<_> = self
            .index
            .file(number)?
            .slots
            .runs()
            .filter(|run| run.end > from)
            .map(|run| Span::new(run.start.max(from), run.end))
            .collect();
        let count: u64 = runs.iter().map(|run| run.len()).sum();
        let step = count.div_ceil(SAMPLES).max(1);
        let positions = runs.into_iter().flat_map(Span::positions);
        let heads = positions
            .step_by(step as usize)
            .filter_map(|it| self.fetch_data(it, false, false).ok());
        Some(
            step * heads
                .map(|(head, _)| head.payload_at() + u64::from(head.len))
                .sum::<u64>(),
        )
    }

    /// Writes the next records of a file again, and after the last one its junk.
    fn copy_some(&mut self, number: u64, from: Position) -> Option<RelocationStage> {
        let trimmed = self.state.trimmed;
        let mut batch = vec![];
        let mut bytes = 0;
        let mut next = self.index.file(number)?.slots.first_from(from.max(trimmed));
        while let Some(position) = next.filter(|_| bytes < STEP_BYTES) {
            bytes += RECORD_HEAD;
            let (_, place) = self.index.locate(position);
            if place.is_some_and(|place| place.file == number) {
                let (head, payload) = self.read(position).ok()?;
                bytes += payload.len();
                batch.push(StorageChange::Entry { head, payload });
            }
            next = self.index.file(number)?.slots.first_from(position.next());
        }
        for (mut rest, _) in self
            .index
            .file(number)?
            .junk
            .iter()
            .filter(|_| next.is_none())
        {
            while !rest.is_empty() {
                let (content, span) = self.index.run(rest);
                if let SlotContent::Junk(term) = content {
                    batch.push(StorageChange::Junk { span, term });
                }
                rest = Span::new(span.end, rest.end);
            }
        }
        // One unused file must be left for the new list.
        let (bytes, footer) = Self::size_of(&batch);
        let files_needed = 1 + u64::from(self.remaining() < bytes + footer);
        if self.space.files_left() < files_needed {
            return None;
        }
        self.commit(&batch).ok()?;
        Some(next.map_or(RelocationStage::Done(trimmed), RelocationStage::Copying))
    }
}
