//! The bytes, records and errors of each topic at one front end, for metrics.
//!
//! The counts are kept here, not in the recorder of metrics, which would never forget a deleted
//! topic. Clients choose names, so only a limited number of existing topics get their own counts.

use std::collections::BTreeMap;
use std::iter::Sum;

use milonga_host::sync::Mutex;
use milonga_objects::View;

use crate::topics::catalog::Catalog;
use crate::topics::error::KafkaError;
use crate::topics::records::batch::BatchHeader;

/// The label of a series that sums up all that has none of its own. No topic can have this name.
pub const OTHER_LABEL: &str = "(other)";
/// Topics with counts of their own.
const TOPICS_MAX: usize = 2_000;

const BYTES: &str = "milonga_kafka_topic_bytes_total";
const RECORDS: &str = "milonga_kafka_topic_records_total";
const ERRORS: &str = "milonga_kafka_topic_errors_total";

/// The way that records take.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum TrafficDirection {
    /// Into a topic.
    In,
    /// To a consumer.
    Out,
}

/// An amount of records.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RecordVolume {
    /// The size of their batches, as those are stored and sent.
    pub bytes: u64,
    /// Their number.
    pub records: u64,
}

impl RecordVolume {
    /// The volume of one batch. The marker of a transaction counts as no record.
    pub fn of_batch(batch: &[u8]) -> Self {
        let header = BatchHeader::parse(batch).filter(|it| !it.is_control());
        Self {
            bytes: batch.len() as u64,
            records: header.map_or(0, |it| it.count.into()),
        }
    }
}

impl Sum for RecordVolume {
    fn sum<I: Iterator<Item = Self>>(volumes: I) -> Self {
        volumes.fold(Self::default(), |sum, it| Self {
            bytes: sum.bytes + it.bytes,
            records: sum.records + it.records,
        })
    }
}

/// The counts of one topic in one direction.
#[derive(Clone, Debug, Default)]
struct FlowCounts {
    volume: RecordVolume,
    /// By Kafka's error code.
    errors: BTreeMap<i16, u64>,
}

/// The counts of all topics of one namespace.
#[derive(Debug, Default)]
pub struct TopicTraffic {
    /// By topic, and then by direction.
    topics: Mutex<BTreeMap<String, [FlowCounts; 2]>>,
}

impl TopicTraffic {
    /// Counts the outcome of a write or a read of one partition. Only the first one of a topic
    /// reads the `catalog`, so the caller must not hold the lock of the objects.
    pub fn count(
        &self,
        catalog: &View<Catalog>,
        topic: &str,
        direction: TrafficDirection,
        outcome: Result<RecordVolume, KafkaError>,
    ) {
        self.count_if(topic, direction, outcome, || has_topic(catalog, topic));
    }

    /// Forgets the topics that `catalog` lacks, and adds the other counts to the metrics. Use a new
    /// recorder for each scrape. The reports of several front ends add up in it.
    pub fn report(&self, catalog: &View<Catalog>) {
        metrics::describe_counter!(BYTES, "Bytes of batches, into a topic or out to consumers.");
        metrics::describe_counter!(RECORDS, "Records, into a topic or out to consumers.");
        metrics::describe_counter!(ERRORS, "Failed writes and reads, by Kafka's error code.");

        for (topic, flows) in self.retain(|topic| has_topic(catalog, topic)) {
            for (direction, flow) in ["in", "out"].into_iter().zip(flows) {
                let labels = [("topic", topic.clone()), ("direction", direction.into())];
                metrics::counter!(BYTES, &labels).increment(flow.volume.bytes);
                metrics::counter!(RECORDS, &labels).increment(flow.volume.records);

                for (code, count) in flow.errors {
                    let labels = [&labels[..], &[("code", code.to_string())]].concat();
                    metrics::counter!(ERRORS, &labels).increment(count);
                }
            }
        }
    }

    fn count_if(
        &self,
        topic: &str,
        direction: TrafficDirection,
        outcome: Result<RecordVolume, KafkaError>,
        exists: impl FnOnce() -> bool,
    ) {
        if outcome == Ok(RecordVolume::default()) {
            return;
        }
        let add = |flows: &mut [FlowCounts; 2]| {
            let flow = &mut flows[direction as usize];
            match outcome {
                Ok(volume) => flow.volume = [flow.volume, volume].into_iter().sum(),
                Err(error) => *flow.errors.entry(error.code()).or_default() += 1,
            }
        };
        if let Some(flows) = self.topics.lock().get_mut(topic) {
            return add(flows);
        }

        let exists = exists();
        let mut topics = self.topics.lock();
        let has_own = exists && topics.len() < TOPICS_MAX;
        let label = if has_own { topic } else { OTHER_LABEL };
        add(topics.entry(label.to_owned()).or_default());
    }

    /// Drops the topics that no longer exist, and returns the counts of the others.
    fn retain(&self, exists: impl Fn(&str) -> bool) -> BTreeMap<String, [FlowCounts; 2]> {
        let mut kept = self.topics.lock().clone();
        kept.retain(|topic, _| {
            let is_kept = topic == OTHER_LABEL || exists(topic);
            if !is_kept {
                self.topics.lock().remove(topic);
            }
            is_kept
        });
        kept
    }
}

fn has_topic(catalog: &View<Catalog>, topic: &str) -> bool {
    // A copy that is being loaded again tells nothing.
    catalog
        .read_local(|it| it.topics.contains_key(topic))
        .unwrap_or(true)
}

#[cfg(test)]
mod tests {
    use super::TrafficDirection::In;
    use super::*;

    const ONE: RecordVolume = RecordVolume {
        bytes: 70,
        records: 1,
    };

    /// Any client can name topics that do not exist, and many may create them.
    #[test]
    fn unknown_and_surplus_topics_share_one_series_and_deleted_ones_make_room() {
        let traffic = TopicTraffic::default();
        traffic.count_if("typo", In, Err(KafkaError::UnknownTopic), || false);
        for number in 0..2 * TOPICS_MAX {
            traffic.count_if(&number.to_string(), In, Ok(ONE), || true);
        }

        let full = traffic.retain(|_| true);
        traffic.retain(|_| false);
        traffic.count_if("new", In, Ok(ONE), || true);

        let records: u64 = full.values().map(|it| it[0].volume.records).sum();
        assert_eq!((full.len(), records), (TOPICS_MAX, 2 * TOPICS_MAX as u64));
        assert_eq!(full[OTHER_LABEL][0].errors, [(3, 1)].into());
        let left = traffic.retain(|_| true);
        assert_eq!(left.keys().collect::<Vec<_>>(), [OTHER_LABEL, "new"]);
    }
}
