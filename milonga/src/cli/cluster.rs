//! `milonga cluster`: initialises, inspects, backs up, repairs and changes a cluster.

use std::time::Duration;

use clap::Subcommand;
use milonga_archive::restore::give_up_unrestored;
use milonga_client::control::InitError;
use milonga_client::control::caretaking::{self, relocate};
use milonga_node::history;
use milonga_objects::is_bound_to_position;
use milonga_wire::Address;

use super::change::{ChangeCommand, ChangeOptions, connect_for_change};
use super::context::CommandContext;
use super::genesis::{InitialServers, print_layout};
use super::settings::SettingScope;
use super::{backup, latency, mirror, status, upgrade, verify};
use crate::failure::{Failure, Outcome};
use crate::output::{counted, notice, printed};

/// Timeout of the request for an existing layout, and the pause before the next attempt.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Forms a new cluster from running servers with empty directories.
    #[command(after_help = "Example:
  milonga cluster init --layout 10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001 \\
      --sequencer 10.0.0.1:7011 --standby 10.0.0.2:7011 \\
      --chain 10.0.0.1:7021,10.0.0.2:7021 --chain 10.0.0.2:7022,10.0.0.3:7021")]
    Init(InitArguments),
    /// Shows the newest layout, the state of all servers, and a fix for each problem.
    #[command(after_help = "Example:
  milonga cluster status
  milonga cluster status -o json --wait --deadline 30s

The exit code is 3 if health is `unavailable`, and 0 if it is `ok` or `degraded`.")]
    Status {
        /// Waits until health is `ok`.
        #[arg(long)]
        wait: bool,
    },
    /// Measures round trips from this machine to all servers, and estimates append and read
    /// latency. Read-only.
    #[command(after_help = "Example:
  milonga cluster latency")]
    Latency,
    /// Shows the history of layouts: author, reason and change of each term.
    #[command(after_help = "Example:
  milonga cluster layouts")]
    Layouts,
    /// Shows all settings of the cluster. `milonga cluster set` changes most of them.
    #[command(after_help = "Example:
  milonga cluster settings -o json")]
    Settings(SettingScope),
    /// Lets a restored cluster do without the protections of its original that it still lacks.
    ///
    /// `milonga cluster status` lists them as `unrestored`: an archive, a spread, or more copies.
    #[command(after_help = "Example:
  milonga cluster accept-restore")]
    AcceptRestore,
    #[command(flatten)]
    Change(ChangeCommand),
    /// Raises the feature level after all programs were upgraded, or names those that are too old.
    ///
    /// The cluster then uses new formats, and refuses older programs. This cannot be undone.
    #[command(after_help = "Example:
  milonga cluster upgrade --plan
  milonga cluster upgrade")]
    Upgrade(ChangeOptions),
    /// Compares the entries and streams of all log units. Read-only.
    #[command(after_help = "Example:
  milonga cluster verify
  milonga cluster verify --rate 20000000 -o json
  milonga cluster verify --dirs milonga-dev/unit-* milonga-dev/layout-*    # of a stopped cluster")]
    Verify(verify::VerifyArguments),
    /// Replaces damaged records of log units with copies from replicas.
    #[command(after_help = "Example:
  milonga cluster repair
  milonga cluster repair unit-2")]
    Repair(verify::RepairArguments),
    /// Copies the log to a directory or to S3, once or continuously.
    ///
    /// The backup holds every record acknowledged before it started. `milonga inspect` verifies it.
    #[command(after_help = "Example:
  milonga cluster backup /backup/milonga
  milonga cluster backup /backup/milonga     # later: new records only
  milonga cluster backup s3://backups/milonga --follow --keep 7d
  milonga cluster backup rescued --dirs unit-1 unit-4 layout-1    # of a cluster that cannot start")]
    Backup(backup::BackupArguments),
    /// Forms a new cluster from a backup, on running servers with empty directories.
    #[command(after_help = "Example:
  milonga cluster restore /backup/milonga --layout 10.0.0.1:7001 --sequencer 10.0.0.1:7011 \\
    --chain 10.0.0.1:7021,10.0.0.2:7021
  milonga cluster restore /backup/milonga --to 4711 --layout …     # as of a position
  milonga cluster restore s3://backups/milonga --to 2026-11-23T12:00:00 --layout …")]
    Restore(backup::RestoreArguments),
    /// Copies the log to another cluster as it grows, until stopped.
    ///
    /// Readers there see the same positions, streams and objects.
    #[command(after_help = "Example:
  milonga cluster mirror --to other/milonga.toml --admin 127.0.0.1:9741
  milonga --cluster other/milonga.toml log follow")]
    Mirror(mirror::MirrorArguments),
    /// Promotes a mirror to a cluster that accepts appends.
    #[command(after_help = "Example:
  milonga --cluster other/milonga.toml cluster promote --source milonga.toml   # loses nothing
  milonga --cluster other/milonga.toml cluster promote --force-lose-data       # the source is lost
  milonga --cluster other/milonga.toml cluster mirror --to milonga.toml        # then: the other way")]
    Promote(mirror::PromoteArguments),
    /// Updates the addresses of moved servers. They keep their data.
    #[command(after_help = "Example:
  milonga cluster relocate 10.0.0.9:7021                                # one moved server
  milonga cluster relocate 10.1.0.1:7001 10.1.0.1:7011 10.1.0.1:7021    # all servers at once

