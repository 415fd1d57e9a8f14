//! The times at which the log had reached some positions. Pure.
//!
//! The records themselves cannot tell their age once they are collected.

use milonga_objects::retention::MARK_INTERVAL_MS;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

const HOUR_MS: u64 = 60 * 60 * 1_000;
const MARKS_MAX: usize = 256;

/// All records below `end` are older than `time_ms`, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct TimeMark {
    /// The time of the mark, in milliseconds since 1970.
    pub time_ms: u64,
    /// A position that the log had reached by then.
    pub end: Position,
}

/// A mark for each minute of the last hour. Older ones lie an hour apart, or further if they are
/// much older. The oldest comes first.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct TimeMarks(Vec<TimeMark>);

impl TimeMarks {
    /// The time of the newest mark.
    pub fn newest_ms(&self) -> Option<u64> {
        self.0.last().map(|mark| mark.time_ms)
    }

    /// True unless the last mark is within a minute of `now_ms`.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.newest_ms()
            .is_none_or(|mark_ms| mark_ms.abs_diff(now_ms) >= MARK_INTERVAL_MS)
    }

    /// Adds the newest mark, and thins out the old ones.
    pub fn add(&mut self, mark: TimeMark) {
        // The clocks may have been set back.
        self.0.retain(|it| it.time_ms < mark.time_ms);
        self.0.dedup_by(|later, earlier| {
            mark.time_ms - later.time_ms > HOUR_MS && later.time_ms - earlier.time_ms < HOUR_MS
        });
        if self.0.len() >= MARKS_MAX {
            // Drops the mark that leaves the smallest gap, relative to its age.
            let least_needed = (1..self.0.len() - 1).max_by_key(|&index| {
                let (before, after) = (self.0[index - 1].time_ms, self.0[index + 1].time_ms);
                (mark.time_ms - after).saturating_mul(1_000) / (after - before)
            });
            self.0.remove(least_needed.unwrap_or_default());
        }
        self.0.push(mark);
    }

    /// A position below which all records have at least this age.
    pub fn older_than(&self, age_ms: u64, now_ms: u64) -> Position {
        let old = self
            .0
            .iter()
            .rfind(|it| now_ms.saturating_sub(it.time_ms) >= age_ms);
        old.map_or(Position::FIRST, |it| it.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60 * 1_000;

    #[test]
    fn few_marks_tell_ages_from_minutes_to_months_within_a_tenth() {
        let mut marks = TimeMarks::default();
        let now = 150_000;
        for minute in 0..=now {
            marks.add(TimeMark {
                time_ms: minute * MINUTE_MS,
                end: Position(minute),
            });
        }

        for age in [20, 1_440, 10_080, 43_200, 130_000] {
            let found = now - marks.older_than(age * MINUTE_MS, now * MINUTE_MS).0;
            assert!((age..=age + age / 10).contains(&found), "{age}: {found}");
        }
        assert_eq!(marks.0.len(), MARKS_MAX);
    }
}
