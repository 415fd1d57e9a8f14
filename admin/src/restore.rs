//! Restores: a new cluster that begins with a backup, and what it does not take over from the
//! original.

use std::path::Path;
use std::sync::Arc;

use milonga_client::control::{self, Genesis, SavedLog};
use milonga_client::{Log, Position};
use milonga_kafka::Frontend;
use milonga_objects::retention::{Retention, RetentionPolicy, RetentionState, RetentionUpdate};
use milonga_objects::{Objects, OpenError};
use milonga_wire::DecidedLayout;

use crate::backup::BackupProgress;
use crate::backup::stored::StoredBackup;
use crate::failure::{Failure, Outcome};
use crate::mirror::remove_mirror_cursors;
use crate::output::notice;

/// A checked backup, and the options of its restore.
pub(crate) struct PendingRestore {
    saved: StoredBackup,
    end: Position,
    keeps_all: bool,
}

impl PendingRestore {
    /// Opens the backup in `dir`, to restore the positions below `to`, or all. With `keeps_all`,
    /// the new log has no retention limit, and its topics have no age limit.
    pub(crate) fn open(dir: &Path, to: Option<u64>, keeps_all: bool) -> Outcome<Self> {
        let mut saved = StoredBackup::open(dir)?;
        let end = saved.end(to)?;
        Ok(Self {
            saved,
            end,
            keeps_all,
        })
    }

    /// Initialises the blank servers of `genesis`, or continues an interrupted restore. Returns
    /// `None` if an earlier run has copied all records.
    pub(crate) async fn run(
        &mut self,
        log: &Log,
        genesis: &Genesis,
        progress: BackupProgress<'_>,
    ) -> Outcome<Option<Arc<DecidedLayout>>> {
        let (saved, end) = (&mut self.saved, self.end);
        // Only the cluster's id tells clients and front ends that their state is of another
        // history.
        if saved.summary.cluster == log.caller().cluster {
            return Err(Failure::conflict(
                "these are the certificates of the cluster that was backed up, whose running clients would mix up both logs; \
                 expected new ones: run `milonga certs init` in another directory, and start the servers with those, on empty directories",
            ));
        }
        if control::is_restored(log, saved.identity(), end).await {
            self.finish(log, true).await;
            return Ok(None);
        }
        if self.keeps_all && end > Position::FIRST {
            // This comes first, so that no caretaker reads the restored policy without it.
            control::begin_restore(log, genesis, saved.identity(), end).await?;
            let policy = RetentionPolicy::of(&Objects::new(log));
            let record = policy.record(&RetentionUpdate::Retain(Retention::default()))?;
            log.append_batch(&[record], &[policy.stream()]).await?;
        }
        let restored = control::init_from_backup(log, genesis, saved, end, progress).await?;
        self.finish(log, false).await;
        Ok(Some(restored))
    }

    /// The steps after the copy. Each may be repeated, also in a cluster that is in use.
    async fn finish(&mut self, log: &Log, is_repeated: bool) {
        let policy = RetentionPolicy::of(&Objects::new(log));
        // A stream that begins above `end` seems to have had records below the trim point.
        match policy.remove_lost().await {
            Ok(lost) => lost.iter().for_each(|name| {
                notice(format_args!(
                    "`{name}` is not in the backup, and begins empty"
                ));
            }),
            Err(why) => notice(format_args!("the objects could not be checked: {why}")),
        }
        remove_mirror_cursors(log, self.end).await;
        let retention = policy.read(RetentionState::retention).await;
        let kafka = Frontend::parts(policy.objects()).await;
        if self.keeps_all {
            let kept = Box::pin(keep_old_records(policy.objects(), is_repeated)).await;
            if let Err(why) = kept {
                notice(format_args!(
                    "warning: Kafka's topics may have kept their `retention.ms` ({why}); repeat the command before a front end deletes their old records"
                ));
            }
        }
        if retention.is_ok_and(Retention::has_limit)
            || !self.keeps_all && kafka.is_ok_and(|it| !it.is_empty())
        {
            notice(format_args!(
                "the restored retention, of the log or of Kafka's topics, may delete old records within seconds; to keep them, restore to blank servers with --keep-all"
            ));
        }
    }
}

/// Removes the age limits of Kafka's topics. A repeated restore skips the namespaces that are in
/// use: their limits may have been set since, on purpose.
async fn keep_old_records(objects: &Objects, is_repeated: bool) -> Result<(), OpenError> {
    let mut served = vec![];
    if is_repeated {
        served = Frontend::served_namespaces(objects).await?;
    }
    for name in &served {
        notice(format_args!(
            "the Kafka namespace `{name}` is in use; its topics keep their `retention.ms`"
        ));
    }
    Frontend::keep_old_records(objects, &served).await
}
