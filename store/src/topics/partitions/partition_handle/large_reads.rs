//! The reads of large updates from the archive, which outlast the requests that have begun them.
//!
//! Such an update has up to 32 records. On a slow link they take longer than any fetch waits, so a
//! read that ended with its fetch would begin again forever.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::Shared;
use milonga_client::Entry;
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Host};
use milonga_wire::Position;

use crate::topics::error::KafkaError;
use crate::topics::partitions::partition::PartitionUpdate;

/// The reads that one partition has at a time. Each may hold 32 MiB.
const READS_MAX: usize = 2;
/// The time for which a result waits for the next request of its reader, unless another read needs
/// its place.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The updates at one position, for any number of waiters.
pub(super) type PendingUpdates =
    Shared<BoxFuture<'static, Result<Vec<PartitionUpdate>, KafkaError>>>;

/// The reads of one partition, each with the first record of its update.
#[derive(Default)]
pub(super) struct LargeReads(Arc<Mutex<BTreeMap<Position, (Entry, PendingUpdates)>>>);

impl LargeReads {
    /// The first record of the update at `position`, and its read, if that has begun.
    pub(super) fn find(&self, position: Position) -> Option<(Entry, PendingUpdates)> {
        self.0.lock().get(&position).cloned()
    }

    /// Runs `read` to its end, unless the update of `entry` is being read already. Returns `None`
    /// while too many others are unfinished.
    pub(super) fn join(
        &self,
        host: &Host,
        entry: &Entry,
        read: BoxFuture<'static, Result<Vec<PartitionUpdate>, KafkaError>>,
    ) -> Option<PendingUpdates> {
        let (position, mut all) = (entry.position, self.0.lock());
        if let Some((_, pending)) = all.get(&position) {
            return Some(pending.clone());
        }
        if all.len() >= READS_MAX {
            let (finished, _) = all.iter().find(|(_, (_, read))| read.peek().is_some())?;
            let finished = *finished;
            all.remove(&finished);
        }

        let pending = read.shared();
        all.insert(position, (entry.clone(), pending.clone()));
        let (reads, clock, running) =
            (Arc::downgrade(&self.0), host.clock.clone(), pending.clone());
        host.tasks.spawn(async move {
            // From here on it must not keep a result that its reader has taken.
            let own = running.downgrade();
            drop(running.await);
            clock.sleep(KEPT_FOR).await;

            if let Some(reads) = reads.upgrade()
                && let Some(own) = own.and_then(|own| own.upgrade())
            {
                reads.lock().retain(|_, (_, other)| !other.ptr_eq(&own));
            }
        });
        Some(pending)
    }

    /// Drops the read at `position`, whose result a reader has got.
    pub(super) fn forget(&self, position: Position) {
        self.0.lock().remove(&position);
    }
}
