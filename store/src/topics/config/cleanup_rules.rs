//! The limits by which the records of a topic are deleted or compacted. Pure.

use milonga_objects::retention::Pauses;

/// Retention of a topic. Without limits, it keeps everything.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RetentionLimits {
    /// The age at which records are deleted.
    pub age_ms: Option<i64>,
    /// The size of a partition beyond which its oldest batches are deleted.
    pub bytes: Option<u64>,
}

impl RetentionLimits {
    /// These limits, with an age that includes the `pauses` before `now_ms`.
    #[must_use]
    pub fn with_pauses(self, pauses: &Pauses, now_ms: u64) -> Self {
        Self {
            age_ms: self.age_ms.map(|age| wall_age_ms(age, pauses, now_ms)),
            ..self
        }
    }
}

/// The settings of a compacted topic. Ages are counted from the times of records.
#[derive(Clone, Copy, Debug)]
pub struct CompactionRules {
    /// Younger records are not compacted.
    pub(crate) lag_min_ms: i64,
    /// A dirty batch, one that no compaction has seen, makes a compaction due at this age.
    pub(crate) lag_max_ms: i64,
    /// The share of dirty bytes that makes a compaction due.
    pub(crate) dirty_ratio_min: f64,
    /// Time for which a tombstone stays after all older records of its key were removed.
    pub(crate) tombstones_kept_ms: i64,
}

impl CompactionRules {
    /// These rules, with times for readers to catch up that include the `pauses` before `now_ms`.
    #[must_use]
    pub fn with_pauses(self, pauses: &Pauses, now_ms: u64) -> Self {
        Self {
            lag_min_ms: wall_age_ms(self.lag_min_ms, pauses, now_ms),
            tombstones_kept_ms: wall_age_ms(self.tombstones_kept_ms, pauses, now_ms),
            ..self
        }
    }
}

/// A limit of age as the wall clock measures it at `now_ms`, with the `pauses` within it (R17).
fn wall_age_ms(age_ms: i64, pauses: &Pauses, now_ms: u64) -> i64 {
    let wall_age_ms = pauses.wall_age_ms(age_ms.max(0).cast_unsigned(), now_ms);
    wall_age_ms.try_into().unwrap_or(i64::MAX)
}
