//! Record batches: the form in which clients send and get records. They stay as they came,
//! compressed or not, except for a wrong latest time, or the time of the append. Pure.
//!
//! ```text
//! 0 base offset · 8 length · 12 leader epoch · 16 version · 17 checksum · 21 attributes · 23 last offset
//! 27 first time · 35 latest time · 43 producer · 51 epoch · 53 sequence · 57 count · 61 records
//! ```
//! The checksum covers what follows it, so a batch gets its offset without a new one.
//!
//! Source: Kafka's documentation, "Record Batch".

pub mod testing;

use bytes::{Buf, Bytes, BytesMut};

use crate::topics::error::KafkaError;
use crate::topics::partitions::leader_epoch::LEADER_EPOCH;
use crate::topics::records::codec::{self, SHARED_BYTES_MIN};
use crate::topics::records::compression;

/// Bytes of a batch before its first record.
pub const HEADER_BYTES: usize = 61;
/// Bytes before the checksummed part.
pub const UNCHECKED_BYTES: usize = 21;
/// Bytes that change with the offset of a batch.
const PLACE_BYTES: usize = 16;
const VERSION: i8 = 2;
/// Records that a compressed batch may claim to have.
const COMPRESSED_RECORDS_MAX: u32 = 1 << 20;
/// The latest time of a compressed batch is believed if it is at most this old.
const BATCH_AGE_MAX_MS: i64 = 60_000;
/// Kafka's time for a record that has none.
const NO_TIME: i64 = -1;
/// Bits of the attributes.
const COMPRESSION: i16 = 0b111;
/// All records have the latest time of the header, whatever they say themselves.
const APPEND_TIME: i16 = 1 << 3;
const TRANSACTIONAL: i16 = 1 << 4;
const CONTROL: i16 = 1 << 5;

/// Header of a batch, as far as front ends need it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BatchHeader {
    /// Offsets that it covers: one for each record, unless a compaction removed some.
    pub records: u32,
    /// Records that it holds.
    pub(crate) count: u32,
    /// Latest time of its records, in milliseconds since 1970.
    pub latest_ms: i64,
    first_ms: i64,
    attributes: i16,
    /// The id of the producer; negative without idempotence.
    pub producer: i64,
    /// The epoch of the producer.
    pub epoch: i16,
    /// Sequence number of the first record, per producer and partition.
    pub sequence: i32,
}

impl BatchHeader {
    /// Reads the header of exactly one batch.
    pub fn parse(batch: &[u8]) -> Option<Self> {
        let mut fields = batch.get(..HEADER_BYTES)?;
        fields.advance(8);
        let length = usize::try_from(fields.get_i32()).ok()?;
        fields.advance(4);
        let version = fields.get_i8();
        fields.advance(4);
        let attributes = fields.get_i16();
        let last = fields.get_i32();
        let first_ms = fields.get_i64();
        let latest_ms = fields.get_i64();

        let mut header = Self {
            records: u32::try_from(last).ok()?.checked_add(1)?,
            count: 0,
            latest_ms,
            first_ms,
            attributes,
            producer: fields.get_i64(),
            epoch: fields.get_i16(),
            sequence: fields.get_i32(),
        };
        header.count = u32::try_from(fields.get_i32()).ok()?;

        let is_whole = length + 12 == batch.len() && version == VERSION;
        (is_whole && header.count <= header.records).then_some(header)
    }

    /// A header with only the fields that the check of sequence numbers reads.
    pub fn of_sequence(producer: i64, epoch: i16, sequence: i32, records: u32) -> Self {
        Self {
            records,
            count: records,
            latest_ms: NO_TIME,
            first_ms: NO_TIME,
            attributes: 0,
            producer,
            epoch,
            sequence,
        }
    }

    /// True if the records are compressed.
    pub fn is_compressed(&self) -> bool {
        self.attributes & COMPRESSION != 0
    }

