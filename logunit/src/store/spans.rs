//! Disjoint spans of positions, each with a value, for junk and damage. Pure.
//!
//! Adjacent spans with equal values are merged, so a filled range takes one entry.

use std::ops::Range;

use milonga_wire::{Position, Span};
use rangemap::RangeMap;

/// A [`RangeMap`] that takes spans, and ignores empty ones instead of panicking.
#[derive(Clone, Debug)]
pub(crate) struct SpanMap<V>(RangeMap<Position, V>);

impl<V> Default for SpanMap<V> {
    fn default() -> Self {
        Self(RangeMap::new())
    }
}

impl<V: Copy + Eq> SpanMap<V> {
    /// The span that contains `position`.
    pub(crate) fn at(&self, position: Position) -> Option<(Span, V)> {
        self.0.get_key_value(&position).map(to_span)
    }

    /// The first position at or after `from` in any span.
    pub(crate) fn first_from(&self, from: Position) -> Option<Position> {
        let (first, _) = self.0.overlapping(from..Position(u64::MAX)).next()?;
        Some(first.start.max(from))
    }

    /// The parts of all spans that lie in `span`.
    pub(crate) fn overlapping(&self, span: Span) -> impl Iterator<Item = (Span, V)> {
        let whole = self.0.overlapping(span.start..span.end).map(to_span);
        whole.map(move |(found, value)| (found.intersect(span), value))
    }

    /// Sets the value of all positions in `span`.
    pub(crate) fn insert(&mut self, span: Span, value: V) {
        if !span.is_empty() {
            self.0.insert(span.start..span.end, value);
        }
    }

    pub(crate) fn remove(&mut self, span: Span) {
        if !span.is_empty() && !self.0.is_empty() {
            self.0.remove(span.start..span.end);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (Span, V)> {
        self.0.iter().map(to_span)
    }
}

fn to_span<V: Copy>((range, value): (&Range<Position>, &V)) -> (Span, V) {
    (Span::new(range.start, range.end), *value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn span(start: u64, end: u64) -> Span {
        Span::new(Position(start), Position(end))
    }

    proptest! {
        /// After any insertions and removals, each position has its last value.
        #[test]
        fn spans_agree_with_a_plain_array(
            steps in prop::collection::vec((0_u64..40, 0_u64..12, prop::option::of(0_u8..3)), 0..40),
        ) {
            let mut map = SpanMap::default();
            let mut plain = [None; 64];
            for (start, len, value) in steps {
                let span = span(start, start + len);
                match value {
                    Some(value) => map.insert(span, value),
                    None => map.remove(span),
                }
                plain[start as usize..(start + len) as usize].fill(value);
            }
            for (position, value) in plain.iter().enumerate() {
                prop_assert_eq!(map.at(Position(position as u64)).map(|(_, found)| found), *value);
                let next = (position..64).find(|later| plain[*later].is_some());
                prop_assert_eq!(map.first_from(Position(position as u64)), next.map(|p| Position(p as u64)));
            }
            let spans: Vec<(Span, u8)> = map.iter().collect();
            for pair in spans.windows(2) {
                prop_assert!(pair[0].0.end < pair[1].0.start || pair[0].1 != pair[1].1, "neighbours are merged");
            }
        }
    }

    #[test]
    fn what_overlaps_is_cut_to_what_was_asked() {
        let mut map = SpanMap::default();
        map.insert(span(2, 5), 'a');
        map.insert(span(7, 9), 'b');

        let found: Vec<_> = map.overlapping(span(4, 8)).collect();

        assert_eq!(found, [(span(4, 5), 'a'), (span(7, 8), 'b')]);
    }
}
