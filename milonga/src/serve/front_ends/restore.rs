//! Combines the restore of a log with that of Kafka's topics, which have a retention of their own,
//! and of etcd's keys, whose clients must notice it.

use std::sync::Arc;

use milonga_admin::Observer;
use milonga_admin::backup::{RestoreTarget, with_read_retries};
use milonga_admin::history::format_millis;
use milonga_admin::restore::{PendingRestore, RestoreBackupError};
use milonga_buckets::BackupLocation;
use milonga_client::control::Genesis;
use milonga_client::control::transfer::RestoreError;
use milonga_client::{Log, Position, Unavailable};
use milonga_host::Clock;
use milonga_objects::Objects;
use milonga_store::restored_keys;
use milonga_store::topics::namespace_admin;
use milonga_wire::{DecidedLayout, Refusal};

use crate::failure::{Failure, Outcome};
use crate::output::{notice, progress, show_on};
use crate::serve::local_path::path_or_bucket;
use crate::serve::time::parse_time;

/// The flags with which a new cluster begins with a backup.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BackupToRestore {
    /// Starts a new cluster with the log of this backup: a directory, or `s3://BUCKET/PREFIX`.
    #[arg(long, value_name = "BACKUP", value_parser = path_or_bucket())]
    #[arg(help_heading = "Starting from a backup")]
    restore: Option<BackupLocation>,
    /// Restores only the positions below this one, or the state of a time: in UTC, e.g.
    /// `2026-11-23T12:00:00`, or how long ago, e.g. `2h`. `milonga inspect BACKUP` lists both.
    #[arg(long, value_name = "POSITION|TIME", value_parser = parse_target, requires = "restore")]
    #[arg(help_heading = "Starting from a backup")]
    to: Option<RestoreTarget>,
    /// Turns off the retention of the restored log and `retention.ms` of its Kafka topics.
    /// Otherwise records that have become too old since the backup are deleted at once. No space is
    /// freed until you delete the cursor `milonga/restore`.
    #[arg(long, requires = "restore")]
    #[arg(help_heading = "Starting from a backup")]
    keep_all: bool,
    /// Keeps the revisions and history of etcd's keys. Clients of the old cluster may then miss
    /// changes without an error; otherwise the revision jumps, and their watches fail.
    #[arg(long, requires = "restore")]
    #[arg(help_heading = "Starting from a backup")]
    keep_revisions: bool,
}

/// A checked backup, with the options for the data of front ends.
pub(crate) struct RestorePlan {
    pending: PendingRestore,
    keeps_revisions: bool,
}

impl BackupToRestore {
    pub(crate) fn is_given(&self) -> bool {
        self.restore.is_some()
    }

    /// Reads and checks the backup, if one is given.
    pub(crate) async fn open(&self) -> Outcome<Option<RestorePlan>> {
        match &self.restore {
            Some(location) => open_restore(location, self.to, self.keep_all, self.keep_revisions)
                .await
                .map(Some),
            None => Ok(None),
        }
    }
}

pub(crate) fn parse_target(text: &str) -> Result<RestoreTarget, &'static str> {
    if let Ok(position) = text.parse() {
        return Ok(RestoreTarget::Position(Position(position)));
    }
    let time = parse_time(text).map_err(|_| "expected a position, a time in UTC, e.g. `2026-11-23T12:00:00`, or how long ago, e.g. `2h`")?;
    Ok(RestoreTarget::Time(
        time.wall_ms_from(Clock::real().wall_ms()),
    ))
}

/// Reads and checks the backup at `location`.
pub(crate) async fn open_restore(
    location: &BackupLocation,
    to: Option<RestoreTarget>,
    keeps_all: bool,
    keeps_revisions: bool,
) -> Outcome<RestorePlan> {
    let store = with_read_retries(location.open()?, Clock::real());
    let target = to.unwrap_or(RestoreTarget::End);
    let bar = progress(Some(0), "positions checked");
    let pending = PendingRestore::open(&store, target, keeps_all, &show_on(&bar)).await;
    bar.finish_and_clear();
    let pending = pending.map_err(|why| Failure::from(why).about(location))?;
    if let Some(RestoreTarget::Time(time_ms)) = to {
        // The position would also name the trims between that time and the next record.
        notice(format_args!(
            "restores the positions below {}; to repeat this restore, use `--to {}`",
            pending.end(),
            format_millis(time_ms)
        ));
    }
    Ok(RestorePlan {
        pending,
        keeps_revisions,
    })
}

/// Runs `plan`, and prints its notices. Returns `None` if an earlier run had copied all records.
pub(crate) async fn restore_with_topics(
    plan: &mut RestorePlan,
    log: &Log,
    genesis: &Genesis,
    progress: &(dyn Fn(u64, u64) + Send + Sync),
) -> Outcome<Option<Arc<DecidedLayout>>> {
    let pending = &mut plan.pending;
    let observer = Observer {
        progress,
        notice: &notice,
    };
    let restored = pending
        .run(log, genesis, &observer)
        .await
        .map_err(explain_failure)?;
    let objects = Objects::new(log);
    let kafka = namespace_admin::parts(&objects).await;
    if pending.keeps_all() {
        let kept = Box::pin(keep_old_records(&objects, restored.layout.is_none())).await;
        // An error, since a machine would go on to start its front end.
        kept.map_err(|why| {
            why.about("Kafka's topics may have kept their `retention.ms`; repeat the command before a front end deletes their old records")
        })?;
    }
    if !plan.keeps_revisions {
        let repeated_from = restored.layout.is_none().then(|| pending.end());
        Box::pin(skip_lost_revisions(log, repeated_from)).await.map_err(|why| {
            why.about("etcd's revisions may not have been raised; repeat the command, with --keep-revisions if a keyspace stays unreadable")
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

/// Makes the clients of all keyspaces notice that the log was set back (ETCD-16). Spares those that
/// were served from `unless_served_since` on.
pub(crate) async fn skip_lost_revisions(
    log: &Log,
    unless_served_since: Option<Position>,
) -> Outcome {
    for name in restored_keys::keyspaces(&Objects::new(log)).await? {
        // Objects of its own, so that one keyspace is in memory at a time.
        let objects = Objects::new(log);
        match restored_keys::skip_lost_revisions(&objects, &name, unless_served_since).await? {
            Some(revision) => notice(format_args!(
                "the keyspace `{name}` goes on at revision {revision}; watches from earlier ones fail as compacted"
            )),
            None => notice(format_args!(
                "the keyspace `{name}` is in use, and keeps its revision; `milonga etcd --min-revision` raises it"
            )),
        }
    }
    Ok(())
}

/// The usual advice for a full disk is a trim, which a partly restored log does not allow.
fn explain_failure(error: RestoreBackupError) -> Failure {
    if let RestoreBackupError::Copy(RestoreError::Unavailable(why)) = &error
        && let Unavailable::Refused(unit, Refusal::DiskFull) = why
    {
        return Failure::failed(format!(
            "the backup does not fit on the disk of {unit}; enlarge that disk and repeat the command, or restore to empty directories on larger disks"
        ));
    }
    error.into()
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
