//! Recognises the batch with which a producer begins its retries on a connection (KAFKA-10). Pure.

use std::collections::BTreeMap;

use milonga_store::topics::catalog::{PartitionName, TOTAL_PARTITIONS_MAX, check_topic_name};
use milonga_store::topics::partitions::producers::SendOrder;
use milonga_store::topics::records::batch::BatchHeader;

/// Epoch and sequence number of the last batch that each producer sent to each partition over one
/// connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionSequences(BTreeMap<(PartitionName, i64), (i16, i32)>);

impl ConnectionSequences {
    /// Notes the next batch of the connection. Call it also for batches that are refused.
    pub(crate) fn note(&mut self, partition: &PartitionName, batch: &[u8]) -> SendOrder {
        let header = BatchHeader::parse(batch);
        let is_tracked =
            |it: &BatchHeader| it.producer >= 0 && check_topic_name(&partition.0).is_ok();
        let Some(header) = header.filter(is_tracked) else {
            return SendOrder::Unknown;
        };

        // A forgotten entry costs one more retry at most.
        if self.0.len() as u64 > TOTAL_PARTITIONS_MAX.cast_unsigned() {
            self.0.clear();
        }
        let key = (partition.clone(), header.producer);
        match self.0.insert(key, (header.epoch, header.sequence)) {
            Some((epoch, last)) if epoch == header.epoch && is_at_most(header.sequence, last) => {
                SendOrder::Oldest
            }
            Some(_) | None => SendOrder::Unknown,
        }
    }
}

/// Compares sequence numbers, which wrap around to 0.
fn is_at_most(sequence: i32, other: i32) -> bool {
    other.wrapping_sub(sequence) & i32::MAX < i32::MAX / 2
}

#[cfg(test)]
mod tests {
    use milonga_store::topics::records::batch::testing::batch;

    use super::*;

    /// KAFKA-10.
    #[test]
    fn only_a_step_back_within_an_epoch_marks_the_oldest_batch() {
        let mut sequences = ConnectionSequences::default();
        for (partition, sent_by, expected) in [
            (0, (7, 0, i32::MAX), SendOrder::Unknown),
            (0, (7, 0, 0), SendOrder::Unknown),
            (1, (7, 0, 0), SendOrder::Unknown),
            (0, (8, 0, 0), SendOrder::Unknown),
            (0, (7, 0, i32::MAX), SendOrder::Oldest),
            (0, (7, 0, i32::MAX), SendOrder::Oldest),
            (0, (7, 1, i32::MAX), SendOrder::Unknown),
        ] {
            let order = sequences.note(&("t".to_owned(), partition), &batch(sent_by, 0, &["a"]));
            assert_eq!(order, expected, "{sent_by:?}");
        }
    }
}
