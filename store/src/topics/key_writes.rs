//! The records of a writable change feed, as writes of etcd's keys. Pure.
//!
//! ```text
//! batch ──▶ writes ──▶ staged with its transaction ──▶ keys, in the decision ──▶ the feed
//!              └─────────── without a transaction ───▶ keys, at once ─────────▶
//! ```
//! - TXN-5 Such a record is never stored in its topic. Consumers get the change that it made, once,
//!   like any other change of the key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use milonga_wire::StreamId;
use serde::{Deserialize, Serialize};

use crate::keys::check;
use crate::keys::limits::REQUEST_BYTES_MAX;
use crate::topics::error::KafkaError;
use crate::topics::partitions::compaction::digest;
use crate::topics::partitions::producers::SendOrder;
use crate::topics::records::batch::{self, BatchHeader, KeyedRecord};

/// The header that makes a write depend on the revision of its key's last change. Its value is a
/// decimal number, and 0 stands for a key that does not exist.
pub const REVISION_HEADER: &str = "milonga.if-revision";

/// Limit of [`KeyWrites::bytes`] for a transaction or a batch. Replay depends on it.
pub(crate) const WRITES_BYTES_MAX: usize = 8 << 20;

/// Bytes that count for each write and each condition, beside its key and value.
const ENTRY_BYTES: usize = 64;

/// Writes that make one revision. They are stored.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct KeyWrites {
    /// The last value of each key; `None` deletes it.
    pub(crate) values: BTreeMap<Bytes, Option<Bytes>>,
    /// The revisions that keys must have before.
    pub(crate) revisions: BTreeSet<(Bytes, i64)>,
    bytes: usize,
}

/// The reason why a batch writes no key.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum KeyWriteError {
    /// The batch cannot be unpacked.
    #[error("the batch is malformed, or exceeds 16 MiB when decompressed")]
    Malformed,
    /// The key of a record is missing, reserved, or outside of this prefix.
    #[error(
        "each record of this change feed needs a key that begins with `{0}`, and not with `milonga:`"
    )]
    OtherKey(String),
    /// A header of Milonga's is unknown, or has no valid value.
    #[error(
        "the only header that may begin with `milonga.` is `{REVISION_HEADER}`, with a decimal number"
    )]
    InvalidHeader,
    /// A condition cannot hold, since an earlier record of the batch changes its key.
    #[error(
        "a record with `{REVISION_HEADER}` follows another of the same key; send it afterwards"
    )]
    OutdatedRevision,
    /// A limit on the size is exceeded.
    #[error(
        "a key with its value may have 1.5 MiB, those of a batch or a transaction 8 MiB, and those of all open transactions 128 MiB; commit more often"
    )]
    TooLarge,
}

impl KeyWriteError {
    /// The error for the producer. Clients do not retry it.
    pub fn code(&self) -> KafkaError {
        match self {
            Self::Malformed | Self::OtherKey(_) | Self::InvalidHeader | Self::OutdatedRevision => {
                KafkaError::InvalidRecord
            }
            Self::TooLarge => KafkaError::PolicyViolation,
        }
    }
}

impl KeyWrites {
    /// Decodes a checked batch for the feed of `prefix`. A transactional one gives one item. In any
    /// other, a key that repeats begins the next item, so that each record makes a change.
    ///
    /// # Errors
    /// [`KeyWriteError`].
    pub fn decode(batch: &[u8], prefix: &str) -> Result<Vec<Self>, KeyWriteError> {
        let header = BatchHeader::parse(batch).ok_or(KeyWriteError::Malformed)?;
        let unpacked = batch::unpack(batch).ok_or(KeyWriteError::Malformed)?;
        let records = batch::keyed_records(&header, &unpacked).ok_or(KeyWriteError::Malformed)?;

        let mut all = vec![];
        let mut earlier_bytes = 0;
        let mut last = Self::default();
        let mut written = BTreeSet::new();
        for record in &records {
            let write = Self::of_record(record, prefix)?;
            let repeats = !header.is_transactional() && !written.insert(record.key);
            if repeats && !write.revisions.is_empty() {
                return Err(KeyWriteError::OutdatedRevision);
            }
            if repeats && write.keys().any(|it| last.values.contains_key(it)) {
                earlier_bytes += last.bytes;
                all.push(std::mem::take(&mut last));
            }

            last.extend(write);
            if earlier_bytes + last.bytes > WRITES_BYTES_MAX {
                return Err(KeyWriteError::TooLarge);
            }
        }

        all.push(last);
        Ok(all)
    }

