//! `milonga archive`: the backup that the cluster keeps by itself.

use std::time::Duration;

use indicatif::BinaryBytes;
use milonga_archive::archive::{
    self, ArchiveError, ArchiveOptions, ArchiveReport, BaseArchiveReport,
};
use milonga_archive::backup::release_hold;
use milonga_buckets::BackupLocation;
use milonga_client::Log;
use milonga_wire::limits::TEXT_BYTES_MAX;
use milonga_wire::{ArchiverState, Identity, Role};

use super::backup::parse_interval;
use super::context::CommandContext;
use super::passwords::{PlainConsent, refuse_plain};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{counted, notice, or_dash, printed, progress, show_on, table};
use crate::serve::local_path::path_or_bucket;
use crate::serve::time::spell_duration;

/// The time for which a deletion waits for the archive.
const SAVE_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Subcommand)]
pub(super) enum ArchiveCommand {
    /// Makes the cluster copy its log to a bucket or a shared folder, from now on.
    ///
    /// The machines test the place first, each with the `AWS_*`, `GOOGLE_*` or `AZURE_*` variables
    /// of its own environment. Repeat the command to change `--keep` or `--interval`.
    #[command(after_help = "Example:
  milonga archive enable s3://backups/milonga
  milonga archive enable /mnt/shared/milonga --encrypt --keep 7d")]
    Enable {
        /// `s3://BUCKET/PREFIX`, the same with `gs://` or `az://`, or a folder that all machines
        /// have mounted at this path: empty, or with an earlier backup of this cluster to continue.
        #[arg(value_name = "URL", value_parser = path_or_bucket())]
        location: BackupLocation,
        /// Encrypts the archive with the key in the file that `MILONGA_BACKUP_KEY_FILE` names on
        /// each machine. Without that key, nothing can be restored.
        #[arg(long, conflicts_with = "unencrypted")]
        encrypt: bool,
        #[command(flatten)]
        consent: PlainConsent,
        /// Keeps the moments of this last period restorable, e.g. `7d`. Records that the log
        /// trimmed earlier are deleted; live ones always stay. A new archive has 30 days.
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        keep: Option<Duration>,
        /// Time between two copies, which a lost cluster takes with it. A new archive has `10s`.
        #[arg(long, value_name = "TIME", value_parser = parse_interval)]
        interval: Option<Duration>,
    },
    /// Shows the end and the lag of the archive, and the machine that copies.
    #[command(after_help = "Example:
  milonga archive status --wait")]
    Status {
        /// First has all records copied that are acknowledged by now.
        #[arg(long)]
        wait: bool,
    },
    /// Has a machine read the whole archive, and copy damaged records again.
    #[command(after_help = "Example:
  milonga archive verify")]
    Verify,
    /// Copies the newest records, and ends the archive. Its objects stay, and can be restored.
    #[command(after_help = "Example:
  milonga archive disable")]
    Disable {
        /// Does not wait for the newest records, as for a store that no longer works.
        #[arg(long)]
        now: bool,
    },
    /// Deletes the hold of a restored cluster that was discarded. Needs no cluster.
    ///
    /// A restored cluster reads its old records in the archive of its original, which keeps them
    /// for it. If that cluster still exists, it loses those records with its hold.
    #[command(after_help = "Example:
  milonga inspect s3://backups/milonga --quick      # lists the holds
  milonga archive release s3://backups/milonga 0f3c5a1e9b7d4c2a8e6f1b3d5a7c9e0f --yes")]
    Release {
        /// The archive of the original: a folder, or the URL of a bucket.
        #[arg(value_name = "URL", value_parser = path_or_bucket())]
        location: BackupLocation,
        /// The id of the hold.
        hold: Identity,
        /// Confirms that the cluster of this hold was discarded.
        #[arg(long, required = true)]
        yes: bool,
    },
}

