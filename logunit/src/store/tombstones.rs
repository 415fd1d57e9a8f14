//! The set of collected positions. Pure.
//!
//! Adjacent spans are merged, and equal spans at equal distances form one series. A unit of a
//! striped log holds every n-th stripe, so its collected history is one series, however long. The
//! size of the set thus follows the records that are kept.

use std::collections::BTreeMap;

use milonga_wire::{Position, Span, Stripes};
use smallvec::SmallVec;

/// `count` spans of `len` positions, which start `period` apart and do not touch.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
struct Series {
    start: u64,
    len: u64,
    period: u64,
    count: u64,
}

impl Series {
    fn of(span: Span) -> Self {
        Self {
            start: span.start.0,
            len: span.len(),
            period: 1,
            count: 1,
        }
    }

    fn from_entry((start, [len, period, count]): (&u64, &[u64; 3])) -> Self {
        Self {
            start: *start,
            len: *len,
            period: *period,
            count: *count,
        }
    }

    fn nth(self, index: u64) -> Span {
        let start = Position(self.start + index * self.period);
        Span::new(start, start.plus(self.len))
    }

    fn last(self) -> Span {
        self.nth(self.count - 1)
    }

    /// Number of spans that start below `position`.
    fn starting_below(self, position: u64) -> u64 {
        position
            .saturating_sub(self.start)
            .div_ceil(self.period)
            .min(self.count)
    }

    /// Number of spans whose end is lower than `position`.
    fn ending_below(self, position: Position) -> u64 {
        self.starting_below(position.0.saturating_sub(self.len))
    }

    fn part(self, from: u64, to: u64) -> Option<Self> {
        (from < to).then(|| Self {
            start: self.nth(from).start.0,
            count: to - from,
            ..self
        })
    }

    /// Both as one series, if `next` continues this one.
    fn join(self, next: Self) -> Option<Self> {
        let period = next.start - self.last().start.0;
        let fits = |it: Self| it.len == self.len && (it.count == 1 || it.period == period);
        let count = self.count + next.count;
        (fits(self) && fits(next)).then_some(Self {
            period,
            count,
            ..self
        })
    }
}

/// A series as it is saved: distance from the end of the one before, length, period and count.
pub(super) type SavedSeries = [u64; 4];

#[derive(Debug, Default)]
pub(super) struct Tombstones {
    /// By start. Each ends below the start of the next.
    series: BTreeMap<u64, [u64; 3]>,
    end: Position,
}

impl Tombstones {
    /// Number of series.
    pub(super) fn len(&self) -> usize {
        self.series.len()
    }

    /// The span that contains `position`, or else the next one.
    pub(super) fn next_from(&self, position: Position) -> Option<Span> {
        self.series_from(position).map(|series| series.nth(0))
    }

    pub(super) fn contains(&self, position: Position) -> bool {
        self.next_from(position)
            .is_some_and(|span| span.contains(position))
    }

    /// Passes the collected `stripes` from `position` on in one step, if they form a series.
    pub(super) fn skip_stripes(&self, stripes: &Stripes, position: Position) -> Option<Position> {
        let series = self.series_from(position)?;
        let width = u64::from(stripes.width);
        let is_same = stripes.contains(position)
            && series.start == position.0 / width * width
            && (series.len, series.period) == (width, width * u64::from(stripes.chains));
        is_same.then(|| series.last().end)
    }

    /// The parts of `rest` without tombstones.
    pub(super) fn gaps(&self, mut rest: Span) -> impl Iterator<Item = Span> {
        std::iter::from_fn(move || {
            while !rest.is_empty() {
                let next = self.next_from(rest.start).unwrap_or(Span::one(rest.end));
                let start = std::mem::replace(&mut rest.start, next.end.min(rest.end));
                if start < next.start {
                    return Some(Span::new(start, next.start.min(rest.end)));
                }
            }
            None
        })
    }

    pub(super) fn insert(&mut self, span: Span) {
        if span.is_empty() {
            return;
        }

        let mut merged = span;
        let mut parts = SmallVec::<Series, 3>::new();
        while let Some(touched) = self.last_below(span.end.next().0)
            && touched.last().end >= span.start
        {
            self.series.remove(&touched.start);
            let from = touched.ending_below(span.start);
            let to = touched.starting_below(span.end.next().0);
            parts.extend(touched.part(0, from));
            parts.extend(touched.part(to, touched.count));
            if from < to {
                merged.start = merged.start.min(touched.nth(from).start);
                merged.end = merged.end.max(touched.nth(to - 1).end);
            }
        }

        parts.push(Series::of(merged));
        for part in &parts {
            self.put(*part);
        }
        for part in parts {
            self.join_at(part.start);
            self.join_at(part.last().end.0);
        }
    }

