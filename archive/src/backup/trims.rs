//! The trims that a backup has met, and the clock by which they expire. Pure.
//!
//! After a deletion by mistake the backup has the only copy, so it keeps dead records for a time.
//! A restore up to some position gets the trim points of the rounds that ended at or below it.
//!
//! ```text
//! position      0 ─────── 100 ─── 130 ✗✗✗ ─── 200     the second round met tombstones from 130 on
//! restorable    ─────────────────────┘         └      and the snapshots for them lie below 200
//! ```
//!
//! - BACKUP-4 Trim points, and the positions at which they leave the backup inconsistent, are
//!   committed with the tombstones that they explain (GC-13). Dead records are deleted only once
//!   the index allows no restore below the end that came with their trim points (GC-12).
//! - BACKUP-8 Time counts only as far as it has passed both for the writer and for the cluster, and
//!   one round counts for at most an eighth of the time for which dead records are kept.

use milonga_client::{Backpointers, Position, Span, StreamTrim, TrimTable};
use serde::{Deserialize, Serialize};

/// Dead records are deleted this many times within the time for which they are kept.
pub(super) const STEPS: u64 = 8;
/// Limits of the history, beyond which neighbouring rounds are joined, and likewise gaps.
const TRIMS_MAX: usize = 100_000;
const ROUNDS_MAX: usize = 4_096;
/// Rounds that stay apart, however many trim points they have.
const ROUNDS_MIN: usize = 32;

/// The age of a backup, which no jump of a clock raises by much (BACKUP-8).
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[expect(
    clippy::struct_field_names,
    reason = "a number has its unit in its name"
)]
pub(super) struct AgeClock {
    pub(super) age_ms: u64,
    writer_ms: u64,
    /// `None` if the servers did not agree on a time.
    pub(super) cluster_ms: Option<u64>,
}

impl AgeClock {
    pub(super) fn advance(&mut self, writer_ms: u64, cluster_ms: Option<u64>, keep_ms: u64) {
        let readings = cluster_ms.zip(self.cluster_ms);
        let passed = writer_ms
            .saturating_sub(self.writer_ms)
            .min(readings.map_or(0, |(now, last)| now.saturating_sub(last)));
        let age_ms = self
            .age_ms
            .saturating_add(passed.min(keep_ms.div_ceil(STEPS)));
        *self = Self {
            age_ms,
            writer_ms,
            cluster_ms,
        };
    }
}

/// The trims that one round of a backup has met.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RoundTrims {
    /// Orders the rounds.
    pub(super) number: u64,
    /// An end of the log that was fetched after the trim points.
    pub(super) end: Position,
    /// The cluster's time at that moment.
    pub(super) time_ms: u64,
    age_ms: u64,
    /// The trim point of the whole log, if that has risen.
    pub(super) log_trimmed: Option<Position>,
    pub(super) trims: Vec<(StreamTrim, Backpointers)>,
}

/// The trims that the unfinished round has met so far.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct OpenRound {
    /// The lowest position that was collected before the round could copy it.
    first_tombstone: Option<Position>,
    /// The trim point of the whole log, if that has risen.
    pub(super) log_trimmed: Option<Position>,
    trims: Vec<(StreamTrim, Backpointers)>,
}

/// Positions between which no restored log may end. Joining rounds does not widen it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TrimGap {
    /// The number of its round.
    pub(super) number: u64,
    /// From the first tombstone to the end of that round.
    pub(super) span: Span,
    /// The cluster's time at that end.
    pub(super) time_ms: u64,
    /// The trim points that may explain its tombstones.
    trims: Vec<(StreamTrim, Backpointers)>,
}

/// All trim points of a backup.
#[derive(Clone, Debug, Default)]
pub(super) struct TrimHistory {
    /// Those that every restore gets. The records below them may be deleted.
    pub(super) expired: TrimTable,
    /// The finished rounds that met trims, oldest first.
    pub(super) rounds: Vec<RoundTrims>,
    /// The gaps of those rounds, oldest first.
    pub(super) gaps: Vec<TrimGap>,
    pub(super) open: OpenRound,
}

impl TrimHistory {
    /// Adds `trims` and a `tombstone` to the open round.
    pub(super) fn note(
        &mut self,
        trims: impl Iterator<Item = (StreamTrim, Backpointers)>,
        tombstone: Option<Position>,
    ) {
        let open = &mut self.open;
        merge_trims(&mut open.trims, trims);
        open.first_tombstone = open.first_tombstone.into_iter().chain(tombstone).min();
    }

    /// Ends the open round, which has copied all positions below `end`.
    pub(super) fn finish(&mut self, end: Position, time_ms: u64, age_ms: u64) {
        let open = std::mem::take(&mut self.open);
        if open == OpenRound::default() {
            return;
        }

        let number = self.rounds.last().map_or(0, |last| last.number + 1);
        self.rounds.push(RoundTrims {
            number,
            end,
            time_ms,
            age_ms,
            log_trimmed: open.log_trimmed,
            trims: open.trims,
        });

        if let Some(tombstone) = open.first_tombstone {
            let trims = self.explaining(tombstone).with_tails().collect();
            self.gaps.push(TrimGap {
                number,
                span: Span::new(tombstone, end),
                time_ms,
                trims,
            });
        }

        while is_too_long(self.rounds.iter().map(|it| it.trims.len())) {
            self.join_closest_rounds();
        }
        while is_too_long(self.gaps.iter().map(|it| it.trims.len())) {
            self.join_closest_gaps();
        }
    }

