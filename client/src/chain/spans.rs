//! Ascending lists of spans as sets of positions. Pure.

use milonga_wire::{Position, Span, Stripes};

/// Ascending positions as spans; neighbours share one.
pub(crate) fn of_positions(positions: &[Position]) -> Vec<Span> {
    let mut spans = vec![];
    for position in positions {
        push(&mut spans, Span::one(*position));
    }
    spans
}

/// The positions of `stripes` in `span`. For the only chain of a segment that is one span.
pub(crate) fn of_stripes(stripes: Stripes, span: Span) -> Vec<Span> {
    let span = span.intersect(stripes.span);
    if stripes.chains == 1 && !span.is_empty() {
        return vec![span];
    }
    Stripes { span, ..stripes }.runs_from(span.start).collect()
}

/// Adds `span`, which starts at or above the last one. Spans that touch are merged.
pub(crate) fn push(spans: &mut Vec<Span>, span: Span) {
    debug_assert!(spans.last().is_none_or(|last| last.start <= span.start));
    match spans.last_mut() {
        Some(last) if span.start <= last.end => last.end = last.end.max(span.end),
        Some(_) | None => spans.push(span),
    }
}

/// The positions in both lists. Quick if one is long and the other is a part of it.
pub(crate) fn intersect(one: &[Span], other: &[Span]) -> Vec<Span> {
    let (Some(first), Some(other_first)) = (one.first(), other.first()) else {
        return vec![];
    };
    let start = first.start.max(other_first.start);
    let from = |spans: &[Span]| spans.partition_point(|span| span.end <= start);
    let mut one = one[from(one)..].iter().peekable();
    let mut other = other[from(other)..].iter().peekable();
    let mut both = vec![];
    while let (Some(a), Some(b)) = (one.peek(), other.peek()) {
        let span = a.intersect(**b);
        if !span.is_empty() {
            push(&mut both, span);
        }
        if a.end <= b.end {
            one.next();
        } else {
            other.next();
        }
    }
    both
}

/// The positions of `spans` that `taken` does not contain.
pub(crate) fn without(spans: &[Span], taken: Span) -> Vec<Span> {
    let parts = spans.iter().flat_map(|span| {
        let below = Span::new(span.start, span.end.min(taken.start).max(span.start));
        let above = Span::new(span.start.max(taken.end).min(span.end), span.end);
        [below, above]
    });
    parts.filter(|part| !part.is_empty()).collect()
}

/// The positions that `spans` do not contain.
pub(crate) fn complement(spans: &[Span]) -> Vec<Span> {
    let starts = std::iter::once(Position::FIRST).chain(spans.iter().map(|span| span.end));
    let ends = spans
        .iter()
        .map(|span| span.start)
        .chain([Position(u64::MAX)]);
    let between = starts.zip(ends).filter(|(start, end)| start < end);
    between.map(|(start, end)| Span::new(start, end)).collect()
}

/// The positions of `spans` that are in none of `taken`.
pub(crate) fn subtract(spans: &[Span], taken: &[Span]) -> Vec<Span> {
    intersect(spans, &complement(taken))
}

/// The number of positions in `spans`.
pub(crate) fn count(spans: &[Span]) -> u64 {
    spans.iter().map(|span| span.len()).sum()
}

/// Cuts `span` into parts of `length` positions.
pub(crate) fn cut(span: Span, length: u64) -> impl Iterator<Item = Span> {
    let starts = (span.start.0..span.end.0.max(span.start.0)).step_by(length as usize);
    starts
        .map(move |start| Span::new(Position(start), Position(start).plus(length)).intersect(span))
}

/// The positions in any of the lists.
pub(crate) fn union<'a>(lists: impl IntoIterator<Item = &'a Vec<Span>>) -> Vec<Span> {
    let mut all: Vec<Span> = lists.into_iter().flatten().copied().collect();
    all.retain(|span| !span.is_empty());
    all.sort_unstable_by_key(|span| span.start);
    let mut any = vec![];
    all.into_iter().for_each(|span| push(&mut any, span));
    any
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn spans(positions: &[bool]) -> Vec<Span> {
        let set: Vec<Position> = positions
            .iter()
            .enumerate()
            .filter(|(_, is_set)| **is_set)
            .map(|(at, _)| Position(at as u64))
            .collect();
        of_positions(&set)
    }

    proptest! {
        #[test]
        fn lists_agree_with_plain_sets(pairs in prop::collection::vec(any::<(bool, bool)>(), 0..24)) {
            let one: Vec<bool> = pairs.iter().map(|pair| pair.0).collect();
            let other: Vec<bool> = pairs.iter().map(|pair| pair.1).collect();
            let both: Vec<bool> = pairs.iter().map(|pair| pair.0 && pair.1).collect();
            let either: Vec<bool> = pairs.iter().map(|pair| pair.0 || pair.1).collect();
            prop_assert_eq!(intersect(&spans(&one), &spans(&other)), spans(&both));
            prop_assert_eq!(union([&spans(&one), &spans(&other)]), spans(&either));
            let only_one: Vec<bool> = pairs.iter().map(|pair| pair.0 && !pair.1).collect();
            prop_assert_eq!(intersect(&spans(&one), &complement(&spans(&other))), spans(&only_one));
            for taken in spans(&other) {
                let left = (0..).map(Position).zip(&one).map(|(at, is_set)| *is_set && !taken.contains(at));
                prop_assert_eq!(without(&spans(&one), taken), spans(&left.collect::<Vec<_>>()));
            }
        }
    }
}