    /// Drops the series that lie wholly below `to`.
    pub(super) fn trim(&mut self, to: Position) {
        while let Some(first) = self.first_from(0).filter(|it| it.last().end <= to) {
            self.series.remove(&first.start);
        }
    }

    /// Up to `count_max` series from `from` on, which moves to their end. The set may grow between
    /// two pages.
    pub(super) fn page(&self, from: &mut Position, count_max: usize) -> Vec<SavedSeries> {
        let next = || {
            let mut series = self.series_from(*from)?;
            if series.start < from.0 {
                series = Series::of(Span::new(*from, series.nth(0).end));
            }
            let distance = series.start - from.0;
            *from = series.last().end;
            Some([distance, series.len, series.period, series.count])
        };
        std::iter::from_fn(next).take(count_max).collect()
    }

    /// Adds the next series of [`Tombstones::page`]; `None` if it is inconsistent.
    pub(super) fn load(&mut self, [distance, len, period, count]: SavedSeries) -> Option<()> {
        let start = self.end.0.checked_add(distance)?;
        let last = count
            .checked_sub(1)?
            .checked_mul(period)?
            .checked_add(start)?;
        last.checked_add(len)
            .filter(|_| len > 0 && (count == 1 || period > len))?;

        let series = Series {
            start,
            len,
            period,
            count,
        };
        self.insert(series.nth(0));
        if let Some(rest) = series.part(1, count) {
            self.put(rest);
            self.join_at(rest.start);
        }
        Some(())
    }

    /// The first series with spans that end above `position`, without its other spans.
    fn series_from(&self, position: Position) -> Option<Series> {
        if position >= self.end {
            return None;
        }
        self.last_below(position.0)
            .and_then(|it| it.part(it.ending_below(position.next()), it.count))
            .or_else(|| self.first_from(position.0))
    }

    fn last_below(&self, start: u64) -> Option<Series> {
        self.series
            .range(..start)
            .next_back()
            .map(Series::from_entry)
    }

    fn first_from(&self, start: u64) -> Option<Series> {
        self.series.range(start..).next().map(Series::from_entry)
    }

    fn put(&mut self, series: Series) {
        self.end = self.end.max(series.last().end);
        self.series
            .insert(series.start, [series.len, series.period, series.count]);
    }

    /// Joins the series that start on either side of `border`, if they fit.
    fn join_at(&mut self, border: u64) {
        if let Some(next) = self.first_from(border)
            && let Some(joined) = self.last_below(border).and_then(|it| it.join(next))
        {
            self.series.remove(&next.start);
            self.put(joined);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn span(start: u64, end: u64) -> Span {
        Span::new(Position(start), Position(end))
    }

    proptest! {
        /// GC-4: no series covers a position that was not collected, also in a copy that was made
        /// while the set grew.
        #[test]
        fn tombstones_agree_with_a_plain_array(spans in prop::collection::vec((0_u64..90, 1_u64..4), 0..60)) {
            let mut set = Tombstones::default();
            let mut plain = [false; 100];
            let mut copy = Tombstones::default();
            let mut from = Position::FIRST;
            for (index, (start, len)) in spans.iter().enumerate() {
                set.insert(span(*start, start + len));
                plain[*start as usize..(start + len) as usize].fill(true);
                for series in set.page(&mut from, usize::from(index >= 20)) {
                    copy.load(series).unwrap();
                }
            }
            for series in set.page(&mut from, usize::MAX) {
                copy.load(series).unwrap();
            }
            let gaps: Vec<Span> = set.gaps(span(0, 100)).collect();
            for (at, is_collected) in (0..).map(Position).zip(plain) {
                prop_assert_eq!(set.contains(at), is_collected);
                prop_assert_eq!(gaps.iter().any(|gap| gap.contains(at)), !is_collected);
                prop_assert!(set.next_from(at).is_none_or(|next| !plain[next.end.0 as usize]));
                prop_assert!(is_collected || !copy.contains(at));
            }
            for (start, len) in spans.iter().take(20) {
                prop_assert_eq!(copy.gaps(span(*start, start + len)).next(), None);
            }
        }

        /// Otherwise memory would grow with every stripe that was ever written.
        #[test]
        fn collected_stripes_are_one_series_in_any_order(order in Just((0..120).collect::<Vec<u64>>()).prop_shuffle()) {
            let stripes = Stripes { span: span(0, 999), width: 4, chains: 3, index: 1 };
            let mut set = Tombstones::default();
            for position in order.into_iter().map(Position).filter(|it| stripes.contains(*it)) {
                set.insert(Span::one(position));
            }
            prop_assert_eq!(set.len(), 1);
            prop_assert_eq!(set.skip_stripes(&stripes, Position(5)), Some(Position(116)));
        }
    }
}