    /// The trim points that tombstones from `first` on may need (GC-13). That of a forgotten stream
    /// has no tail, and lies lower than the real one did (GC-10).
    fn explaining(&self, first: Position) -> TrimTable {
        let rounds = self.rounds.iter().filter(|it| it.end > first);
        rounds
            .flat_map(|it| &it.trims)
            .filter(|(trim, tail)| trim.to > first || *tail == Backpointers::Unknown)
            .cloned()
            .collect()
    }

    /// Gives up the moments between the two gaps that make the shortest one together.
    fn join_closest_gaps(&mut self) {
        let at = (0..self.gaps.len() - 1)
            .min_by_key(|at| self.gaps[at + 1].span.end.since(self.gaps[*at].span.start))
            .expect("there are many gaps");
        let earlier = self.gaps.remove(at);
        let later = &mut self.gaps[at];
        later.span.start = later.span.start.min(earlier.span.start);
        merge_trims(&mut later.trims, earlier.trims);
    }

    /// Moves the trims of one round to the next, as if the first had not run.
    fn join_closest_rounds(&mut self) {
        let cost = |at: &usize| {
            self.rounds[at + 1]
                .age_ms
                .saturating_sub(self.rounds[at - 1].age_ms)
        };
        let at = (1..self.rounds.len() - 1)
            .min_by_key(cost)
            .expect("there are many rounds");
        let earlier = self.rounds.remove(at);
        let later = &mut self.rounds[at];
        later.log_trimmed = later.log_trimmed.max(earlier.log_trimmed);
        merge_trims(&mut later.trims, earlier.trims);
    }

    /// All trim points, also those of the open round.
    pub(super) fn known(&self) -> TrimTable {
        let mut known = self.trims_at(Position(u64::MAX), None);
        known.extend(self.open.trims.iter().cloned());
        known
    }

    /// The rounds that had finished at `end`, and at the time if one is given.
    pub(super) fn rounds_at(&self, end: Position, time_ms: Option<u64>) -> &[RoundTrims] {
        let moment = (end, time_ms.unwrap_or(u64::MAX));
        let last = self
            .rounds
            .iter()
            .rposition(|it| (it.end, it.time_ms) <= moment);
        &self.rounds[..last.map_or(0, |it| it + 1)]
    }

    /// The gaps that had ended at that moment, and the later ones.
    fn split_gaps(&self, end: Position, time_ms: Option<u64>) -> (&[TrimGap], &[TrimGap]) {
        let moment = (end, time_ms.unwrap_or(u64::MAX));
        let last = self
            .gaps
            .iter()
            .rposition(|it| (it.span.end, it.time_ms) <= moment);
        self.gaps.split_at(last.map_or(0, |it| it + 1))
    }

    /// The trim points of a log that is restored up to `end`.
    pub(super) fn trims_at(&self, end: Position, time_ms: Option<u64>) -> TrimTable {
        let of_rounds = self.rounds_at(end, time_ms).iter().flat_map(|it| &it.trims);
        let (gaps, _) = self.split_gaps(end, time_ms);
        let mut trims = self.expired.clone();
        trims.extend(of_rounds.cloned());
        trims.extend(gaps.iter().flat_map(|it| &it.trims).cloned());
        trims
    }

    /// The span around `end` within which no restored log may end, if there is one.
    pub(super) fn gap_around(&self, end: Position, time_ms: Option<u64>) -> Option<Span> {
        let later = self.split_gaps(end, time_ms).1.iter();
        later.map(|it| it.span).rfind(|gap| gap.start < end)
    }

    /// Removes the rounds that are `keep_ms` old. It waits until the oldest is overdue by a step,
    /// since a chunk would otherwise be rewritten for each round.
    pub(super) fn take_expired(&mut self, age_ms: u64, keep_ms: u64) -> Vec<RoundTrims> {
        let older_than = |limit| {
            self.rounds
                .partition_point(|it| age_ms.saturating_sub(it.age_ms) >= limit)
        };
        if older_than(keep_ms.saturating_add(keep_ms / STEPS)) == 0 {
            return vec![];
        }
        let count = older_than(keep_ms);
        let last = self.rounds[..count].last().map(|it| it.number);
        self.gaps.retain(|it| Some(it.number) > last);
        self.rounds.drain(..count).collect()
    }
}

/// True if rows with these numbers of trim points pass the limits.
pub(super) fn is_too_long(rows: impl ExactSizeIterator<Item = usize>) -> bool {
    rows.len() > ROUNDS_MAX || rows.len() > ROUNDS_MIN && rows.sum::<usize>() > TRIMS_MAX
}

pub(super) fn merge_trims(
    into: &mut Vec<(StreamTrim, Backpointers)>,
    more: impl IntoIterator<Item = (StreamTrim, Backpointers)>,
) {
    let mut table: TrimTable = more.into_iter().collect();
    if table != TrimTable::default() {
        table.extend(into.drain(..));
        into.extend(table.with_tails());
    }
}
