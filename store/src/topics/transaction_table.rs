//! Transactions of producers: a replicated object with one entry for each transactional id. Pure.
//!
//! ```text
//! extend ──▶ begin, in the partitions ──▶ batches ──▶ decision ──▶ markers ──▶ finish
//!                                                (with the offsets)
//! ```
//! - KAFKA-5 One record decides a transaction: all its batches and offsets count, or none ever
//!   does. The entry keeps the decision, and begins no other transaction, until all partitions have
//!   their markers.
//! - KAFKA-6 A producer aborts the transaction of the previous one with the same transactional id,
//!   and fences it.
//! - KAFKA-9 A restored backup or a promoted mirror fences the producers and group members of the
//!   original cluster: it may lack some of their batches, their aborts, or the records below their
//!   offsets.
//! - KAFKA-40 An end that raises the epoch does so in the record of its decision, and its markers
//!   fence the old epoch. No request with that epoch changes a later transaction.
//!
//! Source: KIP-98; KIP-890 for an epoch per transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use milonga_objects::{ImageError, ImageReader, ImageWriter, Object, ObjectPart, PartVersion};
use milonga_wire::{Position, SpaceClass};
use serde::{Deserialize, Serialize};

use crate::topics::catalog::{
    CatalogUpdate, CommittedOffset, ENTRY_BYTES, PartitionName, PendingOffset, offset_bytes,
};
use crate::topics::error::KafkaError;
use crate::topics::key_writes::{BatchSequence, KeyWriteError, KeyWrites, WRITES_BYTES_MAX};
use crate::topics::partitions::partition::PartitionUpdate;
use crate::topics::partitions::producers::ProducerTable;

/// Limit of the staged writes of all transactions together. Replay depends on it.
const STAGED_BYTES_MAX: usize = 128 << 20;

/// Pairs of a producer and a partition of a feed that are remembered. Replay depends on it.
const FEED_SENDERS_MAX: usize = 100_000;

/// A producer, as the partitions know it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ProducerName {
    /// The producer id in batches.
    pub id: i64,
    /// A higher epoch fences earlier producers.
    pub epoch: i16,
}

impl ProducerName {
    /// The producer `id` in its first epoch.
    pub fn first(id: i64) -> Self {
        Self { id, epoch: 0 }
    }

    /// The producer that replaces this one. `fresh` is for the rare case that the epochs are used
    /// up.
    pub fn next(self, fresh: i64) -> Self {
        match self.epoch.checked_add(1) {
            Some(epoch) if epoch < i16::MAX => Self { epoch, ..self },
            Some(_) | None => Self::first(fresh),
        }
    }
}

/// Offsets to commit for groups.
pub type GroupOffsets = BTreeMap<String, BTreeMap<PartitionName, PendingOffset>>;

/// The effect of a request to end a transaction and its epoch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum EpochEnd {
    /// The request decides the transaction.
    Due,
    /// The transaction has ended in that way. The entry has the producer's next name.
    Repeated,
    /// The request is a commit that comes after an abort, as after a timeout.
    TooLate,
}

/// A transaction that is decided, and whose markers may be missing.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct PendingMarkers {
    /// Position at which the transaction began.
    pub transaction: Position,
    /// Its producer. A higher epoch fences it.
    pub producer: ProducerName,
    /// True for a commit, false for an abort.
    pub committed: bool,
    /// The partitions that need a marker.
    pub partitions: BTreeSet<PartitionName>,
}

/// The last transaction with a transactional id.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ProducerTransaction {
    /// The producer that holds the transactional id.
    pub producer: ProducerName,
    timeout_ms: u32,
    /// The producer's previous name, until it uses the new one. It has asked for that, or its
    /// transaction has ended or timed out.
    pub before: Option<ProducerName>,
    /// Position at which it began, until it ends.
    pub began: Option<Position>,
    /// Time at which it began, in milliseconds since 1970. It stays after the end.
    pub began_ms: Option<i64>,
    /// The partitions of the open transaction.
    pub partitions: BTreeSet<PartitionName>,
    /// The offsets that count if the open transaction commits.
    pub offsets: GroupOffsets,
    /// True if the previous transaction was committed.
    pub committed: Option<bool>,
    /// The decided transaction whose markers may still be missing.
    pub ending: Option<PendingMarkers>,
    changed: Position,
}

