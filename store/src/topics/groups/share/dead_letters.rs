//! Dead letters: the records that report deliveries which a share group has given up. Pure.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::partition::{Delivery, DeliveryOutcome, EndedDelivery};
use crate::topics::partitions::page::BatchEntry;
use crate::topics::records::batch::{self, BatchHeader, KeyedRecord, TopicRecord};

/// A batch of letters ends once it has this size, which consumers fetch by default.
const BATCH_BYTES: usize = 512 << 10;

/// All that the letters of a share partition have in common.
pub struct Letterhead<'a> {
    /// The name of the group.
    pub group: &'a str,
    /// The topic of the records that were given up.
    pub topic: &'a str,
    /// The partition of the records that were given up.
    pub partition: i32,
    /// True if a letter has the key and the value of its record.
    pub copies_records: bool,
    /// The time of the letters, in milliseconds since 1970.
    pub time_ms: i64,
}

/// Outcomes and their letters, for one record of the log (KAFKA-52).
#[derive(Debug, Default)]
pub struct DeadLetters {
    /// The deliveries that end when the letters are appended.
    pub ended: Vec<EndedDelivery>,
    /// The records for the dead-letter topic.
    pub letters: Vec<TopicRecord>,
    bytes: usize,
}

impl DeadLetters {
    /// True once the letters fill a batch.
    pub fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Takes the first of the `dead` records, as far as they lie in `source` and fit. Without a
    /// source, takes one record that has been deleted.
    pub fn take(
        &mut self,
        head: &Letterhead<'_>,
        dead: &mut VecDeque<EndedDelivery>,
        source: Option<&(BatchEntry, Bytes)>,
    ) {
        let unpacked = source.and_then(|(_, batch)| batch::unpack(batch));
        let records = source.zip(unpacked.as_deref()).and_then(by_offset);
        let first = dead.front().map_or(0, |(it, _)| it.offsets.start);
        let end = source.map_or(first + 1, |(entry, _)| entry.end());

        while let Some((delivery, outcome)) = dead.front_mut() {
            let Delivery { offsets, count } = delivery;
            let from = offsets.start;
            while offsets.start < offsets.end.min(end) && !self.is_full() {
                let record = records.as_ref().and_then(|it| it.get(&offsets.start));
                // The locks on a compacted batch also cover offsets that have no record.
                let is_gap = records.is_some() && record.is_none();
                if !is_gap || *outcome == DeliveryOutcome::Rejected {
                    let letter = head.write(offsets.start, (*count, *outcome), record);
                    self.bytes += letter.bytes();
                    self.letters.push(letter);
                }
                offsets.start += 1;
            }

            if offsets.start > from {
                let taken = Delivery {
                    offsets: from..offsets.start,
                    count: *count,
                };
                self.ended.push((taken, *outcome));
            }

            if offsets.start < offsets.end {
                return;
            }
            dead.pop_front();
        }
    }
}

impl Letterhead<'_> {
    /// The letter about a record, with the headers that Kafka 4.4 writes.
    fn write(
        &self,
        offset: u64,
        (count, outcome): (i16, DeliveryOutcome),
        record: Option<&KeyedRecord<'_>>,
    ) -> TopicRecord {
        let message = if outcome == DeliveryOutcome::Rejected {
            "a consumer rejected the record"
        } else {
            "the record reached the delivery limit"
        };
        let mut headers = vec![
            ("topic", self.topic.to_owned()),
            ("partition", self.partition.to_string()),
            ("offset", offset.to_string()),
            ("group", self.group.to_owned()),
            ("delivery.count", count.to_string()),
            ("message", message.to_owned()),
        ];
        if self.copies_records && record.is_none() {
            let why = "the record was deleted, or its batch cannot be unpacked";
            headers.push(("omitted", why.to_owned()));
        }

        let copied = record.filter(|_| self.copies_records);
        TopicRecord {
            key: copied.and_then(|it| it.key).map(Bytes::copy_from_slice),
            value: copied.and_then(|it| it.value).map(Bytes::copy_from_slice),
            headers: headers
                .into_iter()
                .map(|(name, text)| (format!("__dlq.errors.{name}"), text.into()))
                .collect(),
            time_ms: self.time_ms,
        }
    }
}

/// The records of a batch. `None` also for the placeholder of a batch that was lost.
fn by_offset<'a>(
    ((entry, batch), unpacked): (&(BatchEntry, Bytes), &'a [u8]),
) -> Option<BTreeMap<u64, KeyedRecord<'a>>> {
    let header = BatchHeader::parse(batch).filter(|it| !it.is_control())?;
    let records = batch::keyed_records(&header, unpacked)?.into_iter();
    Some(
        records
            .map(|it| (entry.offset + u64::from(it.number), it))
            .collect(),
    )
}
