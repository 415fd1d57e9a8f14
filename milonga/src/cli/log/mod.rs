//! `milonga log`: appends to and reads the log.

mod append;
mod pipe;
mod read;
mod retention;

use std::time::Duration;

use clap::Subcommand;
use indicatif::BinaryBytes;
use milonga_client::control::caretaking::{self, ClusterProbe, ProbedServer};
use milonga_frontend_server::entries::{INTERNAL_STREAMS, kind_name};
use milonga_objects::Objects;
use milonga_wire::{Backpointers, Position, StreamId};
use serde::Serialize;

use super::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{counted, printed};
use crate::serve::time::{TimeArgument, parse_time};

pub(super) use retention::{SNAPSHOTS_HINT, deleted_records, parse_age, print_trim, report_lost};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub(super) enum LogCommand {
    /// Appends a record, or each line of a file in order.
    #[command(after_help = "Example:
  milonga log append 'hello'
  milonga log append --stream orders --lines orders.jsonl
  tail -f app.log | milonga log append --lines -")]
    Append(append::AppendArguments),
    /// Prints the entries at a position or in a range.
    #[command(after_help = "Example:
  milonga log read 7
  milonga log read 0..100 -o json
  milonga log read --since 10m
  milonga log read 0.. --raw > all.txt")]
    Read(read::ReadArguments),
    /// Prints new entries as they are appended.
    #[command(after_help = "Example:
  milonga log follow --from 0 --raw
  milonga log follow --since 1h --stream orders")]
    Follow(read::FollowArguments),
    /// Prints the end of the log, which is above every acknowledged record.
    #[command(after_help = "Example:
  milonga log end -o json")]
    End,
    /// Fills a hole, a position that was issued but not written, without waiting for its writer.
    ///
    /// A record that has reached some replicas may be completed instead. Readers do the same by
    /// themselves, after a short wait.
    #[command(after_help = "Example:
  milonga log fill 41")]
    Fill {
        /// Position of the hole.
        position: u64,
    },
    /// Trims the log below a position, but keeps records that objects, cursors or readers need.
    #[command(after_help = "Example:
  milonga log retention           # shows what holds the log back
  milonga log trim 100000
  milonga log trim 100000 --snapshots")]
    Trim {
        /// First position to keep.
        position: u64,
        /// Trims even needed records: objects without a later snapshot are lost, and readers miss
        /// the records.
        #[arg(long)]
        force: bool,
        /// First writes the snapshots that the trim requires. With `--force`, no object is lost,
        /// but Kafka's topics and readers lose records.
        #[arg(long)]
        snapshots: bool,
    },
    /// Shows or sets retention and the snapshot policy, and shows the records that objects, cursors
    /// and readers need.
    ///
    /// The limits apply to records without a stream, and to native streams that have no `milonga
    /// stream retention`.
    #[command(after_help = "Example:
  milonga log retention --age 7d --size 20GiB
  milonga log retention --snapshot-updates 100000
  milonga log retention")]
    Retention(retention::RetentionArguments),
    /// Prints the position of the first record appended at or after a time.
    #[command(after_help = "Example:
  milonga log at 2h
  milonga log at 2026-11-23T12:00:00")]
    At {
        /// Time in UTC, or a duration before now.
        #[arg(value_parser = parse_time)]
        time: TimeArgument,
    },
    /// Lists all streams, with the position of their last record.
    #[command(after_help = "Example:
  milonga log streams
  milonga log streams orders invoices")]
    Streams {
        /// Names of streams that other programs write. Without its name, such a stream is listed
        /// by its id alone.
        #[arg(value_name = "NAME")]
        names: Vec<String>,
    },
    /// Prints size and growth of the log.
    #[command(after_help = "Example:
  milonga log stat --interval 5s")]
    Stat {
        /// Time over which growth is measured.
        #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
        interval: Duration,
    },
}

#[derive(Serialize)]
struct PrintedStream {
    stream: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// Position of its last record; `None` if the log units do not know it.
    last: Option<u64>,
}

