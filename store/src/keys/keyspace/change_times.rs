//! The times of the revisions in the history, for change feeds. Pure.
//!
//! A feed may copy a change long after its record was trimmed, so the state has to know its time.

use std::collections::{BTreeMap, VecDeque};

#[derive(Debug, Default)]
pub(super) struct ChangeTimes {
    /// The objects that need times, each with its first revision. Without any, none are added.
    pub(super) readers: BTreeMap<String, i64>,
    /// The first revision of each millisecond with a change, and that time.
    pub(super) marks: VecDeque<(i64, u64)>,
    /// The time of the record that is being applied.
    pub(super) now_ms: u64,
}

impl ChangeTimes {
    pub(super) fn keep_for(&mut self, object: String, from: i64) {
        self.readers.entry(object).or_insert(from);
    }

    /// The marks stay until their history is dropped, since a snapshot may be writing them.
    pub(super) fn release(&mut self, object: &str) {
        self.readers.remove(object);
    }

    pub(super) fn add(&mut self, revision: i64) {
        let is_new = self
            .marks
            .back()
            .is_none_or(|(_, last_ms)| *last_ms != self.now_ms);
        if is_new && !self.readers.is_empty() {
            self.marks.push_back((revision, self.now_ms));
        }
    }

    pub(super) fn find(&self, object: &str, revision: i64) -> Option<u64> {
        self.readers.get(object).filter(|from| **from <= revision)?;
        Some(self.marks[self.index_of(revision)?].1)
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