impl ArchiveCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        match self {
            Self::Enable {
                location,
                encrypt,
                consent,
                keep,
                interval,
            } => {
                let log = connect_as(context, Role::Admin)?;
                let url = location.absolute_url()?;
                if url.len() > TEXT_BYTES_MAX {
                    let text =
                        format!("the URL is too long; expected {TEXT_BYTES_MAX} bytes at most");
                    return Err(Failure::usage(text));
                }
                let is_new = log.newest_layout().await?.layout.archive.is_none();
                if is_new && !encrypt && consent.is_missing(&log, &location).await? {
                    return Err(refuse_plain("give the machines a key and pass --encrypt"));
                }

                let options = ArchiveOptions {
                    url,
                    is_encrypted: encrypt,
                    keep,
                    interval,
                };
                enable(context, &log, &options).await
            }
            Self::Status { wait } => {
                let needed = if wait { Role::Trusted } else { Role::Reader };
                status(context, &connect_as(context, needed)?, wait).await
            }
            Self::Verify => verify(context, &connect_as(context, Role::Admin)?).await,
            Self::Disable { now } => {
                disable(context, &connect_as(context, Role::Admin)?, now).await
            }
            Self::Release { location, hold, .. } => release(context, &location, hold).await,
        }
    }
}

fn connect_as(context: &CommandContext, needed: Role) -> Outcome<Log> {
    let log = context.cluster.connect_passive(None)?;
    if !log.caller().may(needed) {
        let role = log.caller().role;
        let text = format!("a {role} certificate may not do this; use one of role {needed}");
        return Err(Failure::failed(text));
    }
    Ok(log)
}

async fn release(context: &CommandContext, location: &BackupLocation, hold: Identity) -> Outcome {
    let released = release_hold(&location.open()?, hold).await;
    if !released.map_err(|why| Failure::from(why).about(location))? {
        return Err(Failure::not_found(format!(
            "{location} has no hold {hold}; `milonga inspect {location} --quick` lists its holds"
        )));
    }
    context.output.one(&printed! { hold }, || {
        format!("the hold {hold} is deleted; the original removes the chunks that only it kept")
    })
}

async fn enable(context: &CommandContext, log: &Log, options: &ArchiveOptions) -> Outcome {
    let report = archive::enable(log, options).await?;
    super::backup::echo_keep(options.keep);

    warn_of_failures(&report);
    for silent in report.archivers.iter().filter(|it| it.state.is_none()) {
        let name = &silent.name;
        notice(format_args!(
            "warning: {name} has no archiver that answers, and has not tested the place"
        ));
    }
    context.output.one(&report, || {
        let (url, interval) = (&report.url, format_millis(report.interval_ms));
        format!("the cluster copies its log to {url} every {interval}; `milonga archive status` shows how far it is")
    })
}

async fn status(context: &CommandContext, log: &Log, wait: bool) -> Outcome {
    let report = if wait {
        catch_up(log).await?
    } else {
        let newest = log.newest_layout().await?;
        if let Some(base) = BaseArchiveReport::of(log, &newest.layout).await {
            notice(base_summary(&base));
        }
        let report = ArchiveReport::of(log, &newest.layout).await;
        report.ok_or(ArchiveError::Disabled)?
    };

    context.output.one(&report, || {
        let rows = report.archivers.iter().map(|it| {
            let state = match it.state {
                Some(ArchiverState::Starting) => "starting",
                Some(ArchiverState::Standby) => "standby",
                Some(ArchiverState::Active) => "active",
                Some(ArchiverState::Failed) => "failed",
                None => "silent",
            };
            vec![it.name.clone(), state.to_owned()]
        });

        let mut text = format!(
            "{}\n\n{}",
            summary(&report),
            table(&["ARCHIVER", "STATE"], rows)
        );
        for (names, why) in report.failures() {
            text += &format!("\n\nat {names}: {why}");
        }
        for (what, why) in [
            ("offloads wait", &report.offload_failure),
            ("deleted records stay", &report.hold_failure),
            ("records are lost", &report.unreadable),
        ] {
            if let Some(why) = why {
                text += &format!("\n\n{what}: {why}");
            }
        }
        text
    })
}

async fn catch_up(log: &Log) -> Result<ArchiveReport, ArchiveError> {
    let bar = progress(Some(0), "positions");
    let report = archive::catch_up(log, &show_on(&bar)).await;
    bar.finish_and_clear();
    report
}

