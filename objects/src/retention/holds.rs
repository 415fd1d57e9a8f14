//! The cursors and pins that hold each stream back. Pure.

use std::collections::BTreeMap;
use std::fmt;

use milonga_wire::{Position, StreamId};
use serde::{Serialize, Serializer};

use super::RetentionState;
use crate::cursors::CursorsState;

/// The owner of a [`RequiredRange`]. It is displayed, also in JSON, as `cursor NAME`, `object
/// NAME`, `pin POSITION` or `stream ID`.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum RangeOwner {
    /// The cursor of this name.
    Cursor(String),
    /// The object of this name.
    Object(String),
    /// The pin that was added at this position.
    Pin(Position),
    /// The retention that was set for this stream.
    Stream(StreamId),
}

impl fmt::Display for RangeOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cursor(name) => write!(f, "cursor {name}"),
            Self::Object(name) => write!(f, "object {name}"),
            Self::Pin(position) => write!(f, "pin {position}"),
            Self::Stream(stream) => write!(f, "stream {stream}"),
        }
    }
}

impl Serialize for RangeOwner {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

/// A part of the log that something needs.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct RequiredRange {
    /// Its owner.
    pub what: RangeOwner,
    /// Lowest position needed.
    pub from: Position,
    /// Set after a roll-back: the object's past is kept until the log reaches this position.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Position>,
}

impl RequiredRange {
    pub(super) fn new(what: RangeOwner, from: Position) -> Self {
        let until = None;
        Self { what, from, until }
    }
}

/// Cursors and pins by their stream, lowest first. `None` stands for all streams.
pub(super) struct StreamHolds(BTreeMap<Option<StreamId>, Vec<RequiredRange>>);

impl StreamHolds {
    pub(super) fn new(cursors: &CursorsState, policy: &RetentionState) -> Self {
        let mut holds: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (name, cursor) in cursors.all() {
            let hold = RequiredRange::new(RangeOwner::Cursor(name.to_owned()), cursor.position);
            holds.entry(cursors.stream_of(name)).or_default().push(hold);
        }
        for (name, pin) in policy.pins() {
            let hold = RequiredRange::new(RangeOwner::Pin(name), pin.from);
            holds.entry(pin.stream).or_default().push(hold);
        }
        for list in holds.values_mut() {
            list.sort_by_key(|hold| hold.from);
        }
        Self(holds)
    }

    /// The holds of each of `streams`, and the lowest `common_max` of those that keep all streams.
    pub(super) fn of(&self, streams: &[StreamId], common_max: usize) -> Vec<&[RequiredRange]> {
        let own = streams
            .iter()
            .filter_map(|stream| self.0.get(&Some(*stream)));
        let common = self
            .0
            .get(&None)
            .map(|all| &all[..all.len().min(common_max)]);
        own.map(Vec::as_slice).chain(common).collect()
    }

    pub(super) fn lowest(&self, streams: &[StreamId]) -> Option<&RequiredRange> {
        let firsts = self.of(streams, 1).into_iter().filter_map(<[_]>::first);
        firsts.min_by_key(|hold| hold.from)
    }

    /// Lowers `to` to the lowest hold of `streams`.
    pub(super) fn limit(&self, streams: &[StreamId], to: Position) -> Position {
        self.lowest(streams).map_or(to, |hold| hold.from.min(to))
    }

    /// Each hold with its stream.
    pub(super) fn all(&self) -> impl Iterator<Item = (Option<StreamId>, &RequiredRange)> {
        let lists = self.0.iter();
        lists.flat_map(|(stream, list)| list.iter().map(|hold| (*stream, hold)))
    }
}