Each server proves its identity. If layout servers were moved, also update `layout` in the cluster \
files of clients and the configuration of servers. A log unit that was down for long has been removed, and comes back as a spare.")]
    Relocate {
        /// New addresses of the servers.
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<Address>,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Empties a removed log unit, so that it can join again.
    ///
    /// Refused if the unit is still part of the cluster, or holds records that the log lacks.
    #[command(after_help = "Example:
  milonga cluster reset-unit 10.0.0.9:7021
  milonga cluster reset-unit 10.0.0.9:7021 --append     # first appends what the log lacks
  milonga cluster add spare 10.0.0.9:7021")]
    ResetUnit {
        /// Address of the unit.
        address: Address,
        /// First appends the records that the log lacks, in their order and with their streams.
        /// Leaves out snapshots, roll-backs, and the creation and removal of objects.
        #[arg(long, conflicts_with = "force_lose_data")]
        append: bool,
        /// Discards the records that only this unit holds. Needs an admin certificate.
        #[arg(long)]
        force_lose_data: bool,
        /// Prints the positions of the records that only this unit holds, and changes nothing.
        #[arg(long)]
        plan: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct InitArguments {
    #[command(flatten)]
    servers: InitialServers,
    /// Waits for the servers, up to --deadline. An initialised cluster is left as it is, and is not
    /// an error.
    #[arg(long)]
    wait: bool,
}

impl ClusterCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        crate::output::ignore_closed_stdout();
        match self {
            Self::Init(init) => init.run(context).await,
            Self::Backup(backup) => backup.run(context).await,
            Self::Restore(restore) => restore.run(context).await,
            Self::AcceptRestore => {
                give_up_unrestored(&super::change::connect_for_change(context)?).await?;
                let text = || "the cluster does without what was not restored".to_owned();
                context.output.one(&printed! { done: true }, text)
            }
            Self::Mirror(mirror) => mirror.run(context).await,
            Self::Promote(promote) => promote.run(context).await,
            Self::Status { wait } => status::run(context, wait).await,
            Self::Upgrade(options) => upgrade::run(context, &options).await,
            Self::Latency => latency::run(context).await,
            Self::Settings(scope) => Box::pin(scope.list(context)).await,
            Self::Layouts => print_layouts(context).await,
            Self::Verify(verify) => verify.run(context).await,
            Self::Repair(repair) => repair.run(context).await,
            Self::ResetUnit {
                address,
                plan: true,
                ..
            } => plan_reset(context, &address).await,
            Self::ResetUnit {
                address,
                append,
                force_lose_data,
                plan: false,
            } => reset_unit(context, &address, append, force_lose_data).await,
            Self::Relocate { addresses, options } => {
                let (log, request) = relocate(&connect_for_change(context)?, &addresses).await?;
                options.change(context, &log, &request).await
            }
            Self::Change(change) => change.run(context).await,
        }
    }
}

