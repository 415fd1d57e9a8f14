//! Retention, snapshots and trims, and the position of a time.

use std::time::Duration;

use indicatif::BinaryBytes;
use milonga_archive::mirror::is_mirror_cursor;
use milonga_client::agreed_time;
use milonga_host::clock::millis;
use milonga_objects::cursors::{CursorsState, is_feed_cursor};
use milonga_objects::directory::DirectoryState;
use milonga_objects::retention::{
    RangeOwner, RequiredRange, Retention, RetentionState, RetentionTask, RetentionUpdate,
    SnapshotInterval, TrimResult,
};
use milonga_objects::users::UsersState;
use milonga_objects::{Object, Objects, RetentionPolicy};
use milonga_store::Store;
use milonga_store::topics::namespace_admin;
use milonga_wire::Position;

use crate::cli::archive::save_before_deletion;
use crate::cli::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::{notice, printed};
use crate::serve::size::{parse_size, parse_size_with_unit};
use crate::serve::time::{TimeArgument, spell_duration};

/// Lowest needs that the text lists.
const NEEDS_SHOWN: usize = 20;

/// Limits of age and size, and intervals of snapshots.
#[derive(Debug, clap::Args)]
pub(crate) struct RetentionArguments {
    /// Deletes records older than this, e.g. `7d`.
    #[arg(long, value_parser = parse_age, value_name = "TIME")]
    age: Option<Duration>,
    /// Deletes the oldest records above this size of the log, e.g. `20GiB`; replicas do not count.
    #[arg(long, value_parser = parse_size_with_unit, value_name = "SIZE")]
    size: Option<u64>,
    /// Removes both limits.
    #[arg(long, conflicts_with_all = ["age", "size"])]
    keep_all: bool,
    /// Snapshots an object after this many updates.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    snapshot_updates: Option<u64>,
    /// Snapshots an object after this many bytes of updates, e.g. `64MiB`.
    #[arg(long, value_parser = parse_size, value_name = "SIZE")]
    snapshot_bytes: Option<u64>,
}

/// Parses a duration of at least a millisecond.
pub(crate) fn parse_age(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|why| why.to_string())?;
    if millis(time) == 0 {
        return Err("expected a duration of at least 1ms, e.g. `7d`".to_owned());
    }
    Ok(time)
}

fn open_retention(context: &CommandContext) -> Outcome<RetentionPolicy> {
    Ok(RetentionPolicy::of(&Objects::new(
        &context.cluster.connect()?,
    )))
}

impl RetentionArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let policy = open_retention(context)?;
        let known = |state: &RetentionState| (state.retention(), state.every());
        let (before, every) = policy.read(known).await?;

        let age_ms = self.age.map(millis);
        let retention = if self.keep_all {
            Retention::default()
        } else {
            Retention {
                age_ms: age_ms.or(before.age_ms),
                bytes: self.size.or(before.bytes),
            }
        };
        if retention != before {
            policy.update(&RetentionUpdate::Retain(retention)).await?;
        }

        let new = SnapshotInterval {
            updates: self.snapshot_updates.unwrap_or(every.updates),
            bytes: self.snapshot_bytes.unwrap_or(every.bytes),
        };
        if new != every {
            policy.update(&RetentionUpdate::Snapshots(new)).await?;
        }

        let log = policy.log();
        let now_ms = agreed_time(log).await;
        let trimmed = log.trimmed().await?;
        let kept = |state: &RetentionState| {
            let from = state.retained_from(now_ms).max(trimmed);
            (state.retention(), state.every(), from)
        };
        let (Retention { age_ms, bytes }, snapshots, from) = policy.read(kept).await?;
        let needs = policy.needs().await?;

        // Lower positions may be trimmed unless something needs them.
        let kept = printed! { age_ms, bytes, snapshots, retained_from: from, needs: &needs };
        context.output.one(&kept, || {
            let others = needs.len().saturating_sub(NEEDS_SHOWN);
            let others = (others > 0)
                .then(|| format!("\n            and {others} more; `-o json` lists all"));
            let needs =
                needs
                    .iter()
                    .take(NEEDS_SHOWN)
                    .map(|RequiredRange { what, from, .. }| {
                        format!("\nneeded      from {from} on by {what}")
                    });
            format!(
                "deletes     {}\nsnapshots   every {} updates, or {}\nkept from   {from}{}",
                deleted_records(age_ms, bytes),
                snapshots.updates,
                BinaryBytes(snapshots.bytes),
                needs.chain(others).collect::<String>()
            )
        })
    }
}

pub(crate) fn deleted_records(age_ms: Option<u64>, bytes: Option<u64>) -> String {
    let age = age_ms
        .map(|age| spell_duration(Duration::from_millis(age)))
        .map(|age| format!("records older than {age}"));
    let size = bytes.map(|size| format!("the oldest records above {}", BinaryBytes(size)));
    let limits: Vec<String> = age.into_iter().chain(size).collect();
    if limits.is_empty() {
        return "nothing automatically".to_owned();
    }
    format!("{}, unless something needs them", limits.join(", and "))
}

/// Opens objects with a client that may write to full disks, since its snapshots let the log be
/// trimmed.
fn open_on_full_disks(context: &CommandContext) -> Outcome<Objects> {
    let log = context
        .cluster
        .connect()?
        .with_space(milonga_client::SpaceClass::Reserve);
    Ok(Store::new(&log).objects().clone())
}

