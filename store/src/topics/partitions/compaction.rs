//! Compaction: a topic keeps the newest record of each key. Pure.
//!
//! Batches are read from the newest to the oldest, so a record is removed only after a newer one
//! with its key was seen, and an interrupted pass loses nothing.
//!
//! - KAFKA-8 The newest committed record of a key stays. A tombstone is removed only once no older
//!   record of the key is left.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::topics::partitions::partition::BATCH_BYTES_MAX;
use crate::topics::records::batch::{self, BatchHeader};

/// Keys that are remembered at a time: 100 MB. With more, the older batches are read again.
const KEYS_MAX: usize = 2 << 20;

/// Remainder of a batch.
#[derive(Debug, Eq, PartialEq)]
pub enum CompactedBatch {
    /// The batch stays as it is.
    Same,
    /// This batch, with fewer records, replaces it.
    Smaller(Bytes),
    /// The whole batch is removed.
    Empty,
}

/// One pass over a partition.
pub struct Compaction {
    /// Digests of the keys whose newest record was found.
    seen: BTreeSet<[u8; 16]>,
    keys_max: usize,
    /// Offset of the newest batch with a key that did not fit into `seen`.
    overflow: Option<u64>,
    /// Tombstones below this offset may be removed.
    tombstones_below: u64,
    /// Offset of a batch that stays even if it is a marker, or aborted.
    last_batch: u64,
    first_tombstone: Option<u64>,
    is_complete: bool,
}

impl Compaction {
    /// Begins a pass, which takes the newest batch first.
    pub fn new(tombstones_below: u64, last_batch: u64) -> Self {
        Self {
            seen: BTreeSet::new(),
            keys_max: KEYS_MAX,
            overflow: None,
            tombstones_below,
            last_batch,
            first_tombstone: None,
            is_complete: true,
        }
    }

    /// True if no key has two records in the batches read.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Offset of the first batch in which a tombstone was kept.
    pub fn first_tombstone(&self) -> Option<u64> {
        self.first_tombstone
    }

    /// After the oldest batch: the offset below which batches have to be read again, for the keys
    /// that could not be remembered.
    pub fn go_back(&mut self) -> Option<u64> {
        self.seen.clear();
        Some(self.overflow.take()? + 1)
    }

    /// Compacts the next older batch.
    pub fn compact(&mut self, offset: u64, batch: &Bytes, is_aborted: bool) -> CompactedBatch {
        let Some(header) = BatchHeader::parse(batch) else {
            return CompactedBatch::Same;
        };
        if offset == self.last_batch && (header.is_control() || is_aborted) {
            return CompactedBatch::Same;
        }
        if header.is_control() {
            // Consumers need the marker of an aborted transaction as long as its records are there.
            return if is_aborted {
                CompactedBatch::Same
            } else {
                CompactedBatch::Empty
            };
        }
        if is_aborted {
            return CompactedBatch::Empty;
        }

        let records = batch::unpack(batch);
        let records = records
            .as_deref()
            .and_then(|records| batch::keyed_records(&header, records));
        let Some(mut records) = records else {
            // It may hold older records of the keys seen.
            self.is_complete = false;
            return CompactedBatch::Same;
        };

        let count = records.len();
        records.reverse();
        // A topic may have got records without a key before it was compacted. They go, as in
        // Kafka, except the last record of the partition, by which consumers get to the end.
        let mut is_last = offset == self.last_batch;
        records.retain(|record| {
            let must_stay = std::mem::take(&mut is_last);
            record.key.map_or(must_stay, |key| {
                let is_newest = self.is_newest(offset, key);
                is_newest && (record.value.is_some() || offset >= self.tombstones_below)
            })
        });
        records.reverse();

        if records
            .iter()
            .any(|it| it.key.is_some() && it.value.is_none())
        {
            self.first_tombstone = Some(self.first_tombstone.unwrap_or(offset).min(offset));
        }

        if records.len() == count {
            return CompactedBatch::Same;
        }
        if records.is_empty() {
            return CompactedBatch::Empty;
        }
        let smaller = batch::retain(batch, &records);
        if smaller.len() > BATCH_BYTES_MAX {
            self.is_complete = false;
            return CompactedBatch::Same;
        }
        CompactedBatch::Smaller(smaller)
    }

