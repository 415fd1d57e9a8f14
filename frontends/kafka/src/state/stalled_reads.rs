//! The reads of offloaded batches that have just been late, or have failed. Pure.
//!
//! A fetch divides its bytes before it reads. Such a partition would take its share each time, and
//! deliver nothing, so it comes last for a moment (KAFKA-94).

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;

/// The time for which a partition comes last. After that it has its turn again, so that busy
/// partitions cannot starve it.
const STALLED_FOR: Duration = Duration::from_secs(1);

/// For each topic and partition, the highest offset that has stalled, and the time of the last.
#[derive(Default)]
pub(crate) struct StalledReads(BTreeMap<String, BTreeMap<i32, (i64, Moment)>>);

impl StalledReads {
    /// Notes that the batch with `offset` did not come.
    pub(crate) fn note(&mut self, topic: &str, partition: i32, offset: i64, now: Moment) {
        let partitions = self.0.entry(topic.to_owned()).or_default();
        let (highest, since) = partitions.entry(partition).or_insert((offset, now));
        (*highest, *since) = (offset.max(*highest), now);
    }

    /// Forgets what is no longer recent. Returns false if nothing is left.
    pub(crate) fn expire(&mut self, now: Moment) -> bool {
        self.0.retain(|_, partitions| {
            partitions.retain(|_, (_, since)| now.since(*since) < STALLED_FOR);
            !partitions.is_empty()
        });
        !self.0.is_empty()
    }

    /// True if a read from `offset` on would probably stall, too.
    pub(crate) fn has(&self, topic: &str, partition: i32, offset: i64) -> bool {
        let found = self.0.get(topic).and_then(|it| it.get(&partition));
        found.is_some_and(|(highest, _)| offset <= *highest)
    }
}
