//! Batches as producers send them, for the tests of the store and of its front ends.

#![allow(clippy::unwrap_used, reason = "for tests")]

use std::io::Write;

use bytes::Bytes;

use super::{
    BatchHeader, BatchRules, HEADER_BYTES, TRANSACTIONAL, TopicRecord, UNCHECKED_BYTES, encode,
    keyed_records, with_checksum,
};
use crate::topics::error::KafkaError;
use crate::topics::records::compression::{self, SNAPPY_BLOCKS, gzip};

/// A batch of records without keys, one a second from `first_ms` on.
pub fn batch(sent_by: (i64, i16, i32), first_ms: i64, values: &[&str]) -> Bytes {
    encode(sent_by, 0, &records(first_ms, values))
}

/// Like [`batch`], within a transaction and from the time 0 on.
pub fn transactional(sent_by: (i64, i16, i32), values: &[&str]) -> Bytes {
    encode(sent_by, TRANSACTIONAL, &records(0, values))
}

/// A batch of these records, perhaps within a transaction.
pub fn keyed(sent_by: (i64, i16, i32), is_transactional: bool, records: &[TopicRecord]) -> Bytes {
    encode(
        sent_by,
        if is_transactional { TRANSACTIONAL } else { 0 },
        records,
    )
}

/// Compresses a plain batch with gzip.
pub fn gzipped(plain: &[u8]) -> Bytes {
    let mut checked = plain[UNCHECKED_BYTES..HEADER_BYTES].to_vec();
    checked[1] = compression::GZIP as u8;
    checked.extend(gzip(&plain[HEADER_BYTES..]));
    with_checksum(&checked)
}

/// Checks a batch for a topic without limits, outside of a transaction.
///
/// # Errors
/// Those of [`BatchRules::prepare`].
pub fn check(batch: &[u8]) -> Result<(), KafkaError> {
    let batch = Bytes::copy_from_slice(batch);
    BatchRules::default().prepare(&batch).map(drop)
}

pub(super) fn records(first_ms: i64, values: &[&str]) -> Vec<TopicRecord> {
    let values = (0..).zip(values);
    let record = |(number, value): (i64, &&str)| TopicRecord {
        time_ms: first_ms + 1_000 * number,
        value: Some(Bytes::copy_from_slice(value.as_bytes())),
        ..TopicRecord::default()
    };
    values.map(record).collect()
}

/// Values of the records of an uncompressed batch.
pub fn values(batch: &[u8]) -> Vec<String> {
    let header = BatchHeader::parse(batch).unwrap();
    let records = keyed_records(&header, &batch[HEADER_BYTES..]).unwrap();
    records
        .into_iter()
        .map(|record| String::from_utf8(record.value.unwrap().to_vec()).unwrap())
        .collect()
}

/// The records in each form that clients send, with the number of its method. The last one has
/// snappy's blocks.
pub fn compress_in_all_ways(records: &[u8]) -> [(u8, Vec<u8>); 5] {
    let snappy = |part| snap::raw::Encoder::new().compress_vec(part).unwrap();
    let mut blocks = [SNAPPY_BLOCKS, &[0; 8]].concat();
    for block in records.chunks(records.len() / 2).map(snappy) {
        blocks.extend((block.len() as u32).to_be_bytes());
        blocks.extend(block);
    }
    let mut lz4 = lz4_flex::frame::FrameEncoder::new(vec![]);
    lz4.write_all(records).unwrap();
    let level = ruzstd::encoding::CompressionLevel::Fastest;
    [
        (1, gzip(records)),
        (2, snappy(records)),
        (3, lz4.finish().unwrap()),
        (4, ruzstd::encoding::compress_to_vec(records, level)),
        (2, blocks),
    ]
}