    /// Kafka's name for its compression.
    pub(crate) fn compression_name(&self) -> &'static str {
        let names = ["none", "gzip", "snappy", "lz4", "zstd"];
        let method = (self.attributes & COMPRESSION).cast_unsigned();
        names.get(usize::from(method)).unwrap_or(&"unknown")
    }

    fn has_append_time(&self) -> bool {
        self.attributes & APPEND_TIME != 0
    }

    /// True for a control batch: the marker that ends a transaction.
    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL != 0
    }

    /// True if the batch belongs to a transaction.
    pub fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL != 0
    }

    /// Sequence number of the last record.
    pub fn last_sequence(&self) -> i32 {
        let last = i64::from(self.sequence) + i64::from(self.records) - 1;
        // Sequence numbers wrap around to 0.
        (last % (1 << 31)) as i32
    }
}

/// The demands on a batch of a producer.
#[derive(Clone, Copy, Debug, Default)]
pub struct BatchRules {
    /// True if its request names a transaction. Some clients do so for every batch.
    pub allows_transaction: bool,
    /// The limits of the topic.
    pub limits: BatchLimits,
    /// The present time, in milliseconds since 1970.
    pub now_ms: i64,
}

/// The demands that follow from the settings of a topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct BatchLimits {
    /// True for a compacted topic, where a record without a key could never be removed.
    pub needs_keys: bool,
    /// Size limit of a batch as it is sent.
    pub bytes_max: Option<usize>,
    /// Size of a record of a compressed batch, once it is decompressed.
    pub record_bytes_max: Option<usize>,
    /// The furthest that the time of a record may lie in the past.
    pub before_max_ms: Option<i64>,
    /// The furthest that the time of a record may lie in the future.
    pub after_max_ms: Option<i64>,
    /// True if records get the present time in place of their own.
    pub sets_append_time: bool,
}

impl BatchLimits {
    /// True if the header of a compressed batch is not enough to check it.
    fn needs_records(self) -> bool {
        self.needs_keys || self.record_bytes_max.is_some() || self.before_max_ms.is_some()
    }

    fn allows_record(self, record: &KeyedRecord<'_>, is_compressed: bool) -> bool {
        let bytes_max = self.record_bytes_max.filter(|_| is_compressed);
        (record.key.is_some() || !self.needs_keys)
            && bytes_max.is_none_or(|bytes_max| record.body_bytes <= bytes_max)
    }

    fn allows_time(self, time_ms: i64, now_ms: i64) -> bool {
        let age_ms = now_ms.saturating_sub(time_ms);
        let is_old = self.before_max_ms.is_some_and(|max_ms| age_ms > max_ms);
        let is_ahead = self.after_max_ms.is_some_and(|max_ms| age_ms < -max_ms);
        time_ms == NO_TIME || !(is_old || is_ahead)
    }
}

impl BatchRules {
    /// True if [`BatchRules::prepare`] decompresses `batch`, which may take milliseconds for a few
    /// hundred bytes.
    pub fn decompresses(self, batch: &[u8]) -> bool {
        let header = BatchHeader::parse(batch).filter(BatchHeader::is_compressed);
        header.is_some_and(|header| {
            let plausible_ms = header.first_ms.max(self.now_ms - BATCH_AGE_MAX_MS);
            let needs_times = !self.limits.sets_append_time && header.latest_ms < plausible_ms;
            self.limits.needs_records() || needs_times
        })
    }

