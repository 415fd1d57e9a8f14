//! A unit that is a member, a removed one, or a learner.

use crate::entry::{POSITIONS_MAX, Position, Term};

/// The contents of a position.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum Entry {
    /// With the term that has issued its position.
    Record(Term),
    Junk,
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub(super) struct Unit {
    /// The last term whose chain had it.
    pub(super) member_in: Term,
    /// The last term in which it was rewound since then.
    pub(super) compared_in: Option<Term>,
    entries: [Option<Entry>; POSITIONS_MAX],
}

impl Unit {
    pub(super) fn is_learner(&self) -> bool {
        self.compared_in.is_some()
    }

    pub(super) fn entry(&self, position: Position) -> Option<Entry> {
        self.entries[usize::from(position)]
    }

    /// The position above all that it holds.
    pub(super) fn end(&self) -> Position {
        let last = self.entries.iter().rposition(Option::is_some);
        last.map_or(0, |last| last as Position + 1)
    }

    /// The position and the term of its highest record.
    pub(super) fn last_record(&self) -> Option<(Position, Term)> {
        (0..self.end())
            .rev()
            .find_map(|position| match self.entry(position)? {
                Entry::Record(term) => Some((position, term)),
                Entry::Junk => None,
            })
    }

    /// The first position with an entry of which `source` has none of the same kind.
    pub(super) fn first_difference(&self, source: &Unit) -> Position {
        let is_junk = |unit: &Unit, at| unit.entry(at).map(|entry| entry == Entry::Junk);
        let differs =
            |at: &Position| self.entry(*at).is_some() && is_junk(self, *at) != is_junk(source, *at);
        (0..self.end()).find(differs).unwrap_or(self.end())
    }

    /// Returns `None` if the position is taken.
    pub(super) fn store(&mut self, position: Position, entry: Entry) -> Option<()> {
        let slot = &mut self.entries[usize::from(position)];
        slot.is_none().then(|| *slot = Some(entry))
    }

    /// Seals it in `term`, and deletes its entries from `to` on.
    pub(super) fn rewind(&mut self, to: Position, term: Term) {
        self.entries[usize::from(to)..].fill(None);
        self.compared_in = Some(term);
    }

    pub(super) fn join(&mut self, term: Term) {
        (self.member_in, self.compared_in) = (term, None);
    }
}