impl InitArguments {
    async fn run(self, context: &CommandContext) -> Outcome {
        let log = context.cluster.connect()?;
        let genesis = self.servers.into();
        if !self.wait {
            let decided = log.control().init(&genesis).await?;
            return print_layout(context, &decided.layout, "initialised");
        }

        let clock = &log.host().clock;
        let began = clock.now();
        loop {
            if let Ok(before) = log.with_deadline(ANSWER_TIMEOUT).newest_layout().await {
                // Completes an interrupted earlier attempt.
                log.with_outdated_reads().end().await?;
                return print_layout(context, &before.layout, "already initialised");
            }
            match log.control().init(&genesis).await {
                Ok(decided) => return print_layout(context, &decided.layout, "initialised"),
                Err(InitError::Server(_) | InitError::Unfinished(_))
                    if clock.now().since(began) < log.options().deadline => {}
                Err(error) => return Err(error.into()),
            }
            clock.sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn reset_unit(
    context: &CommandContext,
    address: &Address,
    append: bool,
    give_up: bool,
) -> Outcome {
    let log = context.cluster.connect()?;
    log.layout().await?;

    let mut appended = 0;
    let mut left_out = 0_u64;
    if append {
        let wanted = |streams: &[_], record: &[u8]| {
            let is_bound = is_bound_to_position(streams, record);
            left_out += u64::from(is_bound);
            !is_bound
        };
        appended = caretaking::reappend_records(&log, address, wanted).await?;
    }

    if left_out > 0 {
        return Err(Failure::conflict(format!(
            "{appended} appended again, but the unit was not emptied: {left_out} others are snapshots, roll-backs, or changes of names \
             and retention, which would do harm at new positions; objects that were created there stay lost, with their updates; `--force-lose-data` gives those up",
            appended = counted(appended, "record")
        )));
    }

    let reset = caretaking::reset_removed_unit(&log, address, give_up).await;
    if reset.is_err() && appended > 0 {
        notice(format_args!(
            "{appended} appended again",
            appended = counted(appended, "record")
        ));
    }

    let reset = reset?;
    let emptied = printed! {
        name: reset.unit.name,
        identity: reset.unit.identity,
        before: reset.before, // None if it was blank.
        appended,
    };
    context.output.one(&emptied, || {
        let name = &emptied.name;
        if emptied.before.is_some() {
            let first = if append {
                format!(
                    "{appended} appended again; ",
                    appended = counted(appended, "record")
                )
            } else {
                String::new()
            };
            let identity = &emptied.identity;
            format!("{first}{name} is empty now, with the new identity {identity}")
        } else {
            format!("{name} was already blank")
        }
    })
}

async fn plan_reset(context: &CommandContext, address: &Address) -> Outcome {
    let log = connect_for_change(context)?;
    log.layout().await?;
    let (name, sole_copies) = caretaking::plan_reset(&log, address).await?;
    let plan = printed! { name, sole_copies };
    context.output.one(&plan, || match &plan.sole_copies {
        Some(at) => format!(
            "{} holds records that the log lacks, at {at}; `--append` would append them again, except snapshots, roll-backs and changes of names or retention; `--force-lose-data` would discard them; nothing was changed",
            plan.name
        ),
        None => format!("{} can be emptied without a loss; nothing was changed", plan.name),
    })
}

async fn print_layouts(context: &CommandContext) -> Outcome {
    let log = context.cluster.connect()?;
    let newest = log.newest_layout().await?;
    let history = history::list_layouts(&log, &newest.layout, 0).await;
    let head = ["TERM", "TIME", "BY", "WHY", "CHANGE"];
    context.output.list(&history, &head, |past| {
        vec![
            past.term.to_string(),
            past.time.clone(),
            past.by.clone(),
            past.why.clone(),
            past.change.clone(),
        ]
    })
}