    /// Checks a batch, and returns it as it is to be written: with the latest time of its records
    /// in its header. Retention deletes by that time, and several clients leave it out or get it
    /// wrong.
    ///
    /// # Errors
    /// [`KafkaError::CorruptBatch`]; [`KafkaError::InvalidRequest`] for a batch that clients do not
    /// write, or not in a request like this one; [`KafkaError::BatchTooLarge`],
    /// [`KafkaError::InvalidRecord`] or [`KafkaError::InvalidTimestamp`] for one beyond its limits.
    pub fn prepare(self, batch: &Bytes) -> Result<Bytes, KafkaError> {
        let header = BatchHeader::parse(batch).ok_or_else(|| refusal_of_malformed(batch))?;
        let stored = (&batch[UNCHECKED_BYTES - 4..UNCHECKED_BYTES]).get_u32();
        if crc32c::crc32c(&batch[UNCHECKED_BYTES..]) != stored {
            return Err(KafkaError::CorruptBatch);
        }
        if header.is_transactional() && !self.allows_transaction || header.is_control() {
            return Err(KafkaError::InvalidRequest);
        }

        let method = header.attributes & COMPRESSION;
        let body = &batch[HEADER_BYTES..];
        // Consumers would never get past it, or offsets would count records that are not there.
        let is_plausible = compression::is_plausible(method, body)
            && header.count == header.records
            && (method == 0 || header.records <= COMPRESSED_RECORDS_MAX);
        if !is_plausible {
            return Err(KafkaError::CorruptBatch);
        }

        let limits = self.limits;
        if limits.bytes_max.is_some_and(|max| batch.len() > max) {
            return Err(KafkaError::BatchTooLarge);
        }

        let unpacked = self.decompresses(batch).then(|| unpack(batch)).flatten();
        let plain = unpacked.as_deref().or((method == 0).then_some(body));
        let records = plain
            .map(|plain| keyed_records(&header, plain))
            .map(|it| it.ok_or(KafkaError::CorruptBatch))
            .transpose()?
            .unwrap_or_default();
        if !records.iter().all(KeyedRecord::has_valid_headers) {
            return Err(KafkaError::CorruptBatch);
        }
        let is_unchecked = limits.needs_records() && records.is_empty();
        if is_unchecked
            || !records
                .iter()
                .all(|it| limits.allows_record(it, method != 0))
        {
            return Err(KafkaError::InvalidRecord);
        }

        if limits.sets_append_time {
            return Ok(with_append_time(batch, &header, self.now_ms));
        }
        // Consumers would take the time of the header for one that a front end has set.
        if header.has_append_time() {
            return Err(KafkaError::InvalidTimestamp);
        }

        let latest_ms = records
            .iter()
            .map(|record| record.time_ms)
            .max()
            .unwrap_or(header.latest_ms.max(header.first_ms));
        let mut times = records.iter().map(|it| it.time_ms).chain([latest_ms]);
        if !times.all(|time_ms| limits.allows_time(time_ms, self.now_ms)) {
            return Err(KafkaError::InvalidTimestamp);
        }

        Ok(if latest_ms == header.latest_ms {
            batch.clone()
        } else {
            with_latest_ms(batch, latest_ms)
        })
    }
}

/// Tells several batches, which old clients could send together, from a damaged one.
fn refusal_of_malformed(bytes: &[u8]) -> KafkaError {
    let first = || {
        let length = usize::try_from(bytes.get(8..12)?.get_i32()).ok()?;
        let (first, rest) = bytes.split_at_checked(length + 12)?;
        BatchHeader::parse(first).filter(|_| rest.len() >= HEADER_BYTES)
    };
    first().map_or(KafkaError::CorruptBatch, |_| KafkaError::InvalidRecord)
}

fn with_append_time(batch: &[u8], header: &BatchHeader, now_ms: i64) -> Bytes {
    let attributes = (header.attributes | APPEND_TIME).to_be_bytes();
    let time = now_ms.to_be_bytes();
    with_checksum(&[&attributes, &batch[23..35], &time, &batch[43..]].concat())
}

/// Joins stored batches as a consumer gets them: each with its offset and the leader's epoch,
/// which the checksum does not cover. Only small batches are copied.
pub fn with_offsets<'a>(batches: impl Iterator<Item = (u64, &'a Bytes)> + Clone) -> Vec<Bytes> {
    let copied_of = |batch: &Bytes| {
        if batch.len() < SHARED_BYTES_MIN {
            batch.len()
        } else {
            PLACE_BYTES
        }
    };
    let mut copied = BytesMut::with_capacity(batches.clone().map(|(_, it)| copied_of(it)).sum());

    let mut parts = vec![];
    for (offset, batch) in batches {
        copied.extend_from_slice(&offset.to_be_bytes());
        copied.extend_from_slice(&batch[8..12]);
        copied.extend_from_slice(&LEADER_EPOCH.to_be_bytes());
        if batch.len() < SHARED_BYTES_MIN {
            copied.extend_from_slice(&batch[PLACE_BYTES..]);
        } else {
            parts.extend([copied.split().freeze(), batch.slice(PLACE_BYTES..)]);
        }
    }

    parts.extend((!copied.is_empty()).then(|| copied.freeze()));
    parts
}

