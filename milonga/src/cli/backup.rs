//! `milonga cluster backup` and `restore`, and `milonga inspect` for a backup.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use milonga_archive::Observer;
use milonga_archive::backup::{
    self, BackupOptions, BackupReport, BackupSummary, BackupWriter, SharedStore, VerifyDepth,
};
use milonga_archive::stopped_cluster::StoppedCluster;
use milonga_buckets::BackupLocation;
use milonga_client::Log;

use super::context::CommandContext;
use super::genesis::{InitialServers, print_layout};
use super::passwords::{PlainConsent, refuse_plain};
use crate::failure::{Failure, FailureKind, Outcome};
use crate::output::{counted, notice, or_dash, progress, show_on, table};
use crate::serve::admin::{self, MetricsRegistry};
use crate::serve::front_ends::restore::{RestoreFlags, check_base_archive, restore_with_topics};
use crate::serve::local_path::{local_path, path_or_bucket};
use crate::serve::time::spell_duration;

/// Time for the last round of a continuous backup, after a signal.
const LAST_ROUND_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct BackupArguments {
    /// A directory or `s3://BUCKET/PREFIX`: empty, or with an earlier backup to continue. S3 takes
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_REGION` and `AWS_ENDPOINT_URL`.
    /// `gs://` and `az://` take the `GOOGLE_*` and `AZURE_*` variables.
    #[arg(value_name = "BACKUP", value_parser = path_or_bucket())]
    location: BackupLocation,
    /// Keeps copying new records until stopped, and waits through outages of the cluster and the
    /// store.
    #[arg(long, conflicts_with = "drop_trimmed")]
    follow: bool,
    /// Time between two copies with `--follow`.
    #[arg(long, value_name = "TIME", default_value = "10s", requires = "follow", value_parser = parse_interval)]
    interval: Duration,
    /// Address for `/metrics`, `/livez` and `/readyz`, with `--follow`.
    #[arg(long, value_name = "ADDR", requires = "follow")]
    admin: Option<SocketAddr>,
    /// Keeps the moments of this last period restorable, e.g. `7d`. Records that the log trimmed
    /// earlier are deleted; live ones always stay. The backup remembers it; a new one has 30 days.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    keep: Option<Duration>,
    /// Deletes all records that the log has trimmed, however recently, so `restore --to` cannot go
    /// back before those trims. Replaces the backup if the whole log was trimmed beyond its end.
    #[arg(long)]
    drop_trimmed: bool,
    /// Reads all records of the earlier backup, and copies damaged ones again. Without this, only
    /// its newest chunk is read, and the sizes of the others.
    #[arg(long)]
    verify: bool,
    /// Reads the directories of stopped servers, for a cluster that has lost most of its layout
    /// servers. Name at least one log unit of each chain, and all surviving layout servers. An
    /// outdated copy of a directory is not detected, so check the times that are printed.
    #[arg(long, num_args = 1.., value_name = "DIR", conflicts_with_all = ["drop_trimmed", "verify", "follow", "keep"], value_parser = local_path())]
    dirs: Vec<PathBuf>,
    /// Treats positions that are missing from all `--dirs` as lost. Appends
    /// in flight during a failover can leave a few.
    #[arg(long, requires = "dirs")]
    force_lose_data: bool,
    #[command(flatten)]
    consent: PlainConsent,
}

#[derive(Debug, clap::Args)]
pub(super) struct RestoreArguments {
    /// The backup: a directory, or the URL of a bucket.
    #[arg(value_name = "BACKUP", value_parser = path_or_bucket())]
    location: BackupLocation,
    #[command(flatten)]
    flags: RestoreFlags,
    #[command(flatten)]
    servers: InitialServers,
}

pub(super) fn parse_interval(text: &str) -> Result<Duration, &'static str> {
    let allowed = Duration::from_millis(100)..=Duration::from_hours(24);
    let interval = humantime::parse_duration(text).ok();
    interval
        .filter(|it| allowed.contains(it))
        .ok_or("expected a time from `100ms` to `1d`")
}

