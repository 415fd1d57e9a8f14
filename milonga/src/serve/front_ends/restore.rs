//! Combines the restore of a log with that of Kafka's topics, which have a retention of their own,
//! and of etcd's keys, whose clients must notice it.

use std::sync::Arc;

use milonga_archive::Observer;
use milonga_archive::archive::BaseArchiveReport;
use milonga_archive::backup::{RestoreTarget, read_progress};
use milonga_archive::restore::{
    PendingRestore, RestoreBackupError, RestoreOptions, admit_machines,
};
use milonga_archive::times::format_millis;
use milonga_buckets::BackupLocation;
use milonga_client::control::transfer::RestoreError;
use milonga_client::control::{Genesis, membership};
use milonga_client::{Log, Position, Unavailable};
use milonga_host::Clock;
use milonga_objects::Objects;
use milonga_store::restored_keys;
use milonga_store::topics::namespace_admin;
use milonga_wire::limits::TEXT_BYTES_MAX;
use milonga_wire::{Address, DecidedLayout, Identity, MachineServer, Refusal, WriteMode};

use crate::failure::{Failure, Outcome};
use crate::output::{notice, progress, show_on};
use crate::serve::local_path::path_or_bucket;
use crate::serve::time::parse_time;

const HEADING: &str = "Starting from a backup";

/// The flags with which a new cluster begins with a backup.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_args(with_restore))]
pub(crate) struct BackupToRestore {
    /// Starts a new cluster with the log of this backup: a directory, or the URL of a bucket.
    #[arg(long, value_name = "BACKUP", value_parser = path_or_bucket())]
    #[arg(help_heading = HEADING)]
    restore: Option<BackupLocation>,
    #[command(flatten)]
    flags: RestoreFlags,
}

/// The options of every restore.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RestoreFlags {
    /// Restores only the positions below this one, or the state of a time: in UTC, e.g.
    /// `2026-11-23T12:00:00`, or how long ago, e.g. `2h`. `milonga inspect BACKUP` lists both.
    #[arg(long, value_name = "POSITION|TIME", value_parser = parse_target)]
    to: Option<RestoreTarget>,
    /// Turns off the retention of the restored log and `retention.ms` of its Kafka topics.
    /// Otherwise records go on ageing from the age that they had in the backup. No space is freed
    /// until you delete the cursor `milonga/restore`.
    #[arg(long)]
    keep_all: bool,
    /// Keeps the revisions and history of etcd's keys. Clients of the old cluster may then miss
    /// changes without an error; otherwise the revision jumps, and their watches fail.
    #[arg(long)]
    keep_revisions: bool,
    /// Also copies the records that the original had only in its archive. Otherwise the new cluster
    /// reads them there, so it starts sooner and needs less room, but depends on that archive.
    #[arg(long)]
    copy_all: bool,
}

/// Makes the [`RestoreFlags`] depend on `--restore`.
fn with_restore(flag: clap::Arg) -> clap::Arg {
    match flag.get_id().as_str() {
        "to" | "keep_all" | "keep_revisions" | "copy_all" => {
            flag.requires("restore").help_heading(HEADING)
        }
        _ => flag,
    }
}

/// A checked backup, with the options for the data of front ends.
pub(crate) struct RestorePlan {
    pending: PendingRestore,
    keeps_revisions: bool,
}

impl RestorePlan {
    /// Frees the old records that a cluster has needed, which is now being deleted.
    pub(crate) async fn discard(self) {
        if let Err(why) = self.pending.release_hold().await {
            notice(format_args!(
                "warning: the hold in the archive stays, so run `milonga archive release`: {why}"
            ));
        }
    }
}

impl BackupToRestore {
    pub(crate) fn is_given(&self) -> bool {
        self.restore.is_some()
    }

    /// The identity of the backup, if one is given and can be read.
    pub(crate) async fn identity(&self) -> Option<Identity> {
        let store = self.restore.as_ref()?.open().ok()?;
        Some(read_progress(&store).await.ok()??.identity)
    }

    /// Reads and checks the backup, if one is given.
    pub(crate) async fn open(&self) -> Outcome<Option<RestorePlan>> {
        match &self.restore {
            Some(location) => self.flags.open(location).await.map(Some),
            None => Ok(None),
        }
    }
}

