//! Positions, terms, and the arithmetic of stripes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An address in the log, from 0. Each record has its own.
#[derive(
    Copy, Clone, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
#[doc(alias("lsn", "offset"))]
pub struct Position(pub u64);

impl Position {
    /// The first position of every log.
    pub const FIRST: Self = Self(0);

    /// Position `count` further on, stopping at the largest.
    pub fn plus(self, count: u64) -> Self {
        Self(self.0.saturating_add(count))
    }

    /// Next position.
    pub fn next(self) -> Self {
        self.plus(1)
    }

    /// Number of positions from `start` up to this one; 0 if it lies before `start`.
    pub fn since(self, start: Self) -> u64 {
        self.0.saturating_sub(start.0)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Number of a layout. Every request carries the term that its sender believes in.
#[derive(
    Copy, Clone, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
#[doc(alias = "epoch")]
pub struct Term(pub u64);

impl Term {
    /// Term that `cluster init` opens.
    pub const GENESIS: Self = Self(0);

    /// Next term, stopping at the largest.
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A half-open range of positions, `start..end`. Empty if `end <= start`.
#[derive(
    Copy, Clone, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct Span {
    /// First position.
    pub start: Position,
    /// First position after it.
    pub end: Position,
}

impl Span {
    /// `start..end`.
    pub fn new(start: Position, end: Position) -> Self {
        Self { start, end }
    }

    /// Span of a single position.
    pub fn one(position: Position) -> Self {
        Self::new(position, position.next())
    }

    /// Number of positions.
    pub fn len(self) -> u64 {
        self.end.since(self.start)
    }

    /// True if it has no positions.
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// True if `position` lies in it.
    pub fn contains(self, position: Position) -> bool {
        self.start <= position && position < self.end
    }

    /// Positions in both spans; empty if there are none.
    pub fn intersect(self, other: Self) -> Self {
        Self::new(self.start.max(other.start), self.end.min(other.end))
    }

    /// Adds it at the end of `spans`. If it starts where the last one ends, both are merged.
    pub fn add_to(self, spans: &mut Vec<Self>) {
        match spans.last_mut() {
            Some(last) if last.end == self.start => last.end = self.end,
            Some(_) | None => spans.push(self),
        }
    }

    /// Its positions, in order.
    pub fn positions(self) -> impl DoubleEndedIterator<Item = Position> + Clone {
        (self.start.0..self.end.0.max(self.start.0)).map(Position)
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", self.start, self.end)
    }
}

/// Positions of one chain in one segment: every `chains`-th stripe of `width` positions, from
/// `span.start`.
///
/// Stripes are counted from position 0 of the *log*, in every segment.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
pub struct Stripes {
    /// Span of the segment; an open segment ends at the largest position.
    pub span: Span,
    /// Positions per stripe, at least 1.
    pub width: u32,
    /// Number of chains in the segment, at least 1.
    pub chains: u16,
    /// Index of this chain, below `chains`.
    pub index: u16,
}

impl Stripes {
    /// True if `width` and `chains` are at least 1 and `index` is below `chains`.
    pub fn is_valid(&self) -> bool {
        self.width > 0 && self.chains > 0 && self.index < self.chains
    }

    /// True if `position` belongs to these stripes.
    pub fn contains(&self, position: Position) -> bool {
        self.span.contains(position)
            && (position.0 / u64::from(self.width)) % u64::from(self.chains)
                == u64::from(self.index)
    }

    /// First consecutive positions of these stripes at or after `from`: the rest of one stripe.
    pub fn run_from(&self, from: Position) -> Option<Span> {
        let width = u64::from(self.width);
        let chains = u64::from(self.chains);
        let from = from.max(self.span.start);
        let stripe = from.0 / width;
        let ahead = (u64::from(self.index) + chains - stripe % chains) % chains;
        let stripe = stripe.checked_add(ahead)?;
        let start = stripe.checked_mul(width)?.max(from.0);
        let end = stripe.checked_add(1)?.saturating_mul(width);
        let run = Span::new(Position(start), Position(end)).intersect(self.span);
        (!run.is_empty()).then_some(run)
    }

    /// All stripes at or after `from`, in order.
    pub fn runs_from(&self, from: Position) -> impl Iterator<Item = Span> + use<> {
        let stripes = *self;
        std::iter::successors(stripes.run_from(from), move |run| stripes.run_from(run.end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// W2: stripes are counted from the log's start, so a segment that begins inside a stripe keeps
    /// its chain.
    #[test]
    fn stripes_lie_where_the_log_counts_them() {
        let stripes = Stripes {
            span: Span::new(Position(5), Position(21)),
            width: 4,
            chains: 2,
            index: 1,
        };
        let runs: Vec<Span> = stripes.runs_from(Position::FIRST).collect();
        let expected: Vec<Position> = Span::new(Position(5), Position(21))
            .positions()
            .filter(|p| (p.0 / 4) % 2 == 1)
            .collect();

        assert_eq!(
            runs.iter()
                .flat_map(|run| run.positions())
                .collect::<Vec<_>>(),
            expected
        );
        assert!(expected.iter().all(|p| stripes.contains(*p)));
    }

    #[test]
    fn stripes_at_the_largest_position_end_instead_of_overflowing() {
        let stripes = Stripes {
            span: Span::new(Position(0), Position(u64::MAX)),
            width: 3,
            chains: 2,
            index: 0,
        };

        assert!(stripes.runs_from(Position(u64::MAX - 8)).count() < 4);
    }
}