async fn verify(context: &CommandContext, log: &Log) -> Outcome {
    let bar = progress(Some(0), "positions");
    let verified = archive::verify(log, &show_on(&bar)).await;
    bar.finish_and_clear();
    let verified = verified?;

    let url = &verified.url;
    context
        .output
        .one(&verified, || match verified.damaged_chunks {
            0 => format!("all records in {url} are intact"),
            count => format!(
                "found {} in {url}, and copied again what the log still has",
                counted(count, "missing or damaged chunk")
            ),
        })?;

    if verified.lost_chunks == 0 {
        return Ok(());
    }
    let text = format!(
        "the archive is up to date, but has lost records that the log has trimmed, in {}; `milonga inspect {url}` lists the moments that can be restored",
        counted(verified.lost_chunks, "chunk")
    );
    Err(Failure::new(FailureKind::Damage, text))
}

async fn disable(context: &CommandContext, log: &Log, now: bool) -> Outcome {
    if !now {
        match catch_up(log).await {
            Ok(_) | Err(ArchiveError::Disabled) => {}
            Err(error) => {
                let text = format!(
                    "{error}; it stays enabled, and `--now` ends it without the newest records"
                );
                return Err(Failure::unavailable(text));
            }
        }
    }

    let last = archive::disable(log).await?;
    last.iter().for_each(warn_of_failures);

    let url = last.as_ref().map(|it| &it.url);
    let end = last.as_ref().and_then(|it| it.end);
    context
        .output
        .one(&printed! { url, end }, || match (url, end) {
            (None, _) => "the cluster has no archive".to_owned(),
            (Some(url), None) => {
                format!("the archive is disabled; no copy to {url} is known to have finished")
            }
            (Some(url), Some(end)) => {
                format!("the archive is disabled; its last copy to {url} ended at position {end}")
            }
        })
}

/// Has the archive copy the records that a command is about to delete, so that a restore can undo
/// that. The command goes on in any case, since it may be the way out of a full disk.
pub(super) async fn save_before_deletion(context: &CommandContext) -> Outcome {
    let log = context.cluster.connect_passive(None)?;
    let newest = log.newest_layout().await?;
    if newest.layout.archive.is_none() || !log.caller().may(Role::Trusted) {
        return Ok(());
    }

    let saved = log.host().clock.within(SAVE_TIME_MAX, catch_up(&log)).await;
    if !matches!(saved, Ok(Ok(_))) {
        notice(
            "warning: the archive is behind, so a restore may not bring these records back; see `milonga archive status`",
        );
    }
    Ok(())
}

fn warn_of_failures(report: &ArchiveReport) {
    for (names, why) in report.failures() {
        notice(format_args!("warning: at {names}: {why}"));
    }
}

/// One line about the archive, also for `cluster status`.
pub(super) fn summary(report: &ArchiveReport) -> String {
    let lag = report.lag_ms.filter(|_| report.end.is_some());
    let mut line = format!(
        "archive {}   end {}   lag {}   size {}   keep {}   gaps {}   {}encrypted",
        report.url,
        or_dash(report.end),
        or_dash(lag.map(|it| format_millis(it / 1_000 * 1_000))),
        or_dash(report.bytes.map(BinaryBytes)),
        or_dash(report.keep_ms.map(format_millis)),
        report.gaps,
        if report.encrypted { "" } else { "not " }
    );
    if report.held_chunks > 0 {
        line += &format!("   held chunks {}", report.held_chunks);
    }
    if let Some((done, all)) = report.copying {
        line += &format!("   copying {done} of {all} positions");
    }
    line
}

/// One line about the base archive, for `cluster status`.
pub(super) fn base_summary(report: &BaseArchiveReport) -> String {
    let bytes = or_dash(report.bytes.map(BinaryBytes));
    format!(
        "base archive {}   only there {bytes}   hold {}",
        report.url, report.hold
    )
}

fn format_millis(time_ms: u64) -> String {
    spell_duration(Duration::from_millis(time_ms))
}
