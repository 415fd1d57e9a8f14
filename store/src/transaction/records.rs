//! Packs and reads records for programs, as Kafka's clients do for themselves.

use bytes::Bytes;
use milonga_objects::View;
use milonga_wire::Position;

use super::error::StoreError;
use crate::topics::catalog::{Catalog, TopicEntry};
use crate::topics::config::settings::{CHANGES, batch_limits, replicas_min};
use crate::topics::error::KafkaError;
use crate::topics::partitions::partition_handle::PartitionHandle;
use crate::topics::records::batch::{self, BatchHeader, BatchRules, TopicRecord, of_records};
use crate::topics::replicas::AssuredCopies;

/// Bytes of the batches that one read takes, unless the first is larger.
const READ_BYTES: usize = 1 << 20;

pub(crate) fn check_takes_records(topic: &str, entry: &TopicEntry) -> Result<(), StoreError> {
    if entry.settings.contains_key(CHANGES) {
        return Err(refused_by(
            topic,
            "it is a change feed; change its source instead",
        ));
    }
    Ok(())
}

/// Makes one batch, and applies the settings of its topic as for a producer with `acks=all`.
pub(crate) fn pack(
    topic: &str,
    entry: &TopicEntry,
    records: &[TopicRecord],
    copies: AssuredCopies,
    now_ms: i64,
) -> Result<Bytes, StoreError> {
    if !copies.meets(replicas_min(&entry.settings)) {
        return Err(StoreError::Unavailable(format!(
            "the log has fewer copies than `min.insync.replicas` of the topic `{topic}` demands"
        )));
    }

    let rules = BatchRules {
        allows_transaction: false,
        limits: batch_limits(&entry.settings),
        now_ms,
    };
    rules.prepare(&of_records(records)).map_err(|error| {
        let why = match error {
            KafkaError::BatchTooLarge => "the records for one partition exceed `max.message.bytes`",
            KafkaError::InvalidRecord => "a compacted topic needs a key",
            KafkaError::InvalidTimestamp => {
                "its time is further from now than `message.timestamp.*.max.ms` allow"
            }
            _ => "it is malformed",
        };
        refused_by(topic, why)
    })
}

/// Checks that the records for `topics`, which were written at or after a position, have the copies
/// that those demand (KAFKA-91).
pub(crate) async fn confirm_copies(
    catalog: &View<Catalog>,
    topics: &[&str],
    since: Position,
) -> Result<(), StoreError> {
    let decided = catalog.log().layout().await;
    let copies = decided
        .ok()
        .map(|it| AssuredCopies::since(&it.layout, since));
    if copies == Some(AssuredCopies::ALL) {
        return Ok(());
    }

    let lacking = catalog.read_stale(|catalog| {
        topics.iter().copied().find(|name| {
            let demanded = catalog
                .topics
                .get(*name)
                .map(|it| replicas_min(&it.settings));
            demanded.is_some_and(|it| !copies.is_some_and(|copies| copies.meets(it)))
        })
    });
    lacking.map_or(Ok(()), |it| Err(StoreError::UnderReplicated(it.to_owned())))
}

pub(super) fn refused_by(topic: &str, why: &str) -> StoreError {
    StoreError::Invalid(format!("the topic `{topic}` refuses a record: {why}"))
}

pub(crate) fn unreadable_topic(topic: &str) -> StoreError {
    StoreError::Unavailable(format!("the topic `{topic}` cannot be read"))
}

/// Reads the next committed records that begin below `end`, and moves `from` past them. Returns
/// none if this copy of the partition has no more.
pub(crate) async fn read_committed(
    partition: &PartitionHandle,
    from: &mut u64,
    end: u64,
) -> Result<Vec<(i64, TopicRecord)>, StoreError> {
    let unreadable = |_: KafkaError| unreadable_topic(&partition.topic);
    let mut records = vec![];
    while records.is_empty() {
        let found = partition.look_up(|it, pages| {
            it.batches_from(*from, it.last_stable_offset().min(end), READ_BYTES, pages)
        });
        let page = found.await.and_then(|page| page).map_err(unreadable)?;
        if page.batches.is_empty() {
            break;
        }

        let mut bytes = 0;
        for (entry, batch) in partition
            .stored_batches(page.batches)
            .await
            .map_err(unreadable)?
        {
            if bytes >= READ_BYTES {
                break;
            }
            if !page.aborted.iter().any(|it| it.has(entry.offset, &batch)) {
                let mut unpacked = unpack(&batch, entry.offset).ok_or_else(|| {
                    StoreError::Invalid(format!(
                        "the batch at offset {} cannot be unpacked; use a Kafka client",
                        entry.offset
                    ))
                })?;
                unpacked.retain(|(offset, _)| offset.cast_unsigned() >= *from);
                bytes += unpacked.iter().map(|(_, it)| it.bytes()).sum::<usize>();
                records.extend(unpacked);
            }
            *from = entry.end();
        }
    }
    Ok(records)
}

/// The records of a batch with their offsets. The marker of a transaction has none.
fn unpack(batch: &[u8], first: u64) -> Option<Vec<(i64, TopicRecord)>> {
    let header = BatchHeader::parse(batch)?;
    if header.is_control() {
        return Some(vec![]);
    }

    let plain = Bytes::from(batch::unpack(batch)?);
    let records = batch::keyed_records(&header, &plain)?
        .into_iter()
        .map(|found| {
            let headers = found.headers().map(|(name, value)| {
                (
                    String::from_utf8_lossy(name).into_owned(),
                    plain.slice_ref(value.unwrap_or_default()),
                )
            });
            let record = TopicRecord {
                key: found.key.map(|it| plain.slice_ref(it)),
                value: found.value.map(|it| plain.slice_ref(it)),
                headers: headers.collect(),
                time_ms: found.time_ms,
            };
            (first.cast_signed() + i64::from(found.number), record)
        });
    Some(records.collect())
}
