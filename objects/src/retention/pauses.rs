//! The periods in which no client could use the data: outages, and the time in a backup. Pure.
//!
//! A task that deletes data by its age writes a mark of time to the log every minute. So a long gap
//! between two marks is a pause, whatever has caused it, and so is a jump of all clocks.
//!
//! - R17 A pause counts towards no limit of age.

use serde::{Deserialize, Serialize};

/// The interval between two marks while data is ageing.
pub const MARK_INTERVAL_MS: u64 = 60_000;
/// The shortest gap between two marks that is a pause. A busy task may be some marks late.
const PAUSE_MS_MIN: u64 = 10 * MARK_INTERVAL_MS;
const PAUSES_MAX: usize = 64;

/// The pauses of a log or of a namespace, oldest first.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Pauses(Vec<Pause>);

/// Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
struct Pause {
    start_ms: u64,
    end_ms: u64,
}

impl Pauses {
    /// True if the time between the newest mark and `now_ms` is a pause.
    pub fn is_pause(mark_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(mark_ms) >= PAUSE_MS_MIN
    }

    /// True if no pause was ever added.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the newest pause.
    pub fn add(&mut self, start_ms: u64, end_ms: u64) {
        if start_ms >= end_ms {
            return;
        }
        self.cut_at(start_ms);
        self.0.push(Pause { start_ms, end_ms });

        // Moving the oldest pause up to the next one makes no data older.
        if self.0.len() > PAUSES_MAX {
            let oldest = self.0.remove(0);
            self.0[0].start_ms -= oldest.end_ms - oldest.start_ms;
        }
    }

    /// Drops all that lies after `now_ms`. Otherwise time would stand still until clocks that were
    /// set back had caught up.
    pub fn cut_at(&mut self, now_ms: u64) {
        self.0.retain(|pause| pause.start_ms < now_ms);
        if let Some(last) = self.0.last_mut() {
            last.end_ms = last.end_ms.min(now_ms);
        }
    }

    /// The age, by the wall clock at `now_ms`, of data that could be used for `age_ms` (R17).
    pub fn wall_age_ms(&self, age_ms: u64, now_ms: u64) -> u64 {
        let mut wall_age_ms = age_ms;
        for pause in self.0.iter().rev() {
            let end_ms = pause.end_ms.min(now_ms);
            if now_ms - end_ms >= wall_age_ms {
                break;
            }
            wall_age_ms = wall_age_ms.saturating_add(end_ms.saturating_sub(pause.start_ms));
        }
        wall_age_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// R17.
    #[test]
    fn an_age_reaches_back_over_the_pauses_within_it() {
        let mut pauses = Pauses::default();
        pauses.add(100, 200);
        pauses.add(250, 950);

        let ages = [0, 50, 51, 100, 101, u64::MAX].map(|age| pauses.wall_age_ms(age, 1_000));

        assert_eq!(ages, [0, 50, 751, 800, 901, u64::MAX]);
    }

    #[test]
    fn time_goes_on_once_the_clocks_are_set_back() {
        let mut pauses = Pauses::default();
        pauses.add(100, 9_000);

        pauses.cut_at(150);

        assert_eq!(pauses.wall_age_ms(40, 200), 40);
        assert_eq!(pauses.wall_age_ms(60, 200), 110);
    }

    /// R17. Each period of 100 has a pause in its first 90.
    #[test]
    fn no_data_gets_older_when_old_pauses_are_joined() {
        let mut pauses = Pauses::default();
        for period in 0..200 {
            pauses.add(period * 100, period * 100 + 90);
        }

        assert_eq!(pauses.0.len(), PAUSES_MAX);
        for periods in 1..=200 {
            let wall_age = pauses.wall_age_ms(periods * 10, 20_000);
            assert!(wall_age >= periods * 100 - 90, "{periods}");
        }
        assert_eq!(pauses.wall_age_ms(2_001, 20_000), 20_001);
    }
}
