//! Outcomes of this client's own updates, kept until their callers fetch them.

use std::collections::BTreeMap;

use milonga_wire::Position;

/// Outcomes by position, kept while a caller may fetch them.
pub(crate) struct PendingOutcomes<T> {
    number: u64,
    /// Waiting callers. The update of each lies at or above its position.
    waiters: BTreeMap<u64, Position>,
    outcomes: BTreeMap<Position, T>,
}

impl<T> Default for PendingOutcomes<T> {
    fn default() -> Self {
        Self {
            number: 0,
            waiters: BTreeMap::new(),
            outcomes: BTreeMap::new(),
        }
    }
}

impl<T> PendingOutcomes<T> {
    /// Keeps outcomes at and above `from`, until [`PendingOutcomes::remove_waiter`] is called with
    /// the returned number.
    pub(crate) fn add_waiter(&mut self, from: Position) -> u64 {
        self.number += 1;
        self.waiters.insert(self.number, from);
        self.number
    }

    pub(crate) fn remove_waiter(&mut self, number: u64) {
        self.waiters.remove(&number);
        let lowest = self.lowest();
        while let Some(first) = self.outcomes.first_entry()
            && lowest.is_none_or(|lowest| *first.key() < lowest)
        {
            first.remove();
        }
    }

    /// Keeps an outcome if a caller may wait for it.
    pub(crate) fn add(&mut self, position: Position, outcome: T) {
        if self.lowest().is_some_and(|lowest| lowest <= position) {
            self.outcomes.insert(position, outcome);
        }
    }

    pub(crate) fn take(&mut self, position: Position) -> Option<T> {
        self.outcomes.remove(&position)
    }

    /// The lowest position that a caller may wait for. It belongs to the oldest waiter, since
    /// replay only moves forwards.
    fn lowest(&self) -> Option<Position> {
        self.waiters.first_key_value().map(|(_, from)| *from)
    }
}