/// Returns the batch with another latest time in its header, and a new checksum.
pub fn with_latest_ms(batch: &[u8], latest_ms: i64) -> Bytes {
    with_checksum(&[&batch[21..35], &latest_ms.to_be_bytes(), &batch[43..]].concat())
}

/// A record, as a compaction sees it.
#[derive(Clone, Copy, Debug)]
pub struct KeyedRecord<'a> {
    /// The encoded record, with its length prefix.
    whole: &'a [u8],
    /// Size without its length.
    body_bytes: usize,
    /// Offset delta within the batch.
    pub number: u32,
    /// The time that consumers see, in milliseconds since 1970.
    pub time_ms: i64,
    /// The key, unless it is null.
    pub key: Option<&'a [u8]>,
    /// The value; `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The encoded headers: their number, then each name and value.
    headers: &'a [u8],
}

impl<'a> KeyedRecord<'a> {
    /// The names and values of its headers, up to the first malformed one.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> + use<'a> {
        let mut rest = self.headers;
        let count = varint(&mut rest).unwrap_or(0);
        (0..count)
            .map_while(move |_| Some((take_bytes(&mut rest).ok()??, take_bytes(&mut rest).ok()?)))
    }

    /// True if the record has the headers that it announces, and ends with the last one.
    fn has_valid_headers(&self) -> bool {
        let mut rest = self.headers;
        let count = varint(&mut rest).unwrap_or(-1);
        let has_all = (0..count)
            .all(|_| matches!(take_bytes(&mut rest), Ok(Some(_))) && take_bytes(&mut rest).is_ok());
        count >= 0 && has_all && rest.is_empty()
    }
}

/// The records of a batch, decompressed; `None` if that fails.
pub fn unpack(batch: &[u8]) -> Option<Vec<u8>> {
    let header = BatchHeader::parse(batch)?;
    compression::decompress(header.attributes & COMPRESSION, &batch[HEADER_BYTES..])
}

/// Parses unpacked records of a batch; `None` if they are not those that its header promises.
pub fn keyed_records<'a>(header: &BatchHeader, mut rest: &'a [u8]) -> Option<Vec<KeyedRecord<'a>>> {
    let mut all: Vec<KeyedRecord<'_>> = vec![];
    while !rest.is_empty() {
        if all.len() == header.count as usize {
            return None;
        }

        let from = rest;
        let length = usize::try_from(varint(&mut rest)?).ok()?;
        let (mut record, behind) = rest.split_at_checked(length)?;
        rest = behind;

        record = record.get(1..)?;
        let own_ms = header.first_ms.checked_add(varint(&mut record)?)?;
        let time_ms = if header.has_append_time() {
            header.latest_ms
        } else {
            own_ms
        };
        let number = u32::try_from(varint(&mut record)?).ok()?;
        if number >= header.records || all.last().is_some_and(|last| last.number >= number) {
            return None;
        }

        all.push(KeyedRecord {
            whole: &from[..from.len() - rest.len()],
            body_bytes: length,
            number,
            time_ms,
            key: take_bytes(&mut record).ok()?,
            value: take_bytes(&mut record).ok()?,
            headers: record,
        });
    }

    (all.len() == header.count as usize).then_some(all)
}