impl ProducerTransaction {
    /// True if its last change lies below a position.
    pub fn is_older_than(&self, position: Position) -> bool {
        self.changed < position
    }

    /// The producer that replaces this entry's. An entry from before the position `adopted` gets
    /// the id `fresh`: the original cluster may have issued its next epoch, too (KAFKA-9).
    pub fn next_producer(&self, adopted: Position, fresh: i64) -> ProducerName {
        if self.is_older_than(adopted) {
            ProducerName::first(fresh)
        } else {
            self.producer.next(fresh)
        }
    }

    /// Checks a request to end the transaction and the epoch of `producer` (KAFKA-40). An abort
    /// needs no open transaction: the request that would begin one may still be on its way.
    ///
    /// # Errors
    /// [`KafkaError::InvalidProducerEpoch`] or [`KafkaError::UnknownProducer`] for another
    /// producer; [`KafkaError::InvalidTransactionState`] for the abort of a committed transaction,
    /// or if there is none to commit.
    pub fn check_epoch_end(
        &self,
        producer: ProducerName,
        committed: bool,
    ) -> Result<EpochEnd, KafkaError> {
        let (end, is_valid) = match self.committed {
            Some(false) if committed && self.before == Some(producer) => (EpochEnd::TooLate, true),
            Some(outcome) if self.before == Some(producer) => {
                (EpochEnd::Repeated, outcome == committed)
            }
            Some(_) | None => {
                self.check_producer(producer)?;
                (EpochEnd::Due, self.began.is_some() || !committed)
            }
        };
        is_valid
            .then_some(end)
            .ok_or(KafkaError::InvalidTransactionState)
    }

    /// The update that aborts this transaction of `id` after its timeout. The producer may go on
    /// with the next epoch, unless it is the original cluster's (KAFKA-9).
    pub fn expire(&self, id: String, adopted: Position, fresh: i64) -> TransactionUpdate {
        let producer = self.next_producer(adopted, fresh);
        if self.is_older_than(adopted) {
            TransactionUpdate::Begin {
                id,
                producer,
                timeout_ms: self.timeout_ms,
                before: None,
            }
        } else {
            TransactionUpdate::End {
                id,
                committed: false,
                next: Some(producer),
            }
        }
    }

    fn check_producer(&self, producer: ProducerName) -> Result<(), KafkaError> {
        if self.producer == producer {
            Ok(())
        } else if self.producer.id == producer.id || self.before == Some(producer) {
            Err(KafkaError::InvalidProducerEpoch)
        } else {
            Err(KafkaError::UnknownProducer)
        }
    }

    /// True if nothing has happened since a position.
    pub fn is_idle(&self, since: Position) -> bool {
        self.unfinished().is_none() && self.is_older_than(since)
    }

    /// The position at which the transaction began that is open, or may lack markers.
    pub fn unfinished(&self) -> Option<Position> {
        self.began.or(self.ending.as_ref().map(|it| it.transaction))
    }

    /// The markers that are missing once `update` is applied to this entry.
    pub fn markers_after(&self, update: &TransactionUpdate) -> Option<PendingMarkers> {
        let Some(transaction) = self.began else {
            return self.ending.clone();
        };
        let (fences, committed) = match update {
            TransactionUpdate::End {
                committed, next, ..
            } => (next.is_some(), *committed),
            TransactionUpdate::Begin { .. } => (true, false),
            TransactionUpdate::Extend { .. }
            | TransactionUpdate::Forget { .. }
            | TransactionUpdate::ExpireIds { .. }
            | TransactionUpdate::Stage { .. }
            | TransactionUpdate::Count(_)
            | TransactionUpdate::Refuse { .. }
            | TransactionUpdate::Finish { .. } => return None,
        };

        Some(PendingMarkers {
            transaction,
            producer: ProducerName {
                // Also if the next producer has another id. No producer gets the last epoch.
                epoch: self.producer.epoch.saturating_add(fences.into()),
                ..self.producer
            },
            committed,
            partitions: self.partitions.clone(),
        })
    }

