//! A partition in use at a front end, and the batches that wait to be written to it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_objects::View;
use milonga_wire::limits::SLICE_BYTES_MAX;
use milonga_wire::{Position, Span};
use tokio::sync::oneshot;

use crate::protocol::error::KafkaError;
use crate::state::partition::{BATCH_BYTES_MAX, BatchEntry, Partition, PartitionUpdate};
use crate::state::producers::SendOrder;

/// Batches that are written together.
const BATCHES_MAX: usize = 128;
/// Bytes that may wait for a partition.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// Bounds of the time that a client waits for a write.
const TIMEOUTS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(120));

pub(crate) type AppendResult = Result<u64, KafkaError>;

/// A partition in use at this front end.
pub(crate) struct PartitionHandle {
    pub(crate) view: View<Partition>,
    pub(crate) topic: String,
    /// Position at which its topic was created.
    pub(crate) created: Position,
    /// The lost ranges of the log for which its batches were checked.
    pub(crate) checked_losses: Mutex<Vec<Span>>,
    waiting: Mutex<WaitingBatches>,
}

/// Batches that wait for the ones before them.
#[derive(Default)]
struct WaitingBatches {
    all: VecDeque<WaitingBatch>,
    bytes: usize,
    is_writing: bool,
}

struct WaitingBatch {
    record: Bytes,
    /// Its client gives up then, and may send it again.
    until: Moment,
    answer: oneshot::Sender<AppendResult>,
}

impl PartitionHandle {
    pub(crate) fn new(view: View<Partition>, topic: &str, created: Position) -> Self {
        Self {
            view,
            topic: topic.to_owned(),
            created,
            checked_losses: Mutex::default(),
            waiting: Mutex::default(),
        }
    }

    /// Queues a batch. Returns its pending answer, and true if the caller has to begin writing.
    pub(crate) fn enqueue(
        &self,
        batch: Bytes,
        order: SendOrder,
        now: Moment,
        timeout: Duration,
    ) -> Result<(oneshot::Receiver<AppendResult>, bool), KafkaError> {
        if batch.len() > BATCH_BYTES_MAX {
            return Err(KafkaError::BatchTooLarge);
        }
        let record = self
            .view
            .record(&PartitionUpdate::Append { batch, order })
            .map_err(|_| KafkaError::BatchTooLarge)?;
        let until = now.plus(timeout.clamp(TIMEOUTS.0, TIMEOUTS.1));
        let (answer, answered) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        if waiting.bytes + record.len() > WAITING_BYTES_MAX {
            return Err(KafkaError::NotWritten);
        }
        waiting.bytes += record.len();
        waiting.all.push_back(WaitingBatch {
            record,
            until,
            answer,
        });
        let begins = !std::mem::replace(&mut waiting.is_writing, true);
        Ok((answered, begins))
    }

    /// Takes the waiting batches that fit into one batch of the log, and whose clients still wait;
    /// `None` ends the writing.
    pub(crate) fn take_waiting(
        &self,
        now: Moment,
    ) -> Option<(Vec<Bytes>, Vec<oneshot::Sender<AppendResult>>)> {
        let mut records = vec![];
        let mut answers = vec![];
        let mut bytes = 0;
        let mut waiting = self.waiting.lock();
        while let Some(next) = waiting.all.pop_front() {
            if next.until <= now {
                waiting.bytes -= next.record.len();
                let _ = next.answer.send(Err(KafkaError::TimedOut));
                continue;
            }
            bytes += next.record.len();
            if records.len() == BATCHES_MAX || bytes > SLICE_BYTES_MAX {
                waiting.all.push_front(next);
                break;
            }
            waiting.bytes -= next.record.len();
            records.push(next.record);
            answers.push(next.answer);
        }
        waiting.is_writing = !records.is_empty();
        waiting.is_writing.then_some((records, answers))
    }

    /// The bytes of batches, as their producers sent them. Ends early where one cannot be read now.
    pub(crate) async fn stored_batches(
        &self,
        found: Vec<(BatchEntry, Option<Bytes>)>,
    ) -> Result<Vec<(BatchEntry, Bytes)>, KafkaError> {
        let missing = found.iter().filter(|(_, recent)| recent.is_none());
        let positions: BTreeSet<Position> = missing.map(|(batch, _)| batch.position).collect();
        let positions: Vec<Position> = positions.into_iter().collect();
        let mut records = BTreeMap::new();
        if !positions.is_empty() {
            let read = self.view.log().read_each(&positions).await;
            for entry in read.map_err(|_| KafkaError::NotReadable)? {
                let Some(payload) = entry.payload() else {
                    break;
                };
                let updates = self
                    .view
                    .updates_in(payload)
                    .map_err(|_| KafkaError::NotReadable)?;
                records.insert(entry.position, updates);
            }
        }
        let stored: Vec<_> = found
            .into_iter()
            .map_while(|(place, recent)| {
                let update = || {
                    let updates = records.get(&place.position)?;
                    updates.get(usize::from(place.part))
                };
                let bytes = recent.or_else(|| update()?.batch(place.latest_ms))?;
                Some((place, bytes))
            })
            .collect();
        if stored.is_empty() {
            return Err(KafkaError::NotReadable);
        }
        Ok(stored)
    }
}
