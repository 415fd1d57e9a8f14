//! The idempotent producers of a partition, and their sequence numbers. Pure.
//!
//! - KAFKA-3 A batch of an idempotent producer is stored once, after the producer's previous batch.
//! - KAFKA-10 A gap in the sequence numbers counts only once the producer retries the batch behind
//!   it first. Until then that batch is not stored, and gets an error that clients retry.
//!
//! Producers send several batches without waiting. Unlike a broker's disk, the log may refuse one
//! and take the next, which may also come through another front end. A producer that is told of
//! such a gap begins a new epoch, and sends its unacknowledged batches as new ones, even those that
//! were stored. Retries, however, begin with the oldest unacknowledged batch: a gap before that one
//! will never be closed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::topics::error::KafkaError;
use crate::topics::records::batch::BatchHeader;

/// Batches of a producer whose duplicates are detected, as in Kafka.
const DUPLICATES_KNOWN: usize = 5;
/// Producers that a partition remembers.
pub(crate) const PRODUCERS_MAX: usize = 10_000;

/// Place of a batch among the unacknowledged batches of its producer.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum SendOrder {
    /// The producer has gone back to this batch, so it will send no earlier one.
    Oldest,
    /// Earlier batches may be on their way, or may have failed.
    Unknown,
}

/// Progress of an idempotent producer.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ProducerState {
    epoch: i16,
    /// First and last sequence number, and offset, of the latest batches.
    batches: VecDeque<(i32, i32, u64)>,
    /// Position of the last batch.
    wrote: Position,
    /// Position at which the last transaction began that has ended here.
    pub ended: Option<Position>,
    /// Latest time in its last batch, in milliseconds since 1970.
    latest_ms: Option<i64>,
    /// True if it was known here before its epoch began, so no batch of that epoch was forgotten.
    /// `ended` does not tell: a marker may follow batches of a deleted topic in the same epoch.
    has_whole_epoch: bool,
}

impl ProducerState {
    /// Describes the producer `id`, whose open transaction may have its first record at an offset.
    pub fn describe(&self, id: i64, first_open: Option<u64>) -> ProducerSummary {
        ProducerSummary {
            id,
            epoch: self.epoch,
            last_sequence: self.batches.back().map(|(_, last, _)| *last),
            latest_ms: self.latest_ms,
            has_marker: self.ended.is_some(),
            first_open,
        }
    }
}

/// A producer as a partition remembers it.
#[derive(Clone, Copy, Debug)]
pub struct ProducerSummary {
    /// The id of the producer.
    pub id: i64,
    /// The producer's latest epoch in this partition.
    pub epoch: i16,
    /// The sequence number of its last record.
    pub last_sequence: Option<i32>,
    /// The time of its last record.
    pub latest_ms: Option<i64>,
    /// True if one of its transactions has ended here.
    pub has_marker: bool,
    /// The offset of the first record of its open transaction.
    pub first_open: Option<u64>,
}

/// The producers that wrote to a partition most recently, at most `CAPACITY`.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct ProducerTable<const CAPACITY: usize = PRODUCERS_MAX> {
    states: BTreeMap<i64, ProducerState>,
    /// Least recently active first.
    by_last_write: BTreeSet<(Position, i64)>,
}

impl<const CAPACITY: usize> ProducerTable<CAPACITY> {
    /// The producers, by id.
    pub fn states(&self) -> &BTreeMap<i64, ProducerState> {
        &self.states
    }

    #[cfg(test)]
    pub(crate) fn sizes(&self) -> (usize, usize) {
        (self.states.len(), self.by_last_write.len())
    }

    pub(crate) fn restore_states(&mut self, states: BTreeMap<i64, ProducerState>) {
        self.by_last_write = states.iter().map(|(id, it)| (it.wrote, *id)).collect();
        self.states = states;
    }

    /// True if the producer of a batch is known with a later epoch.
    pub fn is_fenced(&self, header: &BatchHeader) -> bool {
        let known = self.states.get(&header.producer);
        known.is_some_and(|known| header.epoch < known.epoch)
    }

