//! The ages of sessions, by one front end's monotonic clock (AUTH-7). Pure.
//!
//! A session has only the position of its last noted use. Marks tell when this front end saw such
//! positions. A use from before the first mark has an unknown age: it is due for renewal at once,
//! and its lifetime counts from that mark.

use std::collections::VecDeque;
use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::Position;

/// Time between two marks.
pub(super) const MARK_EVERY: Duration = Duration::from_secs(10);
/// Age of the oldest copy of the users from which a mark is taken.
pub(super) const MARKED_AGE_MAX: Duration = Duration::from_secs(4);
/// A use is noted in the log about once in this time.
const RENEWAL: Duration = Duration::from_secs(60);
/// Lifetime after a noted use: etcd's five minutes, [`RENEWAL`], and a margin for late marks.
const LIFETIME: Duration = Duration::from_secs(390);

#[derive(Default)]
pub(super) struct SessionAges {
    /// The uses below each position had been noted at its time, and no others. The oldest is first.
    marks: VecDeque<(Moment, Position)>,
}

impl SessionAges {
    /// True unless there is a recent mark.
    pub(super) fn needs_mark(&self, now: Moment) -> bool {
        let newest = self.marks.back();
        newest.is_none_or(|(at, _)| now.since(*at) >= MARK_EVERY / 2)
    }

    /// Notes that the uses in a fresh copy of the users lie below `end`.
    pub(super) fn mark(&mut self, now: Moment, end: Position) {
        if self.needs_mark(now) {
            self.marks.push_back((now, end));
        }
        let old = self.count_older(now, LIFETIME);
        self.marks.drain(..old.saturating_sub(1));
    }

    /// Sessions that were used from this position on need no renewal.
    pub(super) fn recent_from(&self, now: Moment) -> Option<Position> {
        let mark = self.marks.get(self.count_older(now, RENEWAL));
        mark.map(|(_, end)| *end)
    }

    /// Sessions that were last used below this position have ended.
    pub(super) fn ended_below(&self, now: Moment) -> Position {
        let last = self.count_older(now, LIFETIME).checked_sub(1);
        last.map_or(Position::FIRST, |it| self.marks[it].1)
    }

    fn count_older(&self, now: Moment, age: Duration) -> usize {
        self.marks.partition_point(|(at, _)| now.since(*at) >= age)
    }
}
