//! The times at which the log had reached some positions. Pure.
//!
//! The records themselves cannot tell their age once they are collected.

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

const MINUTE_MS: u64 = 60 * 1_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// Marks that are kept: those of more than a week.
const MARKS_MAX: usize = 256;

/// All records below `end` are older than `time_ms`, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct TimeMark {
    /// The time of the mark, in milliseconds since 1970.
    pub time_ms: u64,
    /// A position that the log had reached by then.
    pub end: Position,
}

/// A mark for each minute of the last hour, and one for each hour before. The oldest comes first.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct TimeMarks(Vec<TimeMark>);

impl TimeMarks {
    /// True unless the last mark is within a minute of `now_ms`.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.0
            .last()
            .is_none_or(|it| it.time_ms.abs_diff(now_ms) >= MINUTE_MS)
    }

    /// Adds the newest mark, and thins out the old ones.
    pub fn add(&mut self, mark: TimeMark) {
        // The clocks may have been set back.
        self.0.retain(|it| it.time_ms < mark.time_ms);
        self.0.dedup_by(|later, earlier| {
            mark.time_ms - later.time_ms > HOUR_MS && later.time_ms - earlier.time_ms < HOUR_MS
        });
        if self.0.len() >= MARKS_MAX {
            self.0.remove(0);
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

    #[test]
    fn few_marks_tell_ages_of_minutes_and_of_a_week() {
        let mut marks = TimeMarks::default();
        for minute in 0..=15_000 {
            marks.add(TimeMark {
                time_ms: minute * MINUTE_MS,
                end: Position(minute),
            });
        }

        let age_at = |minutes| 15_000 - marks.older_than(minutes * MINUTE_MS, 15_000 * MINUTE_MS).0;
        assert_eq!([20, 10_079, 14_000].map(age_at), [20, 10_080, 15_000]);
        assert_eq!(marks.0.len(), MARKS_MAX);
    }
}