    /// The time after which an open transaction is aborted.
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.into())
    }
}

/// Update of the transactions, as encoded in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum TransactionUpdate {
    /// Replaces the previous producer, and aborts its transaction.
    Begin {
        /// The transactional id.
        id: String,
        /// The new producer.
        producer: ProducerName,
        /// The time after which its transactions are aborted.
        timeout_ms: u32,
        /// The same producer, if it asks for its next epoch.
        before: Option<ProducerName>,
    },
    /// Adds partitions and offsets to the transaction of a producer.
    Extend {
        /// The transactional id.
        id: String,
        /// The producer, which must still hold the transactional id.
        producer: ProducerName,
        /// The partitions to add.
        partitions: Vec<PartitionName>,
        /// The name of a group, and the offsets to add for it.
        group: Option<(String, Vec<(PartitionName, CommittedOffset)>)>,
        /// [`newest_topic`](crate::topics::catalog::Catalog::newest_topic) for the offsets.
        newest_topic: Option<Position>,
        /// The front end's clock, in milliseconds since 1970.
        time_ms: i64,
    },
    /// Decides the transaction.
    End {
        /// The transactional id.
        id: String,
        /// True for a commit, false for an abort.
        committed: bool,
        /// The name under which the producer goes on, if it changes.
        next: Option<ProducerName>,
    },
    /// Forgets an id that was not used since a position.
    Forget {
        /// The transactional id.
        id: String,
        /// The position from which on a use keeps an id.
        unchanged_since: Position,
    },
    /// All partitions have the markers of the transaction that began at a position.
    Finish {
        /// The transactional id.
        id: String,
        /// Position at which the transaction began.
        transaction: Position,
    },
    /// Forgets all ids that were not used since a position.
    ExpireIds {
        /// The position from which on a use keeps an id.
        unchanged_since: Position,
    },
    /// Adds writes of keys to an open transaction, unless their batch is a retry.
    Stage {
        /// The transactional id.
        id: String,
        /// The batch.
        batch: StagedBatch,
    },
    /// Notes a batch without a transaction, whose keys the same record writes.
    Count(BatchSequence),
    /// Notes that the same record aborts a transaction which its producer wanted to commit.
    Refuse {
        /// The transactional id.
        id: String,
    },
}

/// A transactional batch for a writable change feed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StagedBatch {
    /// The producer, which must still hold the transactional id.
    pub producer: ProducerName,
    /// The partition, which must belong to the transaction.
    pub partition: PartitionName,
    /// The sequence numbers of the records.
    pub sequence: BatchSequence,
    /// The content of the records.
    pub writes: KeyWrites,
}

impl TransactionUpdate {
    /// The update of the catalogue that must be in the same record (KAFKA-70).
    pub fn announcement(&self) -> Option<CatalogUpdate> {
        let Self::Extend {
            group: Some((group, offsets)),
            ..
        } = self
        else {
            return None;
        };
        (!offsets.is_empty()).then(|| CatalogUpdate::AnnounceOffsets {
            group: group.clone(),
            partitions: offsets.iter().map(|(name, _)| name.clone()).collect(),
        })
    }

    /// The transactional id that it names. Empty if there is none: no entry has that id.
    pub fn id(&self) -> &str {
        match self {
            Self::Begin { id, .. }
            | Self::Extend { id, .. }
            | Self::End { id, .. }
            | Self::Finish { id, .. }
            | Self::Stage { id, .. }
            | Self::Refuse { id }
            | Self::Forget { id, .. } => id,
            Self::ExpireIds { .. } | Self::Count(_) => "",
        }
    }
}

