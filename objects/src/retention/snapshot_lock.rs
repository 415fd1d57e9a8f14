//! The lock by which one retention task at a time loads objects and writes their snapshots. It
//! saves work, and the room of a full disk; snapshots are safe without it.

use std::time::Duration;

use milonga_host::Moment;

use super::RetentionError;
use crate::lock::LockGuard;
use crate::{Lock, Objects};

/// Name of the lock that a task holds while it writes snapshots.
pub const SNAPSHOT_LOCK: &str = "milonga/keeper";
/// Lease of that lock.
const LEASE: Duration = Duration::from_secs(15);
/// Time after which a task lets others have the lock.
const TURN: Duration = Duration::from_secs(10);

/// The lock is held for the snapshots of several objects, since each turn appends records.
pub(super) struct SnapshotLock {
    objects: Objects,
    /// `None` after a failure: the lock may have been lost, and have another history now.
    lock: Option<Lock>,
    turn: Option<(LockGuard, Moment)>,
}

impl SnapshotLock {
    pub(super) fn new(objects: &Objects) -> Self {
        Self {
            objects: objects.clone(),
            lock: None,
            turn: None,
        }
    }

    /// Acquires the lock, unless this task has it and its turn goes on.
    pub(super) async fn keep_turn(&mut self) -> Result<(), RetentionError> {
        let clock = self.objects.log().host().clock.clone();
        if let Some((guard, until)) = &self.turn
            && clock.now() < *until
            && guard.is_held()
        {
            return Ok(());
        }

        self.end_turn().await;
        let lock = match self.lock.take().filter(|lock| !lock.is_removed()) {
            Some(lock) => lock,
            None => Lock::open(&self.objects, SNAPSHOT_LOCK).await?,
        };
        let owner = self.objects.log().session().to_string();
        let guard = Box::pin(lock.acquire(owner, LEASE)).await?;
        self.turn = Some((guard, clock.now().plus(TURN)));
        self.lock = Some(lock);
        Ok(())
    }

    pub(super) async fn end_turn(&mut self) {
        if let Some((guard, _)) = self.turn.take()
            && let Err(error) = guard.release().await
        {
            tracing::info!(%error, "could not release the lock of retention; it expires");
            self.lock = None;
        }
    }
}
