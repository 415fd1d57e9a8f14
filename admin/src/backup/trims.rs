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
const STEPS: u64 = 8;
/// Limits of the history, beyond which neighbouring rounds are joined.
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
    cluster_ms: u64,
}

impl AgeClock {
    pub(super) fn advance(&mut self, writer_ms: u64, cluster_ms: u64, keep_ms: u64) {
        let passed = writer_ms
            .saturating_sub(self.writer_ms)
            .min(cluster_ms.saturating_sub(self.cluster_ms));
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
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct RoundTrims {
    /// Orders the rounds.
    pub(super) number: u64,
    /// An end of the log that was fetched after the trim points.
    pub(super) end: Position,
    /// The cluster's time at that moment.
    pub(super) time_ms: u64,
    age_ms: u64,
    /// The lowest position that was collected before the round could copy it.
    pub(super) first_tombstone: Option<Position>,
    /// The trim point of the whole log, if that has risen.
    pub(super) log_trimmed: Option<Position>,
    pub(super) trims: Vec<(StreamTrim, Backpointers)>,
}

impl RoundTrims {
    fn add(
        &mut self,
        trims: impl Iterator<Item = (StreamTrim, Backpointers)>,
        tombstone: Option<Position>,
    ) {
        let mut table: TrimTable = trims.collect();
        if table != TrimTable::default() {
            table.extend(self.trims.drain(..));
            self.trims = table.with_tails().collect();
        }
        self.first_tombstone = self.first_tombstone.into_iter().chain(tombstone).min();
    }
}

/// All trim points of a backup.
#[derive(Clone, Debug, Default)]
pub(super) struct TrimHistory {
    /// Those that every restore gets. The records below them may be deleted.
    pub(super) expired: TrimTable,
    /// The finished rounds that met trims, oldest first.
    pub(super) rounds: Vec<RoundTrims>,
    /// The round that is not finished yet.
    pub(super) open: RoundTrims,
}

impl TrimHistory {
    /// Adds `trims` and a `tombstone` to the open round.
    pub(super) fn note(
        &mut self,
        trims: impl Iterator<Item = (StreamTrim, Backpointers)>,
        tombstone: Option<Position>,
    ) {
        self.open.add(trims, tombstone);
    }

    /// Ends the open round, which has copied all positions below `end`.
    pub(super) fn finish(&mut self, end: Position, time_ms: u64, age_ms: u64) {
        let open = std::mem::take(&mut self.open);
        if open == RoundTrims::default() {
            return;
        }
        let number = self.rounds.last().map_or(0, |last| last.number + 1);
        self.rounds.push(RoundTrims {
            number,
            end,
            time_ms,
            age_ms,
            ..open
        });
        while self.is_too_long() {
            self.join_closest_rounds();
        }
    }

    fn is_too_long(&self) -> bool {
        let trims: usize = self.rounds.iter().map(|it| it.trims.len()).sum();
        self.rounds.len()
            > if trims > TRIMS_MAX {
                ROUNDS_MIN
            } else {
                ROUNDS_MAX
            }
    }

    /// Moves the trims of one round to the next, as if the first had not run. If it has tombstones,
    /// the positions between both are no longer restorable, so others are preferred.
    fn join_closest_rounds(&mut self) {
        let cost = |at: &usize| {
            let around = self.rounds[at + 1]
                .age_ms
                .saturating_sub(self.rounds[at - 1].age_ms);
            around.saturating_mul(self.rounds[*at].first_tombstone.map_or(1, |_| STEPS))
        };
        let at = (1..self.rounds.len() - 1)
            .min_by_key(cost)
            .expect("there are many rounds");
        let earlier = self.rounds.remove(at);
        let later = &mut self.rounds[at];
        later.log_trimmed = later.log_trimmed.max(earlier.log_trimmed);
        later.add(earlier.trims.into_iter(), earlier.first_tombstone);
    }

    /// All trim points, also those of the open round.
    pub(super) fn known(&self) -> TrimTable {
        let mut known = self.trims_at(Position(u64::MAX), None);
        known.extend(self.open.trims.iter().cloned());
        known
    }

    /// The rounds that had finished at `end`, and at the time if one is given; and the later ones.
    fn split_at(&self, end: Position, time_ms: Option<u64>) -> (&[RoundTrims], &[RoundTrims]) {
        let is_reached = |it: &RoundTrims| {
            it.end < end || it.end == end && time_ms.is_none_or(|time| it.time_ms <= time)
        };
        self.rounds.split_at(
            self.rounds
                .iter()
                .rposition(is_reached)
                .map_or(0, |last| last + 1),
        )
    }

    /// The trim points of a log that is restored up to `end`.
    pub(super) fn trims_at(&self, end: Position, time_ms: Option<u64>) -> TrimTable {
        let mut trims = self.expired.clone();
        trims.extend(
            self.split_at(end, time_ms)
                .0
                .iter()
                .flat_map(|it| it.trims.iter().cloned()),
        );
        trims
    }

    /// The span around `end` within which no restored log may end, if there is one.
    pub(super) fn gap_around(&self, end: Position, time_ms: Option<u64>) -> Option<Span> {
        let later = self.split_at(end, time_ms).1.iter();
        later
            .filter_map(|it| Some(Span::new(it.first_tombstone?, it.end)))
            .rfind(|gap| gap.start < end)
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
        self.rounds.drain(..count).collect()
    }
}