/// A batch with only some of its records, which keep their offsets.
pub fn retain(batch: &[u8], records: &[KeyedRecord<'_>]) -> Bytes {
    let mut attributes = i16::from_be_bytes([batch[21], batch[22]]);
    let mut kept: Vec<u8> = records
        .iter()
        .flat_map(|record| record.whole)
        .copied()
        .collect();
    if attributes & COMPRESSION != 0 {
        attributes = attributes & !COMPRESSION | compression::GZIP;
        kept = compression::gzip(&kept);
    }

    // Some clients would fetch offsets after the last record again.
    let last = records.last().map_or(0, |last| last.number);
    let mut checked = attributes.to_be_bytes().to_vec();
    checked.extend(last.to_be_bytes());
    checked.extend(&batch[27..35]);
    // Searches by time use the batch's latest timestamp.
    let latest_ms = records.iter().map(|record| record.time_ms).max();
    checked.extend(latest_ms.unwrap_or_default().to_be_bytes());
    checked.extend(&batch[43..57]);
    checked.extend((records.len() as u32).to_be_bytes());
    checked.extend(kept);
    with_checksum(&checked)
}

/// Offset delta and time of the first record at or after `time_ms`, from the delta `from` on.
pub fn first_since(batch: &[u8], time_ms: i64, from: u32) -> Option<(u32, i64)> {
    let mut times = record_times(batch, from)?.into_iter();
    times.find(|(_, record_ms)| *record_ms >= time_ms)
}

/// Offset delta and time of the first record with the greatest time, from the delta `from` on.
pub fn newest(batch: &[u8], from: u32) -> Option<(u32, i64)> {
    let times = record_times(batch, from)?.into_iter();
    times.rev().max_by_key(|(_, time_ms)| *time_ms)
}

/// Offset deltas and times, from the delta `from` on. A batch that cannot be unpacked counts as
/// one record at `from` with its latest time, so that a search skips none of its records.
fn record_times(batch: &[u8], from: u32) -> Option<Vec<(u32, i64)>> {
    let header = BatchHeader::parse(batch)?;
    let unpacked = unpack(batch);
    let Some(records) = unpacked
        .as_deref()
        .and_then(|it| keyed_records(&header, it))
    else {
        return Some(vec![(from, header.latest_ms)]);
    };
    let kept = records.iter().filter(|record| record.number >= from);
    Some(kept.map(|record| (record.number, record.time_ms)).collect())
}

/// Reads a zigzag varint.
fn varint(bytes: &mut &[u8]) -> Option<i64> {
    let value = codec::varint(bytes)?;
    Some((value >> 1).cast_signed() ^ -((value & 1).cast_signed()))
}

/// Reads a key or a value, which may be null.
fn take_bytes<'a>(from: &mut &'a [u8]) -> Result<Option<&'a [u8]>, KafkaError> {
    let Ok(length) = usize::try_from(varint(from).ok_or(KafkaError::CorruptBatch)?) else {
        return Ok(None);
    };
    from.split_off(..length)
        .map(Some)
        .ok_or(KafkaError::CorruptBatch)
}

fn put_varint(to: &mut Vec<u8>, value: i64) {
    codec::put_varint(to, ((value << 1) ^ (value >> 63)).cast_unsigned());
}

fn put_bytes(to: &mut Vec<u8>, bytes: Option<&[u8]>) {
    let length = bytes.map_or(-1, |bytes| bytes.len().cast_signed() as i64);
    put_varint(to, length);
    to.extend_from_slice(bytes.unwrap_or_default());
}

/// A record of a topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct TopicRecord {
    /// Decides the partition. A compacted topic keeps the newest record of each key.
    pub key: Option<Bytes>,
    /// `None` deletes the key in a compacted topic.
    pub value: Option<Bytes>,
    /// Names and values.
    pub headers: Vec<(String, Bytes)>,
    /// In milliseconds since 1970.
    pub time_ms: i64,
}

impl TopicRecord {
    /// A record without headers and time.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self {
            key: Some(key.into()),
            value: Some(value.into()),
            ..Self::default()
        }
    }

    /// Approximate size of its encoding.
    pub fn bytes(&self) -> usize {
        let headers: usize = self
            .headers
            .iter()
            .map(|(name, value)| 8 + name.len() + value.len())
            .sum();
        let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        32 + length(&self.key) + length(&self.value) + headers
    }

    fn put(&self, to: &mut Vec<u8>, number: i64, first_ms: i64) {
        let mut record = vec![0];
        put_varint(&mut record, self.time_ms.saturating_sub(first_ms));
        put_varint(&mut record, number);
        put_bytes(&mut record, self.key.as_deref());
        put_bytes(&mut record, self.value.as_deref());
        put_varint(&mut record, self.headers.len().cast_signed() as i64);
        for (name, value) in &self.headers {
            put_bytes(&mut record, Some(name.as_bytes()));
            put_bytes(&mut record, Some(value));
        }
        put_bytes(to, Some(&record));
    }
}

