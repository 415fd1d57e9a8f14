//! `milonga cluster`, changes of the layout. Each command previews its change with `--plan`.

use std::str::FromStr;
use std::time::Duration;

use clap::Subcommand;
use indicatif::BinaryBytes;
use milonga_client::Log;
use milonga_client::control::{ChangePreview, ChangeRequest};
use milonga_node::status::{crowded_chains, segments};
use milonga_wire::{Layout, Position, RestartTrust, ServerEntry, Span, WriteMode};

use super::context::CommandContext;
use super::printed_layout::printed_layout;
use super::settings::{SettingScope, parse_update};
use crate::failure::{Failure, Outcome};
use crate::output::{notice, printed, progress, table};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DEFAULT_REASON: &str = "requested on the command line";

#[derive(Debug, Subcommand)]
pub(super) enum ChangeCommand {
    /// Adds a log unit, a chain, a spare or a standby sequencer.
    #[command(after_help = "Example:
  milonga cluster add spare 10.0.0.9:7021
  milonga cluster add unit 10.0.0.9:7021 --chain 0
  milonga cluster add chain 10.0.0.7:7021,10.0.0.8:7021,10.0.0.9:7021

The target number of replicas stays the same: see `milonga cluster set replicas=N`.")]
    Add {
        #[command(subcommand)]
        part: AddedPart,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Removes a log unit, a chain, a spare or a standby sequencer.
    #[command(after_help = "Example:
  milonga cluster remove unit unit-2 --plan
  milonga cluster remove chain 1")]
    Remove {
        #[command(subcommand)]
        part: RemovedPart,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Replaces a unit at once; the new unit copies the older records afterwards.
    #[command(after_help = "Example:
  milonga cluster replace unit-2 10.0.0.9:7021 --wait
  milonga cluster replace unit-2 unit-7        # unit-7 is a spare")]
    Replace {
        /// Unit to remove, by name or address.
        old: String,
        /// Name of a spare, or address of a new unit.
        new: String,
        #[command(flatten)]
        loss: LossOptions,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Changes a setting, the sequencer or the layout servers.
    #[command(after_help = "Settings:
  writes=chain|parallel         Clients write head to tail, or to all units of a chain at once
  replicas=N                    Log units that each chain should have
  min-replicas=N                Copies that a record needs before it is acknowledged
  stripe-width=N                Consecutive positions that go to one chain
  spread=region=N,zone=M        Regions, and zones in each, that every chain must cover
  trust-restarted=WHEN          A restarted majority serves alone: `same-boot`, `always` or `never`
  rebuild-after=TIME            Time for which a silent machine keeps its place, e.g. `10m`
  sequencer=STANDBY             Standby that becomes the sequencer
  layout-servers=A,B,C          All layout servers, those that stay and new ones, by name or address

Settings of the front ends:
  auto-create-topics=true|false  Kafka creates a missing topic when a client asks for it
  partitions=N                   Partitions of a topic whose creator names no number
  offsets.retention.minutes=N    Time after which Kafka deletes a group without members
  quota=SIZE                     Size of etcd's keys and history above which puts are refused
  max-request-bytes=SIZE         Size of etcd's largest request, up to 10MiB
  max-txn-ops=N                  Operations in a branch of one of etcd's transactions

Example:
  milonga cluster set writes=chain
  milonga cluster set auto-create-topics=false
  milonga cluster set replicas=3 --wait
  milonga cluster set sequencer=sequencer-2          # a standby
  milonga cluster set layout-servers=layout-1,layout-2,10.0.0.9:7001    # replaces layout-3

The new layout servers take over once a majority of them has the history. Then update `layout` in \
the cluster files of clients and the configuration of servers. Removed layout servers refer clients \
to their successors while they run.")]
    Set {
        /// One of the settings below.
        #[arg(value_name = "KEY=VALUE")]
        setting: String,
        #[command(flatten)]
        scope: SettingScope,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Adds spares to under-replicated chains and copies missing ranges.
    #[command(after_help = "Example:
  milonga cluster heal --wait")]
    Heal {
        /// Goes on once without the units for which the others wait after a power cut. Loses
        /// acknowledged records if those came back with older data. Needs an admin certificate.
        #[arg(long)]
        trust_restarted: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Begins a new term with the same servers, and rebuilds the sequencer's state.
    ///
    /// This brings restarted servers back into service. Caretakers do it by themselves.
    #[command(after_help = "Example:
  milonga cluster rebuild-sequencer")]
    RebuildSequencer {
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Gives up records that no log unit holds any more, so that readers stop waiting for them.
    ///
    /// Their positions read as junk afterwards. Needs an admin certificate.
    #[command(after_help = "Example:
  milonga cluster declare-lost 1000..1010 --plan
  milonga cluster declare-lost 1000..1010 --yes-lose-data

Records that any running unit still holds stay readable, also those of a removed one.")]
    DeclareLost {
        /// Range of positions; TO is excluded.
        #[arg(value_name = "FROM..TO", value_parser = parse_span)]
        span: Span,
        /// Confirms the data loss.
        #[arg(long, required_unless_present = "plan")]
        yes_lose_data: bool,
        /// Position at which the log continues; choose one above every record ever appended.
        /// Required if no running sequencer remembers the end of the log.
        #[arg(long, value_name = "P")]
        end: Option<u64>,
        #[command(flatten)]
        options: ChangeOptions,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum AddedPart {
    /// Adds a log unit at the tail of a chain.
    #[command(after_help = "Example:
  milonga cluster add unit 10.0.0.9:7021 --chain 0 --wait

The target number of replicas stays the same: see `milonga cluster set replicas=N`.")]
    Unit {
        /// Address of a running, empty unit, or the name of a spare.
        #[arg(value_name = "ADDRESS")]
        unit: String,
        /// Number of the chain, from 0, in the order of `cluster status`.
        #[arg(long, value_name = "N")]
        chain: usize,
    },
    /// Adds a chain, for more throughput. It takes a share of the new records; nothing is copied.
    #[command(after_help = "Example:
  milonga cluster add chain 10.0.0.7:7021,10.0.0.8:7021,10.0.0.9:7021")]
    Chain {
        /// Addresses of running, empty units, or names of spares, head first.
        #[arg(value_name = "ADDRESS", required = true, value_delimiter = ',')]
        units: Vec<String>,
    },
    /// Adds spare log units, which take the place of units that fail or are removed.
    #[command(after_help = "Example:
  milonga cluster add spare 10.0.0.9:7021")]
    Spare {
        /// Addresses of running, empty units.
        #[arg(value_name = "ADDRESS", required = true, value_delimiter = ',')]
        units: Vec<String>,
    },
    /// Adds a standby sequencer, which takes over when the sequencer fails.
    #[command(after_help = "Example:
  milonga cluster add standby 10.0.0.9:7011")]
    Standby {
        /// Address of a running sequencer.
        #[arg(value_name = "ADDRESS")]
        sequencer: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum RemovedPart {
    /// Removes a log unit from its chain.
    ///
    /// A unit is removed once a spare has copied its data, so no position is under-replicated. This
    /// takes several terms. After an interruption, repeat the command to continue.
    #[command(after_help = "Example:
  milonga cluster remove unit unit-2 --plan
  milonga cluster remove unit unit-2
  milonga cluster remove unit unit-2 --now --wait    # unit-2 is down

A unit is not removed if it may hold the only copy of some records.")]
    Unit {
        /// Name or address of the unit. Several are allowed with `--now --force-lose-data`.
        #[arg(value_name = "NAME", required = true, value_delimiter = ',')]
        names: Vec<String>,
        /// Removes the unit at once: a spare replaces it and copies its data afterwards.
        #[arg(long)]
        now: bool,
        /// Leaves the unit's place empty until the cluster is next healed.
        #[arg(long, requires = "now", conflicts_with_all = ["force_lose_data", "end"])]
        no_spare: bool,
        #[command(flatten)]
        loss: LossOptions,
    },
    /// Removes chains, so that new records go to the others.
    ///
    /// The records of a removed chain stay on its units, which become spares once those records are
    /// trimmed, or moved by `remove unit`. The remaining chains are numbered again.
    #[command(after_help = "Example:
  milonga cluster remove chain 1
  milonga cluster remove chain 1 --force-lose-data --plan    # all its units are lost")]
    Chain {
        /// Numbers of the chains, from 0, in the order of `cluster status`.
        #[arg(value_name = "N", required = true, value_delimiter = ',')]
        chains: Vec<usize>,
        #[command(flatten)]
        loss: LossOptions,
        /// Addresses of new units, which form a chain in place of the lost ones.
        #[arg(
            long,
            value_name = "ADDRS",
            value_delimiter = ',',
            requires = "force_lose_data"
        )]
        instead: Vec<String>,
    },
    /// Removes a spare log unit.
    #[command(after_help = "Example:
  milonga cluster remove spare unit-7")]
    Spare {
        /// Name or address of the spare.
        name: String,
    },
    /// Removes a standby sequencer.
    #[command(after_help = "Example:
  milonga cluster remove standby sequencer-2")]
    Standby {
        /// Name or address of the standby.
        name: String,
    },
}

/// Options of changes that may lose data.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Giving up data")]
pub(super) struct LossOptions {
    /// Removes units even if they hold the only copy of some entries, which are recorded as lost.
    /// Needs an admin certificate.
    #[arg(long)]
    force_lose_data: bool,
    /// Position at which the log continues; choose one above every record ever appended.
    /// Required if no running sequencer remembers the end of the log.
    #[arg(long, value_name = "P", requires = "force_lose_data")]
    end: Option<u64>,
}

/// Options of every change.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "For every change")]
pub(super) struct ChangeOptions {
    /// Prints the effects of the change without making it.
    #[arg(long, global = true)]
    plan: bool,
    /// Waits until all data is fully replicated, or no unit is left to copy it to.
    #[arg(long, global = true, conflicts_with = "plan")]
    wait: bool,
    /// Reason, recorded in the history of layouts.
    #[arg(long, global = true, value_name = "TEXT", default_value = DEFAULT_REASON)]
    why: String,
}

/// Parses `KEY=VALUE`.
fn parse_setting(text: &str) -> Outcome<ChangeRequest> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    Ok(match (key, value) {
        ("replicas", _) => ChangeRequest::Replicas(parse_number(value)?),
        ("min-replicas", _) => ChangeRequest::MinReplicas(parse_number(value)?),
        ("stripe-width", _) => ChangeRequest::StripeWidth(parse_number(value)?),
        ("writes", "chain") => ChangeRequest::Writes(WriteMode::Chain),
        ("writes", "parallel") => ChangeRequest::Writes(WriteMode::Parallel),
        ("writes", _) => return Err(Failure::usage("`writes` must be `chain` or `parallel`")),
        ("trust-restarted", "same-boot") => ChangeRequest::TrustRestarted(RestartTrust::SameBoot),
        ("trust-restarted", "always") => ChangeRequest::TrustRestarted(RestartTrust::Always),
        ("trust-restarted", "never") => ChangeRequest::TrustRestarted(RestartTrust::Never),
        ("rebuild-after", _) => {
            let time = humantime::parse_duration(value).ok();
            let seconds = time.and_then(|time| u32::try_from(time.as_secs()).ok());
            let expected =
                || Failure::usage("`rebuild-after` must be a time from `1s` on, such as `10m`");
            ChangeRequest::RebuildAfter(seconds.filter(|it| *it > 0).ok_or_else(expected)?)
        }
        ("spread", _) => ChangeRequest::Spread(value.parse().map_err(Failure::usage)?),
        ("sequencer", to) if !to.is_empty() => ChangeRequest::MoveSequencer { to: to.to_owned() },
        ("layout-servers", all) if !all.is_empty() => ChangeRequest::SetLayoutServers {
            servers: all.split(',').map(str::to_owned).collect(),
        },
        _ => {
            return Err(Failure::usage(format!(
                "`{text}` is not a setting; expected `replicas=N`, `min-replicas=N`, \
                 `stripe-width=N`, `writes=chain|parallel`, `trust-restarted=same-boot|always|never`, `spread=region=N`, `rebuild-after=TIME`, `sequencer=STANDBY`, \
                 `layout-servers=A,B,C`, or one of those in `milonga cluster settings`"
            )));
        }
    })
}

fn parse_number<N: FromStr>(text: &str) -> Outcome<N> {
    let number = text.parse();
    number.map_err(|_| Failure::usage(format!("expected a number, e.g. `3`, not `{text}`")))
}

fn parse_span(text: &str) -> Result<Span, String> {
    let parsed = || {
        let (from, to) = text.split_once("..")?;
        Some(Span::new(
            Position(from.parse().ok()?),
            Position(to.parse().ok()?),
        ))
    };
    let span = parsed().ok_or("expected FROM..TO, e.g. `1000..1010`")?;
    if span.is_empty() {
        return Err(format!("{span} is empty; expected FROM below TO"));
    }
    Ok(span)
}

impl ChangeCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        if let Self::Set {
            setting,
            scope,
            options,
        } = &self
            && let Some(update) = parse_update(setting)?
        {
            return Box::pin(scope.change(context, update, options.plan)).await;
        }

        let spare = match &self {
            Self::Remove {
                part: RemovedPart::Spare { name },
                ..
            } => Some(name.clone()),
            _ => None,
        };

        let (request, options) = self.into_request()?;
        let log = connect_for_change(context)?;
        if let Some(spare) = spare {
            check_spare(&log, &spare).await?;
        }
        options.change(context, &log, &request).await
    }

    fn into_request(self) -> Outcome<(ChangeRequest, ChangeOptions)> {
        Ok(match self {
            Self::Add { part, options } => (part.into_request(), options),
            Self::Remove { part, options } => (part.into_request()?, options),
            Self::Replace {
                old,
                new,
                loss,
                options,
            } => {
                let force = loss.force_lose_data;
                let request = ChangeRequest::Replace { old, new, force };
                (with_end(loss.end, request), options)
            }
            Self::Set {
                setting, options, ..
            } => (parse_setting(&setting)?, options),
            Self::Heal {
                trust_restarted: true,
                options,
            } => (ChangeRequest::ContinueOnTrust, options),
            Self::Heal { options, .. } => (ChangeRequest::Heal, options),
            Self::RebuildSequencer { options } => (ChangeRequest::Rebuild, options),
            Self::DeclareLost {
                span, end, options, ..
            } => (with_end(end, ChangeRequest::DeclareLost(span)), options),
        })
    }
}

impl AddedPart {
    fn into_request(self) -> ChangeRequest {
        match self {
            Self::Unit { unit, chain } => ChangeRequest::AddUnit { chain, unit },
            Self::Chain { units } => ChangeRequest::AddChain { units },
            Self::Spare { units } => ChangeRequest::AddSpare {
                unit: units.join(","),
            },
            Self::Standby { sequencer } => ChangeRequest::AddStandby { sequencer },
        }
    }
}

impl RemovedPart {
    fn into_request(self) -> Outcome<ChangeRequest> {
        Ok(match self {
            Self::Unit {
                names,
                now,
                no_spare,
                loss,
            } => {
                let force = loss.force_lose_data;
                if force && !now {
                    return Err(Failure::usage("--force-lose-data requires --now"));
                }
                if names.len() > 1 && !force {
                    return Err(Failure::usage(
                        "expected one name; several are allowed with --now --force-lose-data",
                    ));
                }

                let unit = names.join(",");
                if no_spare {
                    ChangeRequest::RemoveUnit { unit }
                } else if now {
                    with_end(loss.end, ChangeRequest::Evict { unit, force })
                } else {
                    ChangeRequest::Drain { unit }
                }
            }
            Self::Chain {
                chains,
                loss,
                instead,
            } if loss.force_lose_data => {
                with_end(loss.end, ChangeRequest::LoseChains { chains, instead })
            }
            Self::Chain { chains, .. } => ChangeRequest::RemoveChains { chains },
            Self::Spare { name } => ChangeRequest::Drain { unit: name },
            Self::Standby { name } => ChangeRequest::RemoveStandby { sequencer: name },
        })
    }
}

/// Refuses to remove a unit that serves in a chain as if it were a spare.
async fn check_spare(log: &Log, spare: &str) -> Outcome {
    let decided = log.newest_layout().await?;
    let is_asked =
        |unit: &&ServerEntry| unit.name.as_str() == spare || unit.address.to_string() == spare;
    match decided.layout.units.iter().find(is_asked) {
        Some(unit) => Err(Failure::conflict(format!(
            "{} serves in a chain; expected a spare; try `remove unit`",
            unit.name
        ))),
        None => Ok(()),
    }
}

/// Connects a client that makes the requested change only, and supervises nothing.
pub(super) fn connect_for_change(context: &CommandContext) -> Outcome<Log> {
    context
        .cluster
        .connect_with(|options| options.maintain = false)
}

impl ChangeOptions {
    /// Makes the change that `request` requests, or prints its plan.
    pub(super) async fn change(
        &self,
        context: &CommandContext,
        log: &Log,
        request: &ChangeRequest,
    ) -> Outcome {
        if self.plan {
            let preview = log.control().preview(request).await?;
            crowded_chains(&preview.layout).iter().for_each(notice);
            if !preview.lost.is_empty() {
                notice(format_args!("after a loss, {AFTER_LOSS}"));
            }
            return print_plan(context, &preview);
        }

        if request.may_lose() {
            warn_of_loss(log, request).await?;
        }

        let before = log.newest_layout().await?;
        let work = apply(log, request, self);
        let layout =
            if self.wait || matches!(request, ChangeRequest::Drain { .. } | ChangeRequest::Heal) {
                with_progress(log, request, work).await?
            } else {
                work.await?
            };

        if layout
            .lost
            .iter()
            .any(|span| !before.layout.lost.contains(span))
        {
            notice(AFTER_LOSS);
        }
        let is_listed = |old: &ServerEntry| {
            layout
                .layout_servers
                .iter()
                .any(|it| it.address == old.address)
        };
        if matches!(request, ChangeRequest::SetLayoutServers { .. })
            && !before.layout.layout_servers.iter().all(is_listed)
        {
            notice(
                "update `layout` in all cluster files and in the configuration of all servers, before you stop the removed layout servers",
            );
        }
        if matches!(request, ChangeRequest::Beyond { .. }) {
            notice(
                "restart all clients and front ends, unless --end is surely above every earlier position: they would miss new records below that",
            );
        }
        if !self.wait {
            report_pending_copies(&layout);
        }
        crowded_chains(&layout).iter().for_each(notice);

        let term = layout.term;
        let made = printed! { term, layout: printed_layout(&layout) };
        context.output.one(&made, || {
            let change = if layout.term == before.layout.term {
                "nothing to change"
            } else {
                &layout.origin.change
            };
            format!("term {term}: {change}\n\n{}", format_chains(&layout))
        })
    }
}

const AFTER_LOSS: &str = "objects go on without the lost records. Later ones that depend on them lose their effect, too: conditional writes, new holders of locks, batches of idempotent Kafka producers, \
    and all of an object that was created there. Later etcd revisions and Kafka offsets are renumbered: restart lock holders, watchers and producers, reset consumer groups, and create change feeds of etcd again. \
    etcd's keys may be incomplete, so they are refused with the alarm CORRUPT until `etcdctl alarm disarm`. \
    Lost changes of users are undone, also revocations, new passwords and the need to log in: check `milonga user list`. If their snapshot is lost, front ends refuse all clients. \
    An object that has lost its snapshot cannot be read: restore a backup, or `milonga object remove` it; `milonga log trim 0 --force` replaces a lost directory of objects by an empty one, and lost users by none";

/// Warns if older records have fewer copies than new ones will have.
fn report_pending_copies(layout: &Layout) {
    let fewest = |closed: bool| {
        let segments = layout
            .segments
            .iter()
            .filter(|segment| segment.end.is_some() == closed);
        let chains = segments.flat_map(|segment| &segment.chains);
        chains.map(|chain| chain.units.len()).min()
    };
    let (Some(old), Some(new)) = (fewest(true), fewest(false)) else {
        return;
    };

    let start = layout.open_segment().start;
    let target = layout.settings.replicas;
    if old < new && old < target.into() {
        notice(format_args!(
            "records below {start} are being copied: some have {old} of {new} copies so far; `milonga cluster status --wait` waits for it"
        ));
    } else if old < new {
        notice(format_args!(
            "records below {start} keep {old} of {new} copies; `milonga cluster set replicas={new} --wait` copies them, too"
        ));
    }
}

fn with_end(end: Option<u64>, request: ChangeRequest) -> ChangeRequest {
    match end {
        Some(end) => ChangeRequest::Beyond {
            end: Position(end),
            request: Box::new(request),
        },
        None => request,
    }
}

async fn apply(log: &Log, request: &ChangeRequest, options: &ChangeOptions) -> Outcome<Layout> {
    let decided = log.control().apply(request, &options.why).await?;
    if matches!(request, ChangeRequest::Heal) {
        return match milonga_node::status::missing_copies(&decided.layout).first() {
            None => Ok(decided.layout.clone()),
            Some(issue) => Err(Failure::conflict(format!(
                "still under-replicated: {issue}"
            ))),
        };
    }

    // The client that makes a term recovers the closed positions that units lack. Wait for that:
    // this process is about to exit.
    let clock = &log.host().clock;
    let _ = clock
        .within(log.options().deadline, log.control().recover())
        .await;

    // A removed unit gets no replacement.
    if !options.wait || matches!(request, ChangeRequest::RemoveUnit { .. }) {
        return Ok(decided.layout.clone());
    }
    log.control().heal(&options.why).await?;
    let layout = log.newest_layout().await?.layout.clone();
    if let Some(issue) = milonga_node::status::missing_copies(&layout).first() {
        notice(format_args!("warning: still under-replicated: {issue}"));
    }
    Ok(layout)
}

/// Announces possible data loss before the change.
async fn warn_of_loss(log: &Log, request: &ChangeRequest) -> Outcome {
    let preview = log.control().preview(request).await?;
    let lost = spans(&preview.lost);
    if lost.is_empty() && matches!(request, ChangeRequest::Beyond { .. }) {
        notice("no position below --end is lost; records above it are");
    } else if lost.is_empty() {
        notice(
            "this gives up no position of the log, unless the units that stay have lost records, as on older directories",
        );
    } else {
        notice(format_args!(
            "permanently lost, unless a unit that stays holds it: {}",
            lost.join(", ")
        ));
    }
    Ok(())
}

/// Runs `work` with a progress bar of the copies, if stderr is a terminal.
async fn with_progress(
    log: &Log,
    request: &ChangeRequest,
    work: impl Future<Output = Outcome<Layout>>,
) -> Outcome<Layout> {
    let bar = progress(Some(0), "positions copied");
    if bar.is_hidden() {
        return work.await;
    }

    let poll = async {
        let mut most = 0;
        loop {
            if let Ok(remaining) = log.control().positions_to_copy(request).await {
                most = remaining.max(most);
                bar.set_length(most);
                bar.set_position(most - remaining);
            }
            log.host().clock.sleep(POLL_INTERVAL).await;
        }
    };

    let outcome = tokio::select! {
        biased;
        outcome = work => outcome,
        () = poll => Err(Failure::failed("the progress bar ended before the change")),
    };
    bar.finish_and_clear();
    outcome
}

fn spans(spans: &[Span]) -> Vec<String> {
    spans.iter().map(ToString::to_string).collect()
}

fn print_plan(context: &CommandContext, preview: &ChangePreview) -> Outcome {
    let copies = preview.copies.iter().map(|copy| {
        printed! {
            unit: &copy.gap.unit.name,
            start: copy.gap.segment,
            chain: copy.gap.chain,
            positions: copy.positions,
            bytes: copy.bytes,
        }
    });
    let reach = preview.reach.iter().map(|one| {
        let server = &one.server;
        printed! { name: &server.name, address: &server.address, answers: one.answers }
    });

    let plan = printed! {
        terms: preview.terms,
        change: &preview.change,
        redundancy: &preview.redundancy,
        copies: copies.collect::<Vec<_>>(),
        copy_positions: preview.copies.iter().map(|copy| copy.positions).sum::<u64>(),
        copy_bytes: preview.copies.iter().map(|copy| copy.bytes).sum::<u64>(),
        reach: reach.collect::<Vec<_>>(),
        lost: spans(&preview.lost),
    };
    let layout = &preview.layout;
    let planned = printed! { term: layout.term, layout: printed_layout(layout), plan };
    context.output.one(&planned, || format_plan(preview))
}

/// Formats each segment with its chains on a line.
fn format_chains(layout: &Layout) -> String {
    let lines: Vec<String> = segments(layout).iter().map(ToString::to_string).collect();
    lines.join("\n")
}

fn format_plan(plan: &ChangePreview) -> String {
    let terms = match plan.terms {
        1 => "one term".to_owned(),
        terms => format!("{terms} terms"),
    };
    let mut parts = vec![
        format!("would take {terms}: {}; nothing was changed", plan.change),
        format_chains(&plan.layout),
    ];

    let head = ["POSITIONS", "CHAIN", "COPIES NOW", "AFTER", "TARGET"];
    let rows = plan.redundancy.iter().map(|row| {
        let end = row.end.map_or(String::new(), |end| end.to_string());
        vec![
            format!("{}..{end}", row.start),
            row.chain.to_string(),
            row.before.to_string(),
            row.after.to_string(),
            row.target.to_string(),
        ]
    });
    parts.push(table(&head, rows));

    if plan.copies.is_empty() {
        parts.push("nothing to copy".to_owned());
    } else {
        let head = ["COPY TO", "FROM POSITION", "CHAIN", "POSITIONS", "BYTES"];
        let rows = plan.copies.iter().map(|copy| {
            vec![
                copy.gap.unit.name.to_string(),
                copy.gap.segment.to_string(),
                copy.gap.chain.to_string(),
                copy.positions.to_string(),
                format!("about {}", BinaryBytes(copy.bytes)),
            ]
        });
        parts.push(table(&head, rows));
    }

    let silent: Vec<&str> = plan
        .reach
        .iter()
        .filter(|one| !one.answers)
        .map(|one| one.server.name.as_str())
        .collect();
    let all = plan.reach.iter().map(|one| one.server.name.as_str());
    parts.push(format!(
        "servers to contact: {}",
        all.collect::<Vec<_>>().join(", ")
    ));
    if !silent.is_empty() {
        parts.push(format!("no answer from: {}", silent.join(", ")));
    }
    if !plan.lost.is_empty() {
        parts.push(format!(
            "may be permanently lost: {}",
            spans(&plan.lost).join(", ")
        ));
    }
    parts.join("\n\n")
}