/// The first item of a snapshot.
#[derive(Serialize, Deserialize)]
enum TransactionsSnapshot {
    /// Followed by each transactional id with its entry.
    V1,
    /// Written only once a writable change feed was used. Followed by one item with the producers
    /// of such feeds and the refused ids, by so many ids with their staged writes, then as `V1`.
    V2 { staged: usize },
}

/// All transactions, by transactional id.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct TransactionTable {
    entries: BTreeMap<String, ProducerTransaction>,
    /// The transactional id of each entry, by its producer id.
    ids: BTreeMap<i64, String>,
    /// The keys that open transactions write if they commit.
    staged: BTreeMap<String, KeyWrites>,
    /// The ids whose last transaction was aborted at its commit.
    refused: BTreeSet<String>,
    /// The sequence numbers in all partitions of writable change feeds.
    feed_producers: ProducerTable<FEED_SENDERS_MAX>,
}

impl PendingMarkers {
    /// The update for each partition.
    pub fn marker(&self) -> PartitionUpdate {
        PartitionUpdate::End {
            producer: self.producer.id,
            epoch: self.producer.epoch,
            transaction: self.transaction,
            committed: self.committed,
        }
    }

    /// The update for the entry `id`, once all markers are written.
    pub fn finish(&self, id: &str) -> TransactionUpdate {
        TransactionUpdate::Finish {
            id: id.to_owned(),
            transaction: self.transaction,
        }
    }
}

impl TransactionTable {
    /// The transactional id to which a producer id belongs.
    pub fn id_of(&self, producer: i64) -> Option<&String> {
        self.ids.get(&producer)
    }

    /// Replaces or removes an entry.
    fn replace(&mut self, id: String, entry: Option<ProducerTransaction>) {
        self.staged.remove(&id);
        self.refused.remove(&id);
        if let Some(before) = self.entries.remove(&id) {
            self.ids.remove(&before.producer.id);
        }
        if let Some(entry) = entry {
            self.ids.insert(entry.producer.id, id.clone());
            self.entries.insert(id, entry);
        }
    }

    /// The bytes of the chosen transactional ids, with all that their open transactions hold.
    pub(crate) fn count_bytes(&self, has_id: impl Fn(&str) -> bool) -> u64 {
        let bytes_of = |(id, entry): (&String, &ProducerTransaction)| {
            let partitions = entry.partitions.iter();
            let partitions = partitions.map(|(topic, _)| offset_bytes(topic, ""));
            let offsets = entry.offsets.values().flatten();
            let offsets = offsets.map(|((topic, _), it)| offset_bytes(topic, &it.offset.metadata));
            let groups = entry.offsets.keys().map(|name| name.len() as u64);
            let staged = self.staged.get(id).map_or(0, KeyWrites::bytes);
            let parts: u64 = partitions.chain(offsets).chain(groups).sum();
            ENTRY_BYTES + (id.len() + staged) as u64 + parts
        };
        let chosen = self.entries.iter().filter(|(id, _)| has_id(id));
        chosen.map(bytes_of).sum()
    }

    /// The entry of a transactional id.
    pub fn get(&self, id: &str) -> Option<&ProducerTransaction> {
        self.entries.get(id)
    }

    /// The keys that the open transaction of `id` writes if it commits.
    pub fn staged(&self, id: &str) -> Option<&KeyWrites> {
        self.staged.get(id)
    }

    /// True if the last transaction of `id` was aborted, since its keys could not be written.
    pub fn is_refused(&self, id: &str) -> bool {
        self.refused.contains(id)
    }

    /// True if a batch for a writable change feed is its producer's next, and false for a retry.
    /// The sequence is also the condition of a transaction that this stays true.
    ///
    /// # Errors
    /// Those of [`ProducerTable::check_batch`].
    pub fn is_next(&self, sequence: &BatchSequence) -> Result<bool, KafkaError> {
        let original = self
            .feed_producers
            .check_sequence(&sequence.header(), sequence.order)?;
        Ok(original.is_none())
    }

