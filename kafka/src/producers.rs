//! The idempotent producers of a partition, and their sequence numbers. Pure.
//!
//! - KAFKA-3 A batch of an idempotent producer is stored once, after the producer's previous batch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::batch::BatchHeader;
use crate::error::KafkaError;

/// Batches of a producer whose duplicates are detected, as in Kafka.
const DUPLICATES_KNOWN: usize = 5;
/// Producers that a partition remembers.
pub(crate) const PRODUCERS_MAX: usize = 10_000;

/// Progress of an idempotent producer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ProducerState {
    epoch: i16,
    /// First and last sequence number, and offset, of the latest batches.
    batches: VecDeque<(i32, i32, u64)>,
    /// Position of the last batch.
    wrote: Position,
}

/// The producers that wrote to a partition most recently.
#[derive(Debug, Default)]
pub(crate) struct ProducerTable {
    states: BTreeMap<i64, ProducerState>,
    /// Least recently active first.
    by_last_write: BTreeSet<(Position, i64)>,
    /// True once a producer was forgotten.
    pub(crate) has_forgotten: bool,
}

impl ProducerTable {
    pub(crate) fn states(&self) -> &BTreeMap<i64, ProducerState> {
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
    pub(crate) fn is_fenced(&self, header: &BatchHeader) -> bool {
        let known = self.states.get(&header.producer);
        known.is_some_and(|known| header.epoch < known.epoch)
    }

    /// Checks the sequence numbers of a batch. Returns the original's offset if it is a duplicate,
    /// and otherwise notes that it gets `offset`.
    pub(crate) fn check_batch(
        &mut self,
        at: Position,
        header: &BatchHeader,
        offset: u64,
    ) -> Result<Option<u64>, KafkaError> {
        let (first, last) = (header.sequence, header.last_sequence());
        let known = self.states.get(&header.producer);
        match known {
            _ if self.is_fenced(header) => return Err(KafkaError::InvalidProducerEpoch),
            Some(known) if header.epoch == known.epoch && !known.batches.is_empty() => {
                let mut sent = known.batches.iter();
                if let Some((.., offset)) = sent.find(|sent| (sent.0, sent.1) == (first, last)) {
                    return Ok(Some(*offset));
                }
                let next = |(_, last, _): &(_, i32, _)| last.checked_add(1).unwrap_or_default();
                if known.batches.back().map(next) != Some(first) {
                    return Err(KafkaError::OutOfOrderSequence);
                }
            }
            Some(known) if header.epoch > known.epoch && first != 0 => {
                return Err(KafkaError::OutOfOrderSequence);
            }
            // A forgotten producer continues its sequence. Otherwise its first batch is still to
            // come, or its topic was created again.
            _ if first != 0 && !self.has_forgotten => return Err(KafkaError::ForgottenProducer),
            Some(_) | None => {}
        }
        let producer = self.touch(at, header.producer, header.epoch);
        if producer.batches.len() == DUPLICATES_KNOWN {
            producer.batches.pop_front();
        }
        producer.batches.push_back((first, last, offset));
        Ok(None)
    }

    /// The state of a producer that has just written. Its sequence numbers restart with each epoch.
    pub(crate) fn touch(&mut self, at: Position, id: i64, epoch: i16) -> &mut ProducerState {
        if let Some(known) = self.states.get(&id) {
            self.by_last_write.remove(&(known.wrote, id));
        } else if self.states.len() == PRODUCERS_MAX
            && let Some((_, oldest)) = self.by_last_write.pop_first()
        {
            self.states.remove(&oldest);
            self.has_forgotten = true;
        }
        self.by_last_write.insert((at, id));
        let producer = self.states.entry(id).or_default();
        producer.wrote = at;
        if epoch > producer.epoch {
            producer.epoch = epoch;
            producer.batches.clear();
        }
        producer
    }
}
