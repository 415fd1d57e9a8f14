//! Holds the trims of a log behind a backup that they have overtaken.
//!
//! Each trim that passes a backup moves the end that it has to reach (GC-13), so without a pin one
//! that is slower than the writers would never finish. A backup is correct either way. It pins only
//! once it was overtaken, so that most backups append nothing.

use std::time::Duration;

use milonga_client::{Log, Position, Role};
use milonga_host::Moment;
use milonga_objects::Objects;
use milonga_objects::retention::RetentionPolicy;

/// Time for which a backup that was killed holds trims back.
const LEASE: Duration = Duration::from_secs(120);

/// A pin on all streams that follows the position of a backup.
pub(super) struct BackupPin {
    log: Log,
    policy: RetentionPolicy,
    name: Option<Position>,
    due: Moment,
}

impl BackupPin {
    /// `None` if this client cannot append to `log`.
    pub(super) fn new(log: &Log) -> Option<Self> {
        (log.caller().may(Role::Writer) && !log.is_mirror()).then(|| Self {
            log: log.clone(),
            policy: RetentionPolicy::of(&Objects::new(log)),
            name: None,
            due: log.host().clock.now(),
        })
    }

    /// Moves the pin to `from`, if that is due.
    pub(super) async fn renew(&mut self, from: Position) {
        let now = self.log.host().clock.now();
        if now < self.due {
            return;
        }
        self.due = now.plus(LEASE / 4);
        match self.policy.pin(from, LEASE).await {
            Ok(name) => {
                self.release().await;
                self.name = Some(name);
            }
            Err(why) => tracing::warn!(%why, "trims do not wait for this backup"),
        }
    }

    pub(super) async fn release(&mut self) {
        if let Some(name) = self.name.take() {
            // After a failure, the pin expires with its lease.
            let _ = self.policy.unpin(name).await;
        }
    }
}