    /// The position at which a batch for a writable change feed was taken, if this is a retry.
    pub fn original_of(&self, sequence: &BatchSequence) -> Option<Position> {
        self.feed_producers
            .offset_of(&sequence.header())
            .map(Position)
    }

    /// Such batches get no offsets, so the table has their positions in that place.
    fn count(&mut self, at: Position, sequence: &BatchSequence) -> Result<(), KafkaError> {
        self.feed_producers
            .check_batch(at, &sequence.header(), sequence.order, at.0)
            .map(drop)
    }

    fn stage(&mut self, at: Position, id: String, batch: StagedBatch) -> Result<(), KafkaError> {
        if !self
            .of(&id, batch.producer)?
            .partitions
            .contains(&batch.partition)
        {
            return Err(KafkaError::InvalidTransactionState);
        }
        if !self.is_next(&batch.sequence)? {
            return Ok(());
        }

        let own = self.staged(&id).map_or(0, KeyWrites::bytes);
        let all: usize = self.staged.values().map(KeyWrites::bytes).sum();
        let room = WRITES_BYTES_MAX
            .saturating_sub(own)
            .min(STAGED_BYTES_MAX.saturating_sub(all));
        if batch.writes.bytes() > room {
            return Err(KeyWriteError::TooLarge.code());
        }

        self.count(at, &batch.sequence)?;
        // A decision that was made without these writes now meets a conflict.
        self.entries.entry(id.clone()).or_default().changed = at;
        self.staged.entry(id).or_default().extend(batch.writes);
        Ok(())
    }

    fn expire_ids(&mut self, unchanged_since: Position) {
        for id in self.unused_ids(unchanged_since) {
            self.replace(id, None);
        }
    }

    /// All transactional ids in order, each with its entry.
    pub fn all(&self) -> impl Iterator<Item = (&String, &ProducerTransaction)> {
        self.entries.iter()
    }

    /// The ids without an unfinished transaction that were not used at or after `since`.
    pub fn unused_ids(&self, since: Position) -> Vec<String> {
        let unused = self.all().filter(|(_, entry)| entry.is_idle(since));
        unused.map(|(id, _)| id.clone()).collect()
    }

    /// The entry of a producer that was not replaced.
    ///
    /// # Errors
    /// [`KafkaError::UnknownProducer`] or [`KafkaError::InvalidProducerEpoch`].
    pub fn of(&self, id: &str, producer: ProducerName) -> Result<&ProducerTransaction, KafkaError> {
        let found = self.entries.get(id).ok_or(KafkaError::UnknownProducer)?;
        found.check_producer(producer).map(|()| found)
    }
}

impl Object for TransactionTable {
    const KIND: &'static str = "kafka-transactions";
    type Update = TransactionUpdate;
    type Outcome = Result<(), KafkaError>;

