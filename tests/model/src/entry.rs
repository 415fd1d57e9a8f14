//! Basic types of the model: positions, terms, units, sets of them, and entries.
//!
//! Every number is a byte and every set a byte of bits, because the checker keeps millions of
//! states. Nothing here decides anything.

use std::fmt;

/// An address in the log, from 0.
pub type Position = u8;
/// The number of a layout.
pub type Term = u8;
/// A log unit. Units stand in a chain in the order of their ids.
pub type UnitId = u8;
/// A process of a unit. Only compared for equality, since the real one is random.
pub type Incarnation = u8;
/// An append, however often and by whichever client it is retried: the stamp of its record.
pub type AppendId = u8;

/// Upper bound of positions in a model.
pub const POSITIONS_MAX: usize = 4;
/// Upper bound of units in a model.
pub const UNITS_MAX: usize = 4;

/// A set of positions or of units.
#[derive(Clone, Copy, Default, Eq, Hash, PartialEq)]
pub struct Bits(u8);

impl Bits {
    /// The empty set.
    pub const EMPTY: Bits = Bits(0);

    /// All members of `start..end`.
    pub fn range(start: u8, end: u8) -> Bits {
        (start..end).collect()
    }

    /// True if the set contains `member`.
    pub fn contains(self, member: u8) -> bool {
        self.0 & (1 << member) != 0
    }

    /// Adds `member`.
    pub fn with(self, member: u8) -> Bits {
        Bits(self.0 | (1 << member))
    }

    /// Removes `member`.
    pub fn without(self, member: u8) -> Bits {
        Bits(self.0 & !(1 << member))
    }

    /// Intersection.
    pub fn and(self, other: Bits) -> Bits {
        Bits(self.0 & other.0)
    }

    /// Union.
    pub fn or(self, other: Bits) -> Bits {
        Bits(self.0 | other.0)
    }

    /// Difference.
    pub fn minus(self, other: Bits) -> Bits {
        Bits(self.0 & !other.0)
    }

    /// Number of members.
    pub fn len(self) -> u32 {
        self.0.count_ones()
    }

    /// True if the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// True if `other` is a subset.
    pub fn covers(self, other: Bits) -> bool {
        other.minus(self).is_empty()
    }

    /// The lowest member: of a chain, its head.
    pub fn first(self) -> Option<u8> {
        self.iter().next()
    }

    /// The highest member: of a chain, its tail.
    pub fn last(self) -> Option<u8> {
        self.iter().last()
    }

    /// The lowest member above `member`: of a chain, the next unit down.
    pub fn after(self, member: u8) -> Option<u8> {
        self.iter().find(|&other| other > member)
    }

    /// All members in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u8> {
        (0..8).filter(move |&member| self.contains(member))
    }

    /// All subsets, including the empty set and the set itself.
    pub fn subsets(self) -> impl Iterator<Item = Bits> {
        (0..=self.0)
            .map(Bits)
            .filter(move |&part| self.covers(part))
    }
}

impl fmt::Debug for Bits {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.iter()).finish()
    }
}

impl FromIterator<u8> for Bits {
    fn from_iter<I: IntoIterator<Item = u8>>(members: I) -> Bits {
        members.into_iter().fold(Bits::EMPTY, Bits::with)
    }
}

/// The value of an entry.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Value {
    /// A filled hole.
    Junk,
    /// The record of an append.
    Record(AppendId),
}

/// The contents of a position, with the metadata under the same checksum.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Entry {
    /// A record or junk.
    pub value: Value,
    /// The term of the write that decided the position. Completions, copies and restores keep it.
    pub term: Term,
    /// Earlier positions of its stream that a reader must expect; `None` if unknown.
    pub expect: Option<Bits>,
}

impl Entry {
    /// The entry that a fill of `term` writes.
    pub fn junk(term: Term) -> Entry {
        Entry {
            value: Value::Junk,
            term,
            expect: Some(Bits::EMPTY),
        }
    }
}