/// Encodes a batch, uncompressed. `sent_by` has the producer, its epoch and the first sequence
/// number.
fn encode(sent_by: (i64, i16, i32), attributes: i16, records: &[TopicRecord]) -> Bytes {
    let times = || records.iter().map(|record| record.time_ms);
    let first_ms = records.first().map_or(0, |first| first.time_ms);
    let count = records.len() as u32;
    let (producer, epoch, sequence) = sent_by;

    let mut checked = vec![];
    checked.extend(attributes.to_be_bytes());
    checked.extend((count - 1).to_be_bytes());
    checked.extend(first_ms.to_be_bytes());
    checked.extend(times().max().unwrap_or_default().to_be_bytes());
    checked.extend(producer.to_be_bytes());
    checked.extend(epoch.to_be_bytes());
    checked.extend(sequence.to_be_bytes());
    checked.extend(count.to_be_bytes());

    for (number, record) in (0..).zip(records) {
        record.put(&mut checked, number, first_ms);
    }
    with_checksum(&checked)
}

/// A batch from its checksummed part.
pub fn with_checksum(checked: &[u8]) -> Bytes {
    let mut batch = vec![0; 8];
    batch.extend((checked.len() as u32 + 9).to_be_bytes());
    batch.extend([0; 4]);
    batch.push(VERSION.cast_unsigned());
    batch.extend(crc32c::crc32c(checked).to_be_bytes());
    batch.extend(checked);
    batch.into()
}

/// A batch without a producer. There must be a record.
pub fn of_records(records: &[TopicRecord]) -> Bytes {
    encode((-1, -1, -1), 0, records)
}

/// The marker that ends a transaction in a partition.
pub fn marker(producer: i64, epoch: i16, committed: bool, time_ms: i64) -> Bytes {
    let record = marker_record(committed, time_ms);
    encode((producer, epoch, -1), TRANSACTIONAL | CONTROL, &[record])
}

fn marker_record(committed: bool, time_ms: i64) -> TopicRecord {
    TopicRecord {
        time_ms,
        ..TopicRecord::new(vec![0, 0, 0, u8::from(committed)], vec![0; 6])
    }
}

/// A batch that consumers skip, in the place of so many records: a commit marker without a producer
/// at the last of their offsets.
pub fn placeholder(records: u32, time_ms: i64) -> Bytes {
    let marker = marker(-1, -1, true, time_ms);
    let last = records - 1;
    let mut checked = [
        &marker[21..23],
        &last.to_be_bytes(),
        &marker[27..HEADER_BYTES],
    ]
    .concat();
    marker_record(true, time_ms).put(&mut checked, last.into(), time_ms);
    with_checksum(&checked)
}

#[cfg(test)]
mod tests {
    use super::testing::*;
    use super::*;

    #[test]
    fn a_producer_cannot_claim_that_its_time_is_the_append_time() {
        let claimed = encode((-1, -1, -1), APPEND_TIME, &records(0, &["a"]));
        assert_eq!(check(&claimed), Err(KafkaError::InvalidTimestamp));
    }

    #[test]
    fn a_batch_is_checked_and_gets_its_offset() {
        let sent = batch((7, 1, i32::MAX), 50, &["a", "b", "c"]);
        check(&sent).unwrap();
        let header = BatchHeader::parse(&sent).unwrap();
        assert_eq!((header.records, header.latest_ms), (3, 2_050));
        assert_eq!(header.last_sequence(), 1);

        let placed = with_offsets([(40, &sent)].into_iter()).concat();
        check(&placed).unwrap();
        assert_eq!(placed[..8], 40_u64.to_be_bytes());

        let mut damaged = sent.to_vec();
        *damaged.last_mut().unwrap() ^= 1;
        assert_eq!(check(&damaged), Err(KafkaError::CorruptBatch));
        assert_eq!(check(&sent[..70]), Err(KafkaError::CorruptBatch));
        assert_eq!(
            check(&[&sent[..], &sent[..]].concat()),
            Err(KafkaError::InvalidRecord)
        );
    }