    /// The latest epoch of a producer, unless it was forgotten.
    pub(crate) fn epoch_of(&self, producer: i64) -> Option<i16> {
        self.states.get(&producer).map(|known| known.epoch)
    }

    /// The offset of a batch, if it is one of the latest that its producer has stored.
    pub fn offset_of(&self, header: &BatchHeader) -> Option<u64> {
        let known = self
            .states
            .get(&header.producer)
            .filter(|known| known.epoch == header.epoch)?;
        let first = header.sequence;
        let last = header.last_sequence();
        let (.., offset) = known
            .batches
            .iter()
            .find(|sent| (sent.0, sent.1) == (first, last))?;
        Some(*offset)
    }

    /// The sequence number that a batch must begin with; `None` if any may be right.
    fn expected_sequence(&self, header: &BatchHeader) -> Option<i32> {
        let known = self.states.get(&header.producer)?;
        if header.epoch > known.epoch {
            return Some(0);
        }
        let Some((_, last, _)) = known.batches.back() else {
            return known.has_whole_epoch.then_some(0);
        };
        Some(last.checked_add(1).unwrap_or_default())
    }

    /// Checks the sequence numbers of a batch. Returns the original's offset if it is a duplicate,
    /// and otherwise notes that it gets `offset`.
    ///
    /// # Errors
    /// [`KafkaError::InvalidProducerEpoch`] for a fenced producer. After a gap,
    /// [`KafkaError::NotWritten`] or [`KafkaError::OutOfOrderSequence`] (KAFKA-10).
    pub fn check_batch(
        &mut self,
        at: Position,
        header: &BatchHeader,
        order: SendOrder,
        offset: u64,
    ) -> Result<Option<u64>, KafkaError> {
        if let Some(original) = self.check_sequence(header, order)? {
            return Ok(Some(original));
        }

        let producer = self.touch(at, header.producer, header.epoch);
        if producer.batches.len() == DUPLICATES_KNOWN {
            producer.batches.pop_front();
        }
        producer
            .batches
            .push_back((header.sequence, header.last_sequence(), offset));
        producer.latest_ms = Some(header.latest_ms);
        Ok(None)
    }

    /// Like [`ProducerTable::check_batch`], but notes nothing.
    pub(crate) fn check_sequence(
        &self,
        header: &BatchHeader,
        order: SendOrder,
    ) -> Result<Option<u64>, KafkaError> {
        if self.is_fenced(header) {
            return Err(KafkaError::InvalidProducerEpoch);
        }
        if let Some(original) = self.offset_of(header) {
            return Ok(Some(original));
        }

        let first = header.sequence;
        let expected = self.expected_sequence(header);
        if first != expected.unwrap_or(0) {
            match (order, expected) {
                (SendOrder::Unknown, _) => return Err(KafkaError::NotWritten),
                (SendOrder::Oldest, Some(_)) => return Err(KafkaError::OutOfOrderSequence),
                // The producer was forgotten, or its topic was created again.
                (SendOrder::Oldest, None) => {}
            }
        }

        Ok(None)
    }

    /// The state of a producer that has just written. Its sequence numbers restart with each epoch.
    pub fn touch(&mut self, at: Position, id: i64, epoch: i16) -> &mut ProducerState {
        let known = self.states.get(&id);
        let was_known = known.is_some();
        if let Some(known) = known {
            self.by_last_write.remove(&(known.wrote, id));
        } else if self.states.len() == CAPACITY
            && let Some((_, oldest)) = self.by_last_write.pop_first()
        {
            self.states.remove(&oldest);
        }

        self.by_last_write.insert((at, id));
        let producer = self.states.entry(id).or_default();
        producer.wrote = at;
        if epoch > producer.epoch {
            producer.epoch = epoch;
            producer.has_whole_epoch = was_known;
            producer.batches.clear();
        }
        producer
    }
}