    /// The keys that are put or deleted.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.values.keys()
    }

    /// The keys whose revisions are compared.
    pub fn compared_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.revisions.iter().map(|(key, _)| key)
    }

    /// An estimate of the memory.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes that they add to a keyspace, without those of deletions.
    pub fn put_bytes(&self) -> u64 {
        let values = self.values.iter();
        let puts =
            values.filter_map(|(key, it)| Some(ENTRY_BYTES + key.len() + it.as_ref()?.len()));
        puts.sum::<usize>() as u64
    }

    /// Adds later writes, which replace those of the same keys.
    pub(crate) fn extend(&mut self, later: Self) {
        for (key, value) in later.values {
            let key_bytes = ENTRY_BYTES + key.len();
            let size = |value: &Option<Bytes>| key_bytes + value.as_ref().map_or(0, Bytes::len);
            self.bytes += size(&value);
            self.bytes -= self.values.insert(key, value).as_ref().map_or(0, size);
        }

        for condition in later.revisions {
            let size = ENTRY_BYTES + condition.0.len();
            if self.revisions.insert(condition) {
                self.bytes += size;
            }
        }
    }

    fn of_record(record: &KeyedRecord<'_>, prefix: &str) -> Result<Self, KeyWriteError> {
        let key = record.key.unwrap_or_default();
        if key.is_empty() || !key.starts_with(prefix.as_bytes()) || check::is_step(key) {
            return Err(KeyWriteError::OtherKey(prefix.to_owned()));
        }
        if key.len() + record.value.map_or(0, <[u8]>::len) > REQUEST_BYTES_MAX {
            return Err(KeyWriteError::TooLarge);
        }

        let key = Bytes::copy_from_slice(key);
        let mut write = Self::default();
        // A misspelt condition must not be ignored.
        for (name, value) in record
            .headers()
            .filter(|(name, _)| name.starts_with(b"milonga."))
        {
            let text = value
                .filter(|_| name == REVISION_HEADER.as_bytes())
                .and_then(|it| str::from_utf8(it).ok());
            let revision = text
                .and_then(|it| it.parse().ok())
                .ok_or(KeyWriteError::InvalidHeader)?;
            write.revisions.insert((key.clone(), revision));
        }

        write
            .values
            .insert(key, record.value.map(Bytes::copy_from_slice));
        Ok(write)
    }
}

/// The place of a batch among those that an idempotent producer sends to one partition of a feed.
/// It is stored.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BatchSequence {
    /// A digest of the producer id and the partition, so that one table serves all partitions.
    sender: i64,
    epoch: i16,
    first: i32,
    records: u32,
    pub(crate) order: SendOrder,
}

impl BatchSequence {
    /// The sequence of a batch for the partition in `stream`; `None` without idempotence.
    pub fn of(header: &BatchHeader, stream: StreamId, order: SendOrder) -> Option<Self> {
        let sender = digest(format!("{stream}/{}", header.producer).as_bytes());
        (header.producer >= 0).then_some(Self {
            sender: i64::from_le_bytes(*sender.first_chunk()?),
            epoch: header.epoch,
            first: header.sequence,
            records: header.records,
            order,
        })
    }

    pub(crate) fn header(&self) -> BatchHeader {
        BatchHeader::of_sequence(self.sender, self.epoch, self.first, self.records)
    }
}
