//! A unit that keeps the tail of an earlier membership aside, until recovery has passed it.

use crate::entry::{POSITIONS_MAX, Position, Term};
use crate::guard::{Guard, Guards};

/// The contents of a position, with the term that decided them.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub(super) enum Entry {
    Record(Term),
    Junk(Term),
}

impl Entry {
    pub(super) fn term(self) -> Term {
        let (Entry::Record(term) | Entry::Junk(term)) = self;
        term
    }

    /// True if no reader can tell the two apart.
    pub(super) fn is_like(self, other: Entry) -> bool {
        self == other || matches!((self, other), (Entry::Junk(_), Entry::Junk(_)))
    }
}

/// All of it is on disk.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
pub(super) struct Unit {
    /// The last term for which it was sealed.
    pub(super) sealed: Term,
    /// The last term that was announced to it.
    pub(super) announced: Term,
    /// Below this, its whole chain has had each entry.
    pub(super) watermark: Position,
    pub(super) trimmed: Position,
    entries: [Option<Entry>; POSITIONS_MAX],
    /// Entries that only recovery reads, each with the last term in which this unit served it.
    aside: [Option<(Term, Entry)>; POSITIONS_MAX],
}

impl Unit {
    pub(super) fn entry(&self, position: Position) -> Option<Entry> {
        self.entries[usize::from(position)]
    }

    pub(super) fn set_aside(&self, position: Position) -> Option<(Term, Entry)> {
        self.aside[usize::from(position)]
    }

    /// The position above all that it holds or has trimmed.
    pub(super) fn end(&self) -> Position {
        let last = self.entries.iter().rposition(Option::is_some);
        last.map_or(0, |last| last as Position + 1)
            .max(self.trimmed)
    }

    /// Returns `None` if the position is taken or trimmed.
    pub(super) fn store(&mut self, position: Position, entry: Entry) -> Option<()> {
        if self.entry(position).is_some() || position < self.trimmed {
            return None;
        }
        self.entries[usize::from(position)] = Some(entry);
        self.aside[usize::from(position)] = None;
        Some(())
    }

    pub(super) fn trim(&mut self, to: Position) {
        self.trimmed = self.trimmed.max(to);
        self.entries[..usize::from(self.trimmed)].fill(None);
        self.aside[..usize::from(self.trimmed)].fill(None);
    }

    /// Keeps what lies below its watermark, and drops what lies from `left_at` on: the next term
    /// has issued those positions again. The rest is set aside.
    pub(super) fn set_tail_aside(&mut self, left_at: Position, guards: Guards) {
        for position in usize::from(self.watermark)..POSITIONS_MAX {
            let Some(entry) = self.entries[position].take() else {
                continue;
            };
            if position >= usize::from(left_at) && guards.hold(Guard::ReissuedIsDropped) {
                continue;
            }

            if !guards.hold(Guard::TailIsSetAside) {
                self.entries[position] = Some(entry);
            } else if guards.hold(Guard::SetAsideStays) {
                self.aside[position] = Some((self.announced, entry));
            }
        }
    }
}