impl RestoreFlags {
    /// Reads and checks the backup at `location`.
    pub(crate) async fn open(&self, location: &BackupLocation) -> Outcome<RestorePlan> {
        let store = location.open()?;
        let url = location.absolute_url().ok();
        let options = RestoreOptions {
            keeps_all: self.keep_all,
            base_url: url.filter(|it| !self.copy_all && it.len() <= TEXT_BYTES_MAX),
        };

        let target = self.to.unwrap_or(RestoreTarget::End);
        let bar = progress(Some(0), "positions checked");
        let pending = PendingRestore::open(&store, target, options, &show_on(&bar)).await;
        bar.finish_and_clear();
        let pending = pending.map_err(|why| Failure::from(why).about(location))?;

        if let RestoreTarget::Time(time_ms) = target {
            // The position would also name the trims between that time and the next record.
            notice(format_args!(
                "restores the positions below {}; to repeat this restore, use `--to {}`",
                pending.end(),
                format_millis(time_ms)
            ));
        }
        Ok(RestorePlan {
            pending,
            keeps_revisions: self.keep_revisions,
        })
    }
}

fn parse_target(text: &str) -> Result<RestoreTarget, &'static str> {
    if let Ok(position) = text.parse() {
        return Ok(RestoreTarget::Position(Position(position)));
    }
    let time = parse_time(text).map_err(|_| "expected a position, a time in UTC, e.g. `2026-11-23T12:00:00`, or how long ago, e.g. `2h`")?;
    Ok(RestoreTarget::Time(
        time.wall_ms_from(Clock::real().wall_ms()),
    ))
}

/// Runs `plan` on the blank machine at `address`, with the certificate and the options of `client`.
pub(crate) async fn restore_on_machine(
    plan: &mut RestorePlan,
    client: &Log,
    address: &Address,
    writes: WriteMode,
    progress: &(dyn Fn(u64, u64) + Send + Sync),
) -> Outcome {
    // No caretaker runs yet, so the restore makes the terms that it needs.
    let options = client
        .options()
        .clone()
        .with_reconfigure(true)
        .with_maintain(false);
    let seeds = vec![MachineServer::Layout.address_on(address)];
    let log = Log::new(
        client.host().clone(),
        client.caller().clone(),
        seeds,
        options,
    );

    let genesis = membership::prepare_first_machine(&log, address, writes).await?;
    Box::pin(restore_with_topics(plan, &log, &genesis, progress)).await?;
    Ok(())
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
    let layout = pending
        .run(log, genesis, &observer)
        .await
        .map_err(explain_failure)?;
    let objects = Objects::new(log);
    if pending.keeps_all() {
        let kept = Box::pin(keep_old_records(&objects, layout.is_none())).await;
        // An error, since a machine would go on to start its front end.
        kept.map_err(|why| {
            why.about("Kafka's topics may have kept their `retention.ms`; repeat the command before a front end deletes their old records")
        })?;
    }
    if !plan.keeps_revisions {
        let repeated_from = layout.is_none().then(|| pending.end());
        Box::pin(skip_lost_revisions(log, repeated_from)).await.map_err(|why| {
            why.about("etcd's revisions may not have been raised; repeat the command, with --keep-revisions if a keyspace stays unreadable")
        })?;
    }
    admit_machines(log).await?;
    Ok(layout)
}

/// Fails if the servers of a restored cluster cannot read its base archive. They may lack the
/// environment and the mounts of this command.
pub(crate) async fn check_base_archive(log: &Log) -> Outcome {
    let Some(report) = BaseArchiveReport::after_tests(log).await? else {
        return Ok(());
    };

    let url = &report.url;
    if let Some((names, why)) = report.failures.first() {
        return Err(Failure::failed(format!(
            "the log is restored, but {names} cannot read its old records in {url}: {why}; give the servers the environment and the mounts of this command, or restore to empty directories with --copy-all"
        )));
    }
    if report.bytes.is_none() {
        notice(format_args!(
            "warning: no server has tested its access to {url} yet; see `milonga cluster status`"
        ));
    }
    Ok(())
}

/// Makes the clients of all keyspaces notice that the log was set back (ETCD-16). Spares those that
/// were served from `unless_served_since` on.
pub(crate) async fn skip_lost_revisions(
    log: &Log,
    unless_served_since: Option<Position>,
) -> Outcome {
    for name in restored_keys::keyspaces(&Objects::new(log)).await? {
        // Objects of its own, so that one keyspace is loaded at a time.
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