    fn is_newest(&mut self, offset: u64, key: &[u8]) -> bool {
        let digest = digest(key);
        if self.seen.contains(&digest) {
            return false;
        }
        if self.seen.len() < self.keys_max {
            self.seen.insert(digest);
        } else {
            self.overflow.get_or_insert(offset);
        }
        true
    }
}

/// Two keys with one digest would lose a record, so it is a cryptographic one.
pub(crate) fn digest(key: &[u8]) -> [u8; 16] {
    let digest = ring::digest::digest(&ring::digest::SHA256, key);
    let (first, _) = digest
        .as_ref()
        .split_first_chunk()
        .expect("it has 32 bytes");
    *first
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topics::records::batch::{TopicRecord, keyed_records, of_records, unpack};

    fn batch(all: &[(&str, &str)]) -> Bytes {
        let records = all.iter().map(|(key, value)| TopicRecord {
            key: Some(Bytes::copy_from_slice(key.as_bytes())),
            value: (!value.is_empty()).then(|| Bytes::copy_from_slice(value.as_bytes())),
            ..TopicRecord::default()
        });
        of_records(&records.collect::<Vec<_>>())
    }

    fn keys(batch: &Bytes) -> Vec<String> {
        let records = unpack(batch).unwrap();
        let header = BatchHeader::parse(batch).unwrap();
        let keys = keyed_records(&header, &records).unwrap().into_iter();
        let text = |key: &[u8]| String::from_utf8(key.to_vec()).unwrap();
        keys.map(|record| text(record.key.unwrap())).collect()
    }

    /// KAFKA-8.
    #[test]
    fn an_aborted_record_takes_nothing_from_a_committed_one() {
        let mut compaction = Compaction::new(0, 9);
        let one = batch(&[("a", "1")]);
        let two = batch(&[("a", "2"), ("b", "1")]);
        assert_eq!(compaction.compact(5, &two, true), CompactedBatch::Empty);
        assert_eq!(compaction.compact(4, &one, false), CompactedBatch::Same);
        let CompactedBatch::Smaller(rest) = compaction.compact(2, &two, false) else {
            panic!("only one of two keys is newer");
        };
        assert_eq!(keys(&rest), ["b"]);
        // Producers may send none with such a gap.
        batch::testing::check(&rest).unwrap_err();
        assert_eq!(compaction.compact(0, &one, false), CompactedBatch::Empty);
        assert!(compaction.is_complete());
    }

    #[test]
    fn records_without_a_key_go_except_the_last_of_the_partition() {
        let mut compaction = Compaction::new(0, 9);
        let keyless = TopicRecord {
            key: None,
            ..TopicRecord::new("", "value")
        };
        let [one, two] = [1, 2].map(|count| of_records(&vec![keyless.clone(); count]));

        assert_eq!(compaction.compact(9, &one, false), CompactedBatch::Same);
        assert_ne!(compaction.compact(9, &two, false), CompactedBatch::Same);
        assert_eq!(compaction.compact(5, &two, false), CompactedBatch::Empty);
    }

    /// Without it, consumers would never get to the end of the partition.
    #[test]
    fn a_marker_stays_while_it_is_the_last_batch() {
        let mut compaction = Compaction::new(0, 9);
        let marker = batch::marker(7, 0, true, 0);
        assert_eq!(compaction.compact(9, &marker, false), CompactedBatch::Same);
        assert_eq!(compaction.compact(5, &marker, false), CompactedBatch::Empty);
    }

    #[test]
    fn keys_that_do_not_fit_are_found_by_going_back() {
        let mut compaction = Compaction::new(0, 9);
        compaction.keys_max = 1;
        let batches = ["a", "b", "a", "b"].map(|key| batch(&[(key, "1")]));
        let mut removed = BTreeSet::new();
        let mut below = Some(4);
        while let Some(end) = below {
            for offset in (0..end).rev() {
                let batch = &batches[offset as usize];
                if removed.contains(&offset) {
                    continue;
                }
                if compaction.compact(offset, batch, false) == CompactedBatch::Empty {
                    removed.insert(offset);
                }
            }
            below = compaction.go_back();
        }
        assert_eq!(removed, BTreeSet::from([0, 1]));
        assert!(compaction.is_complete());
    }
}