impl LogCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        match self {
            Self::Append(append) => Box::pin(append.run(context)).await,
            Self::Read(read) => read.run(context).await,
            Self::Follow(follow) => follow.run(context).await,
            Self::End => print_end(context).await,
            Self::Fill { position } => fill_hole(context, Position(position)).await,
            Self::Trim {
                position,
                force,
                snapshots,
            } => {
                let to = Position(position);
                if force {
                    Box::pin(retention::trim_by_force(context, to, snapshots)).await
                } else {
                    Box::pin(retention::trim(context, to, snapshots)).await
                }
            }
            Self::Retention(retain) => Box::pin(retain.run(context)).await,
            Self::At { time } => Box::pin(retention::at(context, time)).await,
            Self::Streams { names } => print_streams(context, names).await,
            Self::Stat { interval } => print_stat(context, interval).await,
        }
    }
}

async fn print_end(context: &CommandContext) -> Outcome {
    let end = context.cluster.connect()?.end().await?;
    let shown = printed! { end: end.position, term: end.term };
    context.output.one(&shown, || end.position.to_string())
}

async fn fill_hole(context: &CommandContext, position: Position) -> Outcome {
    let entry = context.cluster.connect()?.fill(position).await?;
    let outcome = kind_name(&entry);
    let text = || format!("{position} holds {outcome}");
    context.output.one(&printed! { position, outcome }, text)
}

async fn print_streams(context: &CommandContext, asked: Vec<String>) -> Outcome {
    let log = context.cluster.connect()?;
    log.layout().await?;
    log.check_current()?;

    let mut names = log.stream_names().await;
    for (name, listed) in Objects::new(&log).all().await? {
        names.insert(listed.stream, format!("{} {name}", listed.kind));
    }
    let known = asked.into_iter().chain(INTERNAL_STREAMS.map(str::to_owned));
    names.extend(known.map(|name| (StreamId::of_name(&name), name)));

    let mut streams: Vec<PrintedStream> = caretaking::streams(&log)
        .await?
        .into_iter()
        .map(|(stream, last)| PrintedStream {
            stream: stream.to_string(),
            name: names.get(&stream).cloned(),
            last: match last {
                Backpointers::Known(last) => last.first().map(|last| last.0),
                Backpointers::Unknown => None,
            },
        })
        .collect();
    streams.sort_by_key(|stream| std::cmp::Reverse(stream.last));

    let head = ["last", "stream", "name"];
    context.output.list(&streams, &head, |one| {
        vec![
            one.last.map_or("?".to_owned(), |last| last.to_string()),
            one.stream.clone(),
            one.name.clone().unwrap_or_default(),
        ]
    })
}

async fn print_stat(context: &CommandContext, interval: Duration) -> Outcome {
    let log = context.cluster.connect()?;
    let before = log.end().await?.position;
    let began = log.host().clock.now();
    log.host().clock.sleep(interval).await;
    let end = log.end().await?.position;
    let seconds = log.host().clock.now().since(began).as_secs_f64();

    let watermark = log.watermark().await?;
    let probe = ClusterProbe::of(&log, &log.layout().await?.layout, ANSWER_TIMEOUT).await;
    let trimmed = probe.trimmed().unwrap_or_default();
    let units = probe.units.iter().filter_map(ProbedServer::answer);
    #[allow(clippy::cast_precision_loss)]
    let stat = printed! {
        end: end.0,
        watermark: watermark.0.min(end.0),
        trimmed: trimmed.0,
        positions: end.0.saturating_sub(trimmed.0),
        bytes: units.map(|unit| unit.bytes).sum::<u64>(),
        units: probe.units.len(),
        records_per_s: end.0.saturating_sub(before.0) as f64 / seconds,
    };

    context.output.one(&stat, || {
        format!(
            "end        {}\nwatermark  {}\ntrimmed    {}\npositions  {}\nbytes      {} on {}\ngrows by   {:.0} records/s",
            stat.end, stat.watermark, stat.trimmed, stat.positions, BinaryBytes(stat.bytes), counted(stat.units, "unit"), stat.records_per_s
        )
    })
}