    /// Reported by a user: consumers stopped permanently at a batch that they could not decompress.
    #[test]
    fn a_batch_that_claims_to_be_compressed_looks_like_it() {
        let sent = batch((-1, -1, -1), 50, &["a"]);
        for (method, expected) in [(0, Ok(())), (1, Err(KafkaError::CorruptBatch))] {
            let mut checked = sent[UNCHECKED_BYTES..].to_vec();
            checked[1] = method;
            assert_eq!(check(&with_checksum(&checked)), expected);
        }
    }

    /// Regression: it was accepted, and consumers would have skipped the records of others.
    #[test]
    fn a_batch_with_an_offset_beyond_its_end_is_refused() {
        let mut checked = batch((-1, -1, -1), 50, &["a"])[UNCHECKED_BYTES..].to_vec();
        // Behind the record's length, attributes and time.
        checked[HEADER_BYTES - UNCHECKED_BYTES + 3] = 100;
        let checked = check(&with_checksum(&checked));
        assert_eq!(checked, Err(KafkaError::CorruptBatch));
    }

    /// Consumers cannot parse such a record, and so never get to those behind it.
    #[test]
    fn a_record_with_malformed_headers_is_refused() {
        let check_headers = |headers: &[u8]| {
            let sent = batch((-1, -1, -1), 50, &["a"]);
            let mut checked = sent[UNCHECKED_BYTES..HEADER_BYTES].to_vec();
            // Attributes, time, offset, and an empty key and value.
            let mut record = vec![0; 5];
            record.extend_from_slice(headers);
            put_bytes(&mut checked, Some(&record));
            check(&with_checksum(&checked))
        };

        assert_eq!(check_headers(&[2, 2, b'h', 1]), Ok(()));
        // No count, a negative count, a missing header, a null name, and a surplus byte.
        let malformed: [&[u8]; 5] = [&[], &[1], &[2], &[2, 1, 1], &[0, 0]];
        for headers in malformed {
            assert_eq!(check_headers(headers), Err(KafkaError::CorruptBatch));
        }
    }

    /// Regression: sarama sends -1, kafkajs and kafka-go the time of an old record. Retention
    /// deleted the new ones with it.
    #[test]
    fn the_latest_time_of_a_batch_is_taken_from_its_records() {
        let plain = batch((-1, -1, -1), 50, &["a", "b"]);
        let rules = BatchRules {
            now_ms: 100_000,
            ..BatchRules::default()
        };
        for right in [gzipped(&plain), plain] {
            for wrong_ms in [-1, 50] {
                let sent = with_latest_ms(&right, wrong_ms);
                assert_eq!(rules.prepare(&sent), Ok(right.clone()));
            }
        }
    }

    /// Regression: brod names a transaction in every request, and could not write.
    #[test]
    fn a_request_that_names_a_transaction_may_have_other_batches() {
        let rules = BatchRules {
            allows_transaction: true,
            ..BatchRules::default()
        };
        rules.prepare(&batch((-1, -1, -1), 0, &["a"])).unwrap();
        let unannounced = check(&transactional((7, 0, 0), &["a"]));
        assert_eq!(unannounced, Err(KafkaError::InvalidRequest));
    }

    #[test]
    fn keys_are_found_missing() {
        let rules = BatchRules {
            limits: BatchLimits {
                needs_keys: true,
                ..BatchLimits::default()
            },
            ..BatchRules::default()
        };
        let has_keys = |batch: &[u8]| rules.prepare(&Bytes::copy_from_slice(batch)).is_ok();
        let keyed = of_records(&[TopicRecord::new("k", "v")]);
        assert!(has_keys(&keyed));
        assert!(!has_keys(&batch((-1, -1, -1), 50, &["a"])));
        assert!(!has_keys(&keyed[..keyed.len() - 1]));
    }

    #[test]
    fn a_record_is_found_by_its_time() {
        let sent = batch((-1, -1, -1), 50, &["a", "b", "c"]);
        assert_eq!(first_since(&sent, 0, 0), Some((0, 50)));
        assert_eq!(first_since(&sent, 51, 0), Some((1, 1_050)));
        assert_eq!(first_since(&sent, 2_050, 0), Some((2, 2_050)));
        assert_eq!(first_since(&sent, 2_051, 0), None);
    }
}
