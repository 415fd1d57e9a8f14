//! The offload points that an archive has met, by which a restore knows the records that it need
//! not copy. Pure.
//!
//! A restored log may leave a record in the archive only if its own retention state has decided
//! that. So a restore gets the points of the rounds that ended at or below its end, like the trim
//! points (`trims.rs`). A point that is missing or too low only makes it copy more.

use milonga_client::{Backpointers, Position, StreamTrim, TrimTable};
use serde::{Deserialize, Serialize};

use super::trims::{is_too_long, merge_trims};

/// The offload points that have risen in one round, with the last positions of their streams.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RoundOffloads {
    /// An end of the log that was fetched after the points.
    pub(super) end: Position,
    points: Vec<(StreamTrim, Backpointers)>,
}

/// The rounds that met offloads, in the order of their ends, which differ.
#[derive(Clone, Debug, Default)]
pub(super) struct OffloadHistory(pub(super) Vec<RoundOffloads>);

impl OffloadHistory {
    /// The offload points of a log that is restored up to `end`.
    pub(super) fn points_at(&self, end: Position) -> TrimTable {
        let rounds = self.0.iter().take_while(|it| it.end <= end);
        rounds.flat_map(|it| &it.points).cloned().collect()
    }

    /// Adds the `points` of the round that has finished at `end`.
    pub(super) fn note(&mut self, end: Position, points: &TrimTable) {
        let known = self.points_at(end);
        let raised = points.with_tails().filter(|it| known.is_raised_by(it.0));
        let points: Vec<_> = raised.collect();
        if points.is_empty() {
            return;
        }

        self.0.push(RoundOffloads { end, points });
        if let [.., before, last] = &self.0[..]
            && before.end == last.end
        {
            self.join_with_next(self.0.len() - 2);
        }
        while is_too_long(self.0.iter().map(|it| it.points.len())) {
            self.join_with_next(self.least_useful(end));
        }
    }

    /// Joins the rounds that every restore gets, and drops the points below `expired` trims.
    pub(super) fn expire(&mut self, restorable_from: Position, expired: &TrimTable) {
        while self.0.get(1).is_some_and(|it| it.end <= restorable_from) {
            self.join_with_next(0);
        }
        self.0.retain_mut(|round| {
            round.points.retain(|it| expired.is_raised_by(it.0));
            !round.points.is_empty()
        });
    }

    /// The round whose neighbours are closest, compared with their distance from `newest`. Most
    /// restores are of recent moments.
    fn least_useful(&self, newest: Position) -> usize {
        let cost = |at: &usize| {
            let (before, after) = (self.0[at - 1].end, self.0[at + 1].end);
            (u128::from(after.since(before)) << 32) / u128::from(newest.since(before))
        };
        let inner = 1..self.0.len() - 1;
        inner.min_by_key(cost).expect("there are many rounds")
    }

    fn join_with_next(&mut self, at: usize) {
        let earlier = self.0.remove(at);
        merge_trims(&mut self.0[at].points, earlier.points);
    }
}

#[cfg(test)]
mod tests {
    use milonga_client::StreamId;

    use super::*;

    const STREAM: StreamId = StreamId([1; 16]);

    fn table(streams: u8, to: u64) -> TrimTable {
        let point = |number| {
            let (stream, to) = (StreamId([number; 16]), Position(to));
            (StreamTrim { stream, to }, Backpointers::Known(vec![]))
        };
        (1..=streams).map(point).collect()
    }

    /// A point above the end of a restore would drop records that its retention state lacks.
    #[test]
    fn a_bounded_history_gives_no_moment_a_later_point_and_recent_ones_nearly_their_own() {
        let mut history = OffloadHistory::default();
        for end in 1..=600 {
            history.note(Position(end), &table(250, end));
        }

        assert!(history.0.len() <= 400);
        for end in 1..=600 {
            let point = history.points_at(Position(end)).point_of(STREAM).0;
            assert!(point <= end && end - point <= (600 - end) / 50, "{end}");
        }
    }

    #[test]
    fn rounds_below_all_restores_become_one_which_ends_with_the_trim_of_its_records() {
        let mut history = OffloadHistory::default();
        for (end, to) in [(10, 5), (20, 15), (20, 16), (30, 25)] {
            history.note(Position(end), &table(1, to));
        }
        let ends = |it: &OffloadHistory| it.0.iter().map(|it| it.end.0).collect::<Vec<_>>();

        history.expire(Position(29), &table(1, 15));
        assert_eq!(ends(&history), [20, 30]);
        assert_eq!(history.points_at(Position(29)), table(1, 16));

        history.expire(Position(29), &table(1, 16));
        assert_eq!(ends(&history), [30]);
    }
}
