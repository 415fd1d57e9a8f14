//! Combines the restore of a log with that of Kafka's topics, which have a retention of their own.

use std::path::PathBuf;
use std::sync::Arc;

use milonga_admin::Observer;
use milonga_admin::restore::PendingRestore;
use milonga_client::Log;
use milonga_client::control::Genesis;
use milonga_objects::Objects;
use milonga_wire::DecidedLayout;

use crate::failure::Outcome;
use crate::output::notice;
use crate::serve::front_ends::topics::namespace_admin;
use crate::serve::local_path::local_path;

/// The flags with which a new cluster begins with a backup.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BackupToRestore {
    /// Starts a new cluster with the log of this backup.
    #[arg(long, value_name = "BACKUP", value_parser = local_path())]
    #[arg(help_heading = "Starting from a backup")]
    restore: Option<PathBuf>,
    /// Restores only positions below this one.
    #[arg(long, value_name = "POSITION", requires = "restore")]
    #[arg(help_heading = "Starting from a backup")]
    to: Option<u64>,
    /// Turns off the retention of the restored log and `retention.ms` of its Kafka topics.
    /// Otherwise records that have become too old since the backup are deleted at once. No space is
    /// freed until you delete the cursor `milonga/restore`.
    #[arg(long, requires = "restore")]
    #[arg(help_heading = "Starting from a backup")]
    keep_all: bool,
}

impl BackupToRestore {
    pub(crate) fn is_given(&self) -> bool {
        self.restore.is_some()
    }

    /// Reads and checks the backup, if one is given.
    pub(crate) fn open(&self) -> Outcome<Option<PendingRestore>> {
        let open = |dir: &PathBuf| PendingRestore::open(dir, self.to, self.keep_all);
        Ok(self.restore.as_ref().map(open).transpose()?)
    }
}

/// Runs `pending`, and prints its notices. Returns `None` if an earlier run had copied all records.
pub(crate) async fn restore_with_topics(
    pending: &mut PendingRestore,
    log: &Log,
    genesis: &Genesis,
    progress: &(dyn Fn(u64, u64) + Send + Sync),
) -> Outcome<Option<Arc<DecidedLayout>>> {
    let observer = Observer {
        progress,
        notice: &notice,
    };
    let restored = pending.run(log, genesis, &observer).await?;
    let objects = Objects::new(log);
    let kafka = namespace_admin::parts(&objects).await;
    if pending.keeps_all() {
        let kept = Box::pin(keep_old_records(&objects, restored.layout.is_none())).await;
        // An error, since a machine would go on to start its front end.
        kept.map_err(|why| {
            why.about("Kafka's topics may have kept their `retention.ms`; repeat the command before a front end deletes their old records")
        })?;
    }
    // A build without the feature `kafka` gets an error if there are topics.
    let may_have_topics = !kafka.is_ok_and(|parts| parts.is_empty());
    if restored.has_retention_limit || !pending.keeps_all() && may_have_topics {
        notice(format_args!(
            "the restored retention, of the log or of Kafka's topics, may delete old records within seconds; to keep them, restore to blank servers with --keep-all"
        ));
    }
    Ok(restored.layout)
}

/// Removes the age limits of Kafka's topics. A repeated restore skips the namespaces that are in
/// use: their limits may have been set since, on purpose.
async fn keep_old_records(objects: &Objects, is_repeated: bool) -> Outcome {
    let mut served = vec![];
    if is_repeated {
        served = namespace_admin::served_namespaces(objects).await?;
    }
    for name in &served {
        notice(format_args!(
            "the Kafka namespace `{name}` is in use; its topics keep their `retention.ms`"
        ));
    }
    namespace_admin::keep_old_records(objects, &served).await?;
    Ok(())
}
