//! The times of the revisions in the history, for change feeds. Pure.
//!
//! A feed may copy a change long after its record was trimmed, so the state has to know its time.

use std::collections::{BTreeMap, VecDeque};

/// The reader that stands for feeds which do not exist yet. No object has this name.
pub(crate) const LATER_FEEDS: &str = "";
/// The time between two marks that only those need, so that they cost little memory.
const COARSE_STEP_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct ChangeTimes {
    /// The objects that need times, each with its first revision. Without any, none are added.
    pub(super) readers: BTreeMap<String, i64>,
    /// The first revision of each millisecond with a change, and that time. Without a feed, that of
    /// each second.
    pub(super) marks: VecDeque<(i64, u64)>,
    /// The time of the record that is being applied.
    pub(super) now_ms: u64,
}

impl ChangeTimes {
    pub(super) fn keep_for(&mut self, object: String, from: i64) {
        self.readers.entry(object).or_insert(from);
    }

    /// The marks stay until their history is dropped.
    pub(super) fn release(&mut self, object: &str) {
        self.readers.remove(object);
    }

    pub(super) fn add(&mut self, revision: i64) {
        let step_ms = match self.readers.last_key_value() {
            None => return,
            Some((reader, _)) if reader == LATER_FEEDS => COARSE_STEP_MS,
            Some(_) => 1,
        };
        let last = self.marks.back();
        if last.is_none_or(|(_, last_ms)| last_ms.abs_diff(self.now_ms) >= step_ms) {
            self.marks.push_back((revision, self.now_ms));
        }
    }

    /// A revision below the history gets the time of the oldest one in it.
    pub(super) fn find(&self, object: &str, revision: i64) -> Option<u64> {
        let readers = [object, LATER_FEEDS].map(|reader| self.readers.get(reader));
        readers.iter().flatten().find(|from| ***from <= revision)?;
        Some(self.marks.get(self.index_of(revision).unwrap_or(0))?.1)
    }

    pub(super) fn drop_below(&mut self, revision: i64) {
        self.marks.drain(..self.index_of(revision).unwrap_or(0));
        self.marks.shrink_to(2 * self.marks.len());
    }

    fn index_of(&self, revision: i64) -> Option<usize> {
        self.marks
            .partition_point(|(first, _)| *first <= revision)
            .checked_sub(1)
    }
}