impl BackupArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let store = self.location.open()?;
        echo_keep(self.keep);
        let summary = if self.follow {
            Box::pin(self.follow_until_signal(context, &store)).await?
        } else {
            Box::pin(self.take_once(context, &store)).await?
        };

        let text = || {
            format!(
                "positions {}..{} are in {}",
                summary.from, summary.end, self.location
            )
        };
        if self.verify && !self.follow && summary.irreparable_chunks > 0 {
            let text = "the backup is up to date, but trimmed records in it are damaged; they expire with --keep, or at once with --drop-trimmed";
            return Err(Failure::new(FailureKind::Damage, text));
        }
        context.output.one(&summary, text)
    }

    fn options(&self) -> BackupOptions {
        BackupOptions {
            keep: self.keep,
            drop_trimmed: self.drop_trimmed,
            verify: self.verify,
            ..BackupOptions::default()
        }
    }

    fn failure(&self, error: impl Into<Failure>) -> Failure {
        error.into().about(&self.location)
    }

    /// An existing backup goes on as it is, or a new password would stop all later runs.
    async fn check_consent(&self, log: &Log, store: &SharedStore) -> Outcome {
        if store.keys().is_some() || !self.consent.is_missing(log, &self.location).await? {
            return Ok(());
        }
        let earlier = backup::read_progress(store).await;
        match earlier.map_err(|why| self.failure(why))? {
            Some(_) => Ok(()),
            None => Err(refuse_plain("set MILONGA_BACKUP_KEY_FILE")),
        }
    }

    async fn take_once(
        &self,
        context: &CommandContext,
        store: &SharedStore,
    ) -> Outcome<BackupSummary> {
        let bar = progress(Some(0), "positions");
        let progress = &show_on(&bar);
        let taken = if self.dirs.is_empty() {
            let log = context.cluster.connect()?;
            Box::pin(self.check_consent(&log, store)).await?;
            let observer = Observer {
                progress,
                notice: &notice,
            };
            backup::take(&log, store, self.options(), &observer)
                .await
                .map_err(|why| self.failure(why))
        } else {
            let stopped = StoppedCluster::open(&self.dirs)?;
            let observer = Observer {
                progress,
                notice: &notice,
            };
            backup::offline::take(stopped, store, self.force_lose_data, &observer)
                .await
                .map_err(|why| self.failure(why))
        };
        bar.finish_and_clear();
        taken
    }

    async fn follow_until_signal(
        &self,
        context: &CommandContext,
        store: &SharedStore,
    ) -> Outcome<BackupSummary> {
        let registry = MetricsRegistry::install()?;
        let log = context.cluster.connect()?;
        Box::pin(self.check_consent(&log, store)).await?;
        let host = log.host();
        let mut writer = BackupWriter::open(&log, store, self.options())
            .await
            .map_err(|why| self.failure(why))?;

        let shutdown = crate::serve::catch_signals()?;
        if let Some(address) = self.admin {
            let ready = admin::local_check(|| Ok(()));
            admin::serve(address, registry, ready, host.clock.clone(), &host.tasks).await?;
        }

        let interval = humantime::format_duration(self.interval);
        notice(format_args!(
            "copies the log to {} every {interval}, until stopped",
            self.location
        ));
        let observer = Observer {
            notice: &notice,
            ..Observer::silent()
        };
        tokio::select! {
            biased;
            _ = shutdown.requested(&host.tasks) => {}
            why = backup::follow(&mut writer, self.interval, &observer) => return Err(self.failure(why)),
        }

        match host
            .clock
            .within(
                LAST_ROUND_TIMEOUT,
                writer.run_round(Duration::ZERO, &observer),
            )
            .await
        {
            Ok(last) => last.map_err(|why| self.failure(why)),
            Err(_) => Err(Failure::new(
                FailureKind::Unavailable,
                "stopped before the newest records were copied; the next backup continues this one",
            )),
        }
    }
}

/// Says how `--keep` was understood.
pub(super) fn echo_keep(keep: Option<Duration>) {
    if let Some(keep) = keep.map(spell_duration) {
        notice(format_args!("trimmed records stay for {keep}"));
    }
}

/// Verifies the backup at `location`, and prints what can be restored.
pub(super) async fn inspect(
    context: &CommandContext,
    location: &BackupLocation,
    depth: VerifyDepth,
) -> Outcome {
    let bar = progress(Some(0), "positions");
    let report = backup::verify(&location.open()?, depth, &show_on(&bar)).await;
    bar.finish_and_clear();
    let report = report.map_err(|why| Failure::from(why).about(location))?;
    context
        .output
        .one(&report, || format_report(&report, depth))?;

    if report.damaged.is_empty() {
        return Ok(());
    }
    let text = format!(
        "{}; repair the backup with `milonga cluster backup {location} --verify`",
        counted(report.damaged.len(), "damaged chunk")
    );
    Err(Failure::new(FailureKind::Damage, text))
}

fn format_report(report: &BackupReport, depth: VerifyDepth) -> String {
    let BackupSummary {
        cluster,
        from,
        end,
        taken,
        keep_ms,
        chunks,
        bytes,
        ..
    } = &report.summary;
    let keep = spell_duration(Duration::from_millis(*keep_ms));
    let ranges = report.restorable.iter().map(|it| {
        vec![
            format!("{} to {}", it.lowest, it.highest),
            format!("{} to {}", it.since, it.until),
        ]
    });

    let mut lines = vec![
        format!("backup of cluster {cluster}, taken {taken}"),
        format!(
            "positions {from}..{end} in {}, {bytes} bytes; trimmed records stay for {keep}",
            counted(chunks, "chunk")
        ),
        table(&["restorable positions", "times"], ranges),
    ];

    let keys = report.summary.keys.join(", ");
    lines.extend((!keys.is_empty()).then(|| format!("its records need these keys: {keys}")));
    if !report.holds.is_empty() {
        let holds = report.holds.iter().map(|it| {
            let (cluster, end) = (or_dash(it.cluster), or_dash(it.end));
            vec![
                it.id.to_string(),
                cluster,
                or_dash(it.created.as_ref()),
                end,
            ]
        });
        lines.push(table(
            &["hold", "restored cluster", "since", "up to"],
            holds,
        ));
    }
    lines.extend(report.bad_copies.iter().map(|name| {
        format!("{name} cannot be read; its other copy serves, and the next backup replaces it")
    }));
    lines.extend(
        report
            .damaged
            .iter()
            .map(|it| format!("{} is missing or damaged: positions {}", it.name, it.span)),
    );
    lines.extend(report.damaged.is_empty().then(|| match depth {
        VerifyDepth::Sizes => "all chunks are there; their records were not read".to_owned(),
        VerifyDepth::Contents => "all records are intact".to_owned(),
    }));
    lines.join("\n")
}

impl RestoreArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let mut restore = self.flags.open(&self.location).await?;
        let log = context.cluster.connect()?;

        let bar = progress(Some(0), "positions");
        let genesis = self.servers.into();
        let restored = restore_with_topics(&mut restore, &log, &genesis, &show_on(&bar)).await?;
        bar.finish_and_clear();

        // A success would suggest that the log is back at the state of the backup.
        let restored = restored.ok_or_else(|| Failure::conflict(
            "this backup was restored here before, so only the last steps were repeated; later records were kept; to return to the backup, use blank servers",
        ))?;
        check_base_archive(&log).await?;
        print_layout(context, &restored.layout, "restored")
    }
}