    fn apply(&mut self, at: Position, update: TransactionUpdate) -> Result<(), KafkaError> {
        let ending = self
            .get(update.id())
            .and_then(|it| it.markers_after(&update));

        match update {
            TransactionUpdate::Begin {
                id,
                producer,
                timeout_ms,
                before,
            } => {
                let begun = ProducerTransaction {
                    producer,
                    timeout_ms,
                    before,
                    ending,
                    changed: at,
                    ..ProducerTransaction::default()
                };
                self.replace(id, Some(begun));
            }
            TransactionUpdate::Extend {
                id,
                producer,
                partitions,
                group,
                newest_topic,
                time_ms,
            } => {
                self.of(&id, producer)?;
                if ending.is_some() {
                    return Err(KafkaError::NotWritten);
                }

                let extended = self.entries.entry(id).or_default();
                extended.changed = at;
                extended.before = None;
                if extended.began.is_none() {
                    extended.began = Some(at);
                    extended.began_ms = Some(time_ms);
                }

                extended.partitions.extend(partitions);
                if let Some((group, offsets)) = group {
                    let as_of = newest_topic.unwrap_or(at);
                    let pending = offsets.into_iter().map(|(name, offset)| {
                        (
                            name,
                            PendingOffset {
                                as_of,
                                added: at,
                                offset,
                            },
                        )
                    });
                    extended.offsets.entry(group).or_default().extend(pending);
                }
            }
            TransactionUpdate::End {
                id,
                committed,
                next,
            } => {
                if let Some(ended) = self.entries.get(&id) {
                    let ended = ProducerTransaction {
                        producer: next.unwrap_or(ended.producer),
                        before: next.and(Some(ended.producer)),
                        began_ms: ended.began.and(ended.began_ms),
                        timeout_ms: ended.timeout_ms,
                        committed: Some(committed),
                        ending,
                        changed: at,
                        ..ProducerTransaction::default()
                    };
                    self.replace(id, Some(ended));
                }
            }
            // It is no change of the entry: a copy of the log finishes the original's transactions,
            // but still fences their producers (KAFKA-9).
            TransactionUpdate::Finish { id, transaction } => {
                if let Some(entry) = self.entries.get_mut(&id) {
                    entry.ending.take_if(|it| it.transaction == transaction);
                }
            }
            TransactionUpdate::Forget {
                id,
                unchanged_since,
            } => {
                let found = self.entries.get(&id);
                if found.is_some_and(|found| found.is_idle(unchanged_since)) {
                    self.replace(id, None);
                }
            }
            TransactionUpdate::ExpireIds { unchanged_since } => self.expire_ids(unchanged_since),
            TransactionUpdate::Stage { id, batch } => self.stage(at, id, batch)?,
            TransactionUpdate::Count(sequence) => self.count(at, &sequence)?,
            TransactionUpdate::Refuse { id } => drop(self.refused.insert(id)),
        }
        Ok(())
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        if self.feed_producers.states().is_empty() {
            to.write(&TransactionsSnapshot::V1);
        } else {
            to.write(&TransactionsSnapshot::V2 {
                staged: self.staged.len(),
            });
            to.write(&(self.feed_producers.states(), &self.refused));
            self.staged.iter().for_each(|writes| to.write(&writes));
        }
        self.entries.iter().for_each(|entry| to.write(&entry));
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let mut table = Self::default();
        if let TransactionsSnapshot::V2 { staged } = from.read_required()? {
            let (producers, refused) = from.read_required()?;
            table.feed_producers.restore_states(producers);
            table.refused = refused;
            table.staged = (0..staged)
                .map(|_| from.read_required())
                .collect::<Result<_, _>>()?;
        }

        while let Some((id, entry)) = from.read::<(String, ProducerTransaction)>()? {
            table.ids.insert(entry.producer.id, id.clone());
            table.entries.insert(id, entry);
        }
        Ok(table)
    }

    fn space(update: &TransactionUpdate) -> SpaceClass {
        match update {
            TransactionUpdate::ExpireIds { .. } => SpaceClass::Reserve,
            TransactionUpdate::Stage { .. } => SpaceClass::Bulk,
            _ => SpaceClass::Essential,
        }
    }

    fn part(update: &TransactionUpdate) -> ObjectPart {
        match update {
            TransactionUpdate::ExpireIds { .. } => ObjectPart::Whole,
            _ => part_of(update.id()),
        }
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        match part {
            ObjectPart::Key(id) => {
                let entry = std::str::from_utf8(id)
                    .ok()
                    .and_then(|id| self.entries.get(id));
                Some(PartVersion::one(entry.map(|entry| entry.changed)))
            }
            ObjectPart::Keys(_) => Some(PartVersion::all(
                self.entries.values().map(|entry| entry.changed),
            )),
            ObjectPart::Condition(_) => part.condition_version(|it| self.is_next(&it) == Ok(true)),
            ObjectPart::Whole | ObjectPart::Lease(_) => None,
        }
    }
}