/// Loads objects of any size: one that has shrunk since its last snapshot may be all that fills a
/// disk.
async fn trim_after_snapshots(objects: &Objects, to: Position) -> Outcome<TrimResult> {
    Ok(RetentionTask::new(objects)
        .memory(u64::MAX)
        .trim(to)
        .await?)
}

pub(super) async fn trim(context: &CommandContext, to: Position, with_snapshots: bool) -> Outcome {
    Box::pin(save_before_deletion(context)).await?;

    if with_snapshots {
        let kept = trim_after_snapshots(&open_on_full_disks(context)?, to).await?;
        let hint = format!(
            "{NO_SNAPSHOT_HINT}; Kafka's topics need --force, too, which deletes their records below the position, and those that cursors have not read"
        );
        return print_trim(context, &kept, &hint);
    }
    let kept = open_retention(context)?.trim(to).await?;
    print_trim(context, &kept, SNAPSHOTS_HINT)
}

pub(super) async fn trim_by_force(
    context: &CommandContext,
    to: Position,
    with_snapshots: bool,
) -> Outcome {
    Box::pin(save_before_deletion(context)).await?;

    let objects = open_on_full_disks(context)?;
    let policy = RetentionPolicy::of(&objects);
    if with_snapshots {
        // Before any record is deleted.
        objects.log().check_trim(to).await?;
        let shortened = namespace_admin::delete_records_below(&objects, to);
        for (name, start) in Box::pin(shortened).await? {
            notice(format_args!(
                "partition {name} begins at offset {start} now"
            ));
        }
        let TrimResult { trimmed, .. } = trim_after_snapshots(&objects, to).await?;
        if let Some(need) = policy.lacks_snapshot(to).await? {
            let why = explain_short_trim(trimmed, &need, NO_SNAPSHOT_HINT);
            return Err(Failure::conflict(why));
        }
    }

    let forced = Box::pin(policy.trim_by_force(to)).await?;
    for need in forced.lose {
        let what = need.what;
        let from = need.from;
        notice(format_args!("{what} needed positions from {from} on"));
        if matches!(&what, RangeOwner::Cursor(name) if is_feed_cursor(name)) {
            notice(format_args!(
                "that change feed may lose all changes that it lacks, also those above {to}; its consumers must read the map again"
            ));
        }
    }
    report_lost(&forced.lost);

    let trimmed = forced.trimmed;
    let held_by = None;
    print_trim(context, &TrimResult { trimmed, held_by }, "")
}

pub(crate) fn report_lost(names: &[String]) {
    for name in names {
        let what = match name.strip_prefix("milonga/") {
            Some(DirectoryState::KIND) => {
                "all objects are lost with their directory: restart the programs that use objects, and the layout servers; opening a name then creates a new object"
                    .to_owned()
            }
            Some(UsersState::KIND) => {
                "all users, roles and grants are lost, and ports without TLS and --require-login serve anonymous clients again: add the users, and run `milonga user require-login`"
                    .to_owned()
            }
            Some(CursorsState::KIND) => "all cursors are lost".to_owned(),
            Some(RetentionState::KIND) => {
                "the retention is lost: set it again with `milonga log retention`".to_owned()
            }
            Some(_) | None => format!("object {name} is lost: opening it creates a new one"),
        };
        notice(what);
    }
}

const NO_SNAPSHOT_HINT: &str = "no snapshot was written: add space if the disk is full, or run the program that writes the object";
pub(crate) const SNAPSHOTS_HINT: &str = "--snapshots writes a snapshot first";

/// Prints the new trim point, and what held the trim back.
pub(crate) fn print_trim(context: &CommandContext, kept: &TrimResult, hint: &str) -> Outcome {
    let trimmed = kept.trimmed;
    if let Some(need) = &kept.held_by {
        notice(explain_short_trim(trimmed, need, hint));
    }
    let text = || format!("trimmed to {trimmed}");
    context.output.one(kept, text)
}

fn explain_short_trim(trimmed: Position, need: &RequiredRange, hint: &str) -> String {
    let what = &need.what;
    let from = need.from;
    let hint = match what {
        RangeOwner::Cursor(name) if is_mirror_cursor(name) => {
            "let its `milonga cluster mirror` catch up, or give the mirror up with `milonga cursor delete`"
        }
        RangeOwner::Cursor(name) if is_feed_cursor(name) => {
            "run `milonga kafka` until that change feed has caught up; with --force it may lose all changes that it lacks, also those above the position"
        }
        RangeOwner::Cursor(_) => "move it with `milonga cursor set`, or delete it",
        RangeOwner::Stream(_) => {
            "it has a retention of its own; change that, or use `milonga stream trim`"
        }
        RangeOwner::Object(_) | RangeOwner::Pin(_) => hint,
    };
    let why = match need.until {
        Some(until) => format!(
            "{what} keeps positions from {from} on for a roll-back, until the log reaches {until}; --snapshots --force passes them, but also deletes the records of Kafka there, and those that cursors have not read"
        ),
        None if matches!(what, RangeOwner::Pin(_)) => format!(
            "{what} keeps positions from {from} on for a roll-back or a reader of a snapshot; if its process has died, it expires within an hour"
        ),
        None => format!("{what} needs positions from {from} on; {hint}"),
    };
    format!("trimmed to {trimmed} only: {why}; see `milonga log retention`")
}

pub(super) async fn at(context: &CommandContext, time: TimeArgument) -> Outcome {
    let log = context.cluster.connect()?;
    let wall_ms = time.wall_ms(&log).await;
    let position = log.position_at(wall_ms).await?;
    let at = printed! { position, wall_ms };
    context.output.one(&at, || position.to_string())
}
