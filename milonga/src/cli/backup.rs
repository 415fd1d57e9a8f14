//! `milonga cluster backup` and `restore`.

use std::path::PathBuf;

use milonga_admin::Observer;
use milonga_admin::backup::{self, BackupOptions};
use milonga_admin::restore::PendingRestore;
use milonga_admin::stopped_cluster::StoppedCluster;

use super::context::CommandContext;
use super::genesis::{InitialServers, print_layout};
use crate::failure::{Failure, Outcome};
use crate::output::{notice, progress, show_on};
use crate::serve::front_ends::restore::restore_with_topics;
use crate::serve::local_path::local_path;

#[derive(Debug, clap::Args)]
pub(super) struct BackupArguments {
    /// Backup directory: empty, or with an earlier backup to continue.
    #[arg(value_parser = local_path())]
    dir: PathBuf,
    /// Deletes the records that the log has trimmed from the backup, too. Without this, those of
    /// trimmed streams stay for 32 more runs. Those below the log's own trim point stay forever,
    /// and a backup is refused once that has passed its end. After a deletion, `restore --to`
    /// cannot go back before this backup.
    #[arg(long)]
    drop_trimmed: bool,
    /// Reads all records of the earlier backup, and copies damaged ones again. Without this, only
    /// its newest file is read.
    #[arg(long)]
    verify: bool,
    /// Reads the directories of stopped servers, for a cluster that has lost most of its layout
    /// servers. Name at least one log unit of each chain, and all surviving layout servers. An
    /// outdated copy of a directory is not detected, so check the times that are printed.
    #[arg(long, num_args = 1.., value_name = "DIR", conflicts_with_all = ["drop_trimmed", "verify"], value_parser = local_path())]
    dirs: Vec<PathBuf>,
    /// Treats positions that are missing from all `--dirs` as lost. Appends
    /// in flight during a failover can leave a few.
    #[arg(long, requires = "dirs")]
    force_lose_data: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct RestoreArguments {
    /// Directory of the backup.
    #[arg(value_parser = local_path())]
    dir: PathBuf,
    /// Restores only positions below this one.
    #[arg(long, value_name = "POSITION")]
    to: Option<u64>,
    /// Turns off the retention of the restored log and `retention.ms` of its Kafka topics.
    /// Otherwise records that have become too old since the backup are deleted at once. No space is
    /// freed until you delete the cursor `milonga/restore`.
    #[arg(long)]
    keep_all: bool,
    #[command(flatten)]
    servers: InitialServers,
}

impl BackupArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let bar = progress(Some(0), "positions");
        let summary = if self.dirs.is_empty() {
            let log = context.cluster.connect()?;
            let options = BackupOptions {
                drop_trimmed: self.drop_trimmed,
                verify: self.verify,
                read_only: false,
            };
            let observer = Observer {
                progress: &show_on(&bar),
                notice: &notice,
            };
            backup::take(&log, &self.dir, options, &observer).await?
        } else {
            let stopped = StoppedCluster::open(&self.dirs)?;
            let observer = Observer {
                progress: &show_on(&bar),
                notice: &notice,
            };
            backup::offline::take(stopped, &self.dir, self.force_lose_data, &observer)?
        };
        bar.finish_and_clear();
        context.output.one(&summary, || {
            format!(
                "positions {}..{} are in {}",
                summary.from,
                summary.end,
                self.dir.display()
            )
        })
    }
}

impl RestoreArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let mut restore = PendingRestore::open(&self.dir, self.to, self.keep_all)?;
        let log = context.cluster.connect()?;
        let bar = progress(Some(0), "positions");
        let genesis = self.servers.into();
        let restored = restore_with_topics(&mut restore, &log, &genesis, &show_on(&bar)).await?;
        bar.finish_and_clear();
        // A success would suggest that the log is back at the state of the backup.
        let restored = restored.ok_or_else(|| Failure::conflict(
            "this backup was restored here before, so only the last steps were repeated; later records were kept; to return to the backup, use blank servers",
        ))?;
        print_layout(context, &restored.layout, "restored")
    }
}
