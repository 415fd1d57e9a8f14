//! The trim points of many streams, merged from several units. Pure.

use std::collections::BTreeMap;

use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, Position, Span, StreamId, StreamLink, StreamTrim};

/// The highest known trim point of each stream, with the stream's last positions. These travel with
/// it, so that a stream whose records are all collected does not look new (GC-3).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TrimTable(BTreeMap<StreamId, (Position, Backpointers)>);

impl TrimTable {
    /// The trim point of `stream`; the first position if it has none.
    pub fn point_of(&self, stream: StreamId) -> Position {
        self.0.get(&stream).map_or(Position::FIRST, |(to, _)| *to)
    }

    /// True if `trim` lies above the trim point that its stream has here.
    pub fn is_raised_by(&self, trim: StreamTrim) -> bool {
        trim.to > self.point_of(trim.stream)
    }

    /// True if all streams of the record at `position` are trimmed past it. One without a stream
    /// follows [`StreamId::NONE`].
    pub fn is_dead(&self, position: Position, links: &[StreamLink]) -> bool {
        if links.is_empty() {
            return self.point_of(StreamId::NONE) > position;
        }
        links.iter().all(|it| self.point_of(it.stream) > position)
    }

    /// True if the record at `position` is kept by a stream that has a trim point. A stream without
    /// one proves nothing: it may have been deleted, and then forgotten (GC-10).
    pub fn keeps(&self, position: Position, links: &[StreamLink]) -> bool {
        let is_below =
            |link: &StreamLink| self.0.get(&link.stream).is_some_and(|it| it.0 <= position);
        links.iter().any(is_below) || links.is_empty() && !self.is_dead(position, links)
    }

    /// Gives each stream with offloaded records its decided trim point (TIER-3). `offloaded` has
    /// the spans that begin at those, and was read after this table.
    pub(crate) fn exclude_offloads(&mut self, offloaded: &BTreeMap<StreamId, Span>) {
        self.0.retain(|stream, (to, _)| {
            if let Some(span) = offloaded.get(stream) {
                *to = span.start;
            }
            *to > Position::FIRST
        });
    }

    /// The points of the streams that are `offloaded`, as far as the log has decided them.
    pub(crate) fn offload_points(&self, offloaded: &BTreeMap<StreamId, Span>) -> Self {
        let point = |(stream, span): (&StreamId, &Span)| {
            let (to, tail) = self.0.get(stream)?;
            (*to > span.start).then(|| (*stream, (span.end.min(*to), tail.clone())))
        };
        Self(offloaded.iter().filter_map(point).collect())
    }

    /// The trim points, in the order of their streams' ids.
    pub fn points(&self) -> impl Iterator<Item = StreamTrim> + '_ {
        self.0
            .iter()
            .map(|(&stream, &(to, _))| StreamTrim { stream, to })
    }

    /// The trim points with the last positions of their streams, as units exchange them.
    pub fn with_tails(&self) -> impl Iterator<Item = (StreamTrim, Backpointers)> + '_ {
        self.points()
            .zip(self.0.values().map(|(_, last)| last.clone()))
    }
}

impl Extend<(StreamTrim, Backpointers)> for TrimTable {
    fn extend<I: IntoIterator<Item = (StreamTrim, Backpointers)>>(&mut self, trims: I) {
        for (trim, last) in trims {
            let new = (trim.to, Backpointers::Known(vec![]));
            let (to, tail) = self.0.entry(trim.stream).or_insert(new);
            *to = trim.to.max(*to);
            merge_tails(tail, last);
        }
    }
}

impl FromIterator<(StreamTrim, Backpointers)> for TrimTable {
    fn from_iter<I: IntoIterator<Item = (StreamTrim, Backpointers)>>(trims: I) -> Self {
        let mut table = Self::default();
        table.extend(trims);
        table
    }
}

/// Merges two tails into the last K positions of either; unknown if either is.
pub(crate) fn merge_tails(into: &mut Backpointers, other: Backpointers) {
    match (&mut *into, other) {
        (Backpointers::Known(known), Backpointers::Known(more)) => {
            known.extend(more);
            known.sort_unstable_by(|a, b| b.cmp(a));
            known.dedup();
            known.truncate(BACKPOINTERS);
        }
        (Backpointers::Unknown, _) => {}
        (_, Backpointers::Unknown) => *into = Backpointers::Unknown,
    }
}