/// The part of the transactions that belongs to one transactional id.
pub fn part_of(id: &str) -> ObjectPart {
    ObjectPart::Key(Bytes::copy_from_slice(id.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: ProducerName = ProducerName { id: 7, epoch: 0 };

    fn begin(producer: ProducerName) -> TransactionUpdate {
        TransactionUpdate::Begin {
            id: "t".to_owned(),
            producer,
            timeout_ms: 1_000,
            before: None,
        }
    }

    fn extend(producer: ProducerName, partition: i32) -> TransactionUpdate {
        TransactionUpdate::Extend {
            id: "t".to_owned(),
            producer,
            partitions: vec![("a".to_owned(), partition)],
            group: None,
            newest_topic: None,
            time_ms: 0,
        }
    }

    /// KAFKA-6.
    #[test]
    fn a_replaced_producer_cannot_go_on() {
        let mut all = TransactionTable::default();
        let mut apply = |at, update| all.apply(Position(at), update);
        assert_eq!(apply(1, extend(FIRST, 0)), Err(KafkaError::UnknownProducer));
        apply(2, begin(FIRST)).unwrap();
        apply(3, extend(FIRST, 0)).unwrap();
        apply(4, begin(FIRST.next(0))).unwrap();
        assert_eq!(
            apply(5, extend(FIRST, 1)),
            Err(KafkaError::InvalidProducerEpoch)
        );
        // KAFKA-5: the markers come first, and a late finish of another transaction does not count.
        for transaction in [1, 3].map(Position) {
            assert_eq!(
                apply(5, extend(FIRST.next(0), 1)),
                Err(KafkaError::NotWritten)
            );
            let id = "t".to_owned();
            apply(5, TransactionUpdate::Finish { id, transaction }).unwrap();
        }
        apply(6, extend(FIRST.next(0), 1)).unwrap();
        let entry = all.get("t").unwrap();
        assert_eq!(
            (entry.partitions.len(), entry.began),
            (1, Some(Position(6)))
        );
        assert_eq!(
            ProducerName {
                id: 7,
                epoch: i16::MAX - 1
            }
            .next(9)
            .id,
            9
        );
    }

    /// KAFKA-40.
    #[test]
    fn the_end_of_the_last_epoch_fences_the_old_id_and_can_be_repeated() {
        let last = ProducerName {
            id: 7,
            epoch: i16::MAX - 1,
        };
        let mut all = TransactionTable::default();
        all.apply(Position(2), begin(last)).unwrap();
        all.apply(Position(3), extend(last, 0)).unwrap();
        let end = TransactionUpdate::End {
            id: "t".to_owned(),
            committed: true,
            next: Some(last.next(9)),
        };

        all.apply(Position(4), end).unwrap();

        let entry = all.get("t").unwrap();
        let marked = entry.ending.as_ref().unwrap().producer;
        assert_eq!((marked.id, marked.epoch), (7, i16::MAX));
        assert_eq!(entry.producer, ProducerName::first(9));
        assert_eq!(entry.check_epoch_end(last, true), Ok(EpochEnd::Repeated));
        assert_eq!(all.of("t", last), Err(KafkaError::InvalidProducerEpoch));
    }

    /// O2, and the version that ends of transactions depend on.
    #[test]
    fn entries_have_versions_and_survive_a_snapshot() {
        let mut all = TransactionTable::default();
        all.apply(Position(2), begin(FIRST)).unwrap();
        let seen = |all: &TransactionTable| all.seen(&part_of("t"));
        let before = seen(&all);
        all.apply(Position(3), extend(FIRST, 0)).unwrap();
        assert_ne!(seen(&all), before);
        let mut image = ImageWriter::default();
        all.snapshot(&mut image);
        let restored = TransactionTable::restore(&mut ImageReader::new(image.finish().0)).unwrap();
        assert_eq!(restored, all);
        let end = TransactionUpdate::End {
            id: "t".to_owned(),
            committed: true,
            next: None,
        };
        all.apply(Position(4), end).unwrap();
        let entry = all.get("t").unwrap();
        assert_eq!((entry.committed, entry.began), (Some(true), None));
    }
}
