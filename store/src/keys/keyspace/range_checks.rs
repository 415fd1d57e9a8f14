//! The checks of requests that read ranges.

use super::{KeyRange, Keyspace};
use crate::keys::error::EtcdError;

impl Keyspace {
    /// Checks that `ranges` do not cover all keys again and again. A transaction runs without a
    /// pause, and one that writes does so at every front end.
    ///
    /// # Errors
    /// [`EtcdError::RequestTooLarge`] if they do.
    pub fn check_overlap(&self, ranges: &[KeyRange]) -> Result<(), EtcdError> {
        const TIMES_MAX: usize = 4;
        const VISITS_ALLOWED: usize = 100_000;
        let key_count = self.versions.volume().keys as usize;
        let visits_max = VISITS_ALLOWED.max(TIMES_MAX * key_count);
        // Deleted keys count until a compaction: a scan passes them.
        let keys = |range: &KeyRange| {
            let passed = self
                .versions
                .scan(range, i64::MAX)
                .filter_map(|(_, last)| last);
            passed.filter(|last| !self.versions.is_dropped_deletion(last))
        };
        let may_exceed = ranges.len() * key_count > visits_max;
        if may_exceed && ranges.iter().flat_map(keys).nth(visits_max).is_some() {
            return Err(EtcdError::RequestTooLarge);
        }
        Ok(())
    }

    /// Checks that `revision` can be read; 0 is the newest.
    ///
    /// # Errors
    /// [`EtcdError::Importing`], [`EtcdError::FutureRevision`] or [`EtcdError::Compacted`].
    pub fn check_revision(&self, revision: i64) -> Result<(), EtcdError> {
        if self.import.is_some() {
            return Err(EtcdError::Importing);
        }
        if revision > self.revision {
            return Err(EtcdError::FutureRevision);
        }
        if revision > 0 && revision < self.readable_from() {
            return Err(EtcdError::Compacted);
        }
        Ok(())
    }
}
