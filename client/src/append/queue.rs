//! The queue of appends that wait for a batch. It knows no client and no network; `batcher.rs`
//! empties it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_wire::{SpaceClass, StreamId};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use crate::append::outcome::SharedOutcome;

/// Batches in flight per key while the queue does not fill one: the next is on its way while one is
/// at a disk. More batches would each carry less and wait for each other at every unit, and appends
/// that were split once stay split: with four, 64 concurrent appends were a third slower.
pub(crate) const WORKERS: usize = 2;
/// Batches in flight per key while the queue fills them: one for each stage of a chain (sequencer,
/// head, middle, tail).
pub(crate) const WORKERS_MAX: usize = 4;
/// Records in a shared batch.
pub(crate) const RECORDS_MAX: usize = 512;
/// Bytes in a shared batch. Larger appends go alone: their cost does not lie in the number of
/// calls.
pub(crate) const BYTES_MAX: usize = 256 << 10;
/// Times that a worker yields to other tasks before it takes a batch, as long as they add to the
/// queue. All callers of a finished batch are answered at once and append again one after the
/// other. A runtime with several threads would start the next batch right after the first of them.
const YIELDS_MAX: usize = 8;

/// True if an append is small enough to share a batch, or a batch to wait for its round.
pub(crate) fn is_small(records: &[Bytes]) -> bool {
    has_small_size(records.len(), records.iter().map(Bytes::len).sum())
}

fn has_small_size(records: usize, bytes: usize) -> bool {
    records <= RECORDS_MAX / 4 && bytes <= BYTES_MAX / 4
}

/// The streams, the deadline and the class of an append. Appends with equal keys may share a batch
/// (G1).
pub(crate) type BatchKey = (SmallVec<StreamId, 1>, Duration, SpaceClass);

/// The queued appends of one process.
#[derive(Debug, Default)]
pub(crate) struct AppendQueue(Mutex<BTreeMap<BatchKey, KeyQueue>>);

#[derive(Debug, Default)]
struct KeyQueue {
    waiting: VecDeque<PendingAppend>,
    /// Sum over all queued appends.
    records: usize,
    bytes: usize,
    workers: usize,
    /// Records of the batches in flight.
    in_flight: usize,
    /// Set until a new worker has run. It takes everything in the queue, so no other is needed.
    starting: bool,
}

/// One queued append.
#[derive(Debug)]
pub(crate) struct PendingAppend {
    pub(crate) records: SmallVec<Bytes, 1>,
    pub(crate) bytes: usize,
    pub(crate) queued_at: Moment,
    pub(crate) reply: oneshot::Sender<SharedOutcome>,
}

impl AppendQueue {
    /// Adds an append. Returns true if the caller must start a worker for it.
    pub(crate) fn add(&self, key: &BatchKey, append: PendingAppend) -> bool {
        let mut queues = self.0.lock();
        let queue = match queues.get_mut(key) {
            Some(queue) => queue,
            None => queues.entry(key.clone()).or_default(),
        };
        queue.records += append.records.len();
        queue.bytes += append.bytes;
        queue.waiting.push_back(append);
        queue.needs_worker()
    }

    /// Yields to tasks that are about to append.
    pub(crate) async fn yield_to_appenders(&self, key: &BatchKey) {
        let mut before = 0;
        for _ in 0..YIELDS_MAX {
            let waiting = self.0.lock().get(key).map_or(0, |queue| queue.records);
            if waiting == before || waiting >= RECORDS_MAX {
                return;
            }
            before = waiting;
            tokio::task::yield_now().await;
        }
    }

    /// True if a batch is due that would wait for its round.
    pub(crate) fn has_small_batch(&self, key: &BatchKey) -> bool {
        self.0
            .lock()
            .get(key)
            .is_some_and(|it| it.records > 0 && has_small_size(it.records, it.bytes))
    }

    /// Takes the appends for one batch, and tells whether another worker must be started for the
    /// rest. Returns `None` if no batch is due; the worker then ends. `finished` counts the records
    /// of its last batch.
    pub(crate) fn take(
        &self,
        key: &BatchKey,
        finished: usize,
    ) -> Option<(Vec<PendingAppend>, bool)> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(key)?;
        queue.starting = false;
        queue.in_flight -= finished;

        let mut records = 0;
        let mut bytes = 0;
        let fits = queue.waiting.iter().take_while(|append| {
            records += append.records.len();
            bytes += append.bytes;
            records <= RECORDS_MAX && bytes <= BYTES_MAX
        });
        // An append that exceeds a limit by itself is not queued.
        let count = fits.count();

        if count > 0 && queue.is_batch_due() {
            let taken: Vec<PendingAppend> = queue.waiting.drain(..count).collect();
            for append in &taken {
                queue.records -= append.records.len();
                queue.bytes -= append.bytes;
                queue.in_flight += append.records.len();
            }
            return Some((taken, queue.needs_worker()));
        }

        queue.workers -= 1;
        if queue.workers == 0 {
            queues.remove(key);
        }
        None
    }
}

impl KeyQueue {
    fn fills_a_batch(&self) -> bool {
        self.records >= RECORDS_MAX || self.bytes >= BYTES_MAX
    }

    /// True unless the next batch would be smaller than what is in flight. Each costs every unit a
    /// sync, and a small one would take the place of the larger one that is forming.
    fn is_batch_due(&self) -> bool {
        !self.waiting.is_empty() && (self.records >= self.in_flight || self.fills_a_batch())
    }

    /// Checks whether another worker is needed, and counts it as started.
    fn needs_worker(&mut self) -> bool {
        let workers_max = if self.fills_a_batch() {
            WORKERS_MAX
        } else {
            WORKERS
        };
        let start = self.is_batch_due() && !self.starting && self.workers < workers_max;
        if start {
            self.starting = true;
            self.workers += 1;
        }
        start
    }
}
