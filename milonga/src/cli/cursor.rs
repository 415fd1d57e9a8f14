//! `milonga cursor`: durable, named positions in the log.

use clap::Subcommand;

use milonga_client::Position;
use milonga_frontend_server::entries::check_start;
use milonga_objects::cursors::{
    Cursor, CursorCondition, CursorOutcome as MoveOutcome, is_feed_cursor, is_managed_cursor,
};
use milonga_objects::{Cursors, Objects, RetentionPolicy};

use super::arguments::{StreamArgument, parse_cursor_name, parse_position};
use super::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::{notice, printed};

#[derive(Debug, Subcommand)]
pub(super) enum CursorCommand {
    /// Lists all cursors with their positions.
    #[command(after_help = "Example:
  milonga cursor list")]
    List,
    /// Prints the position of a cursor. Exits 5 if it does not exist.
    #[command(after_help = "Example:
  milonga cursor get billing -o json")]
    Get {
        /// Name of the cursor.
        #[arg(value_parser = parse_cursor_name)]
        name: String,
    },
    /// Creates or moves a cursor. The log keeps the records from its position on.
    #[command(after_help = "Example:
  milonga cursor set billing 0 --absent --stream orders
  milonga cursor set billing 4712 --expect-version 4711")]
    Set {
        /// Name of the cursor.
        #[arg(value_parser = parse_cursor_name)]
        name: String,
        /// Next position to read.
        #[arg(value_parser = parse_position)]
        position: u64,
        /// Keeps only this stream, named as in `milonga stream list`. Without it, a cursor keeps
        /// the stream that it had, and a new one keeps all streams.
        #[arg(long, value_name = "STREAM")]
        stream: Option<StreamArgument>,
        /// Exits 4 and changes nothing unless the cursor has this version, which `cursor get -o
        /// json` prints.
        #[arg(long, value_name = "VERSION")]
        expect_version: Option<u64>,
        /// Exits 4 and changes nothing if the cursor exists.
        #[arg(long, conflicts_with = "expect_version")]
        absent: bool,
    },
    /// Removes a cursor, so that the records that it has not read can be trimmed.
    #[command(after_help = "Example:
  milonga cursor delete billing
  milonga cursor delete --prefix worker-")]
    Delete {
        /// Name of the cursor.
        #[arg(value_parser = parse_cursor_name)]
        name: String,
        /// Exits 4 and changes nothing unless the cursor has this version, which `cursor get -o
        /// json` prints.
        #[arg(long, value_name = "VERSION")]
        expect_version: Option<u64>,
        /// Removes all cursors whose names begin with NAME, except those of change feeds, of
        /// mirrors and of the cluster itself.
        #[arg(long, conflicts_with = "expect_version")]
        prefix: bool,
    },
}

impl CursorCommand {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let log = context.cluster.connect()?;
        let cursors = Cursors::of(&Objects::new(&log));
        let find = async |name: &str| {
            let found = cursors.get(name).await?;
            found.ok_or_else(|| Failure::not_found(format!("there is no cursor `{name}`")))
        };

        match self {
            Self::Get { name } => {
                let cursor = find(&name).await?;
                print_cursor(
                    context,
                    &cursors,
                    &name,
                    cursor,
                    cursor.position.to_string(),
                )
            }
            Self::List => {
                for (name, cursor) in cursors.all().await? {
                    let text = format!("{name} {}", cursor.position);
                    print_cursor(context, &cursors, &name, cursor, text)?;
                }
                Ok(())
            }
            Self::Set {
                name,
                position,
                stream,
                expect_version,
                absent,
            } => {
                if is_feed_cursor(&name) && cursors.objects().look_up(&name).await?.is_some() {
                    return Err(Failure::conflict(format!(
                        "`{name}` belongs to a change feed, which would skip changes without notice; nothing was changed; run `milonga kafka` until it has caught up, or delete the cursor to give them up"
                    )));
                }

                let expect = condition(expect_version, absent);
                let position = check_start(&log, Position(position)).await?;
                let (version, moved) = match stream {
                    Some(stream) => move_in(&cursors, &name, &stream, position, expect).await?,
                    None => cursors.move_to(&name, position, expect).await?,
                };
                check_outcome(context, &name, moved)?;
                let cursor = Cursor { position, version };
                print_cursor(context, &cursors, &name, cursor, position.to_string())
            }
            Self::Delete {
                name, prefix: true, ..
            } => delete_by_prefix(context, &cursors, &name).await,
            Self::Delete {
                name,
                expect_version,
                ..
            } => {
                let expect = condition(expect_version, false);
                find(&name).await?;
                let (version, removed) = cursors.remove(&name, expect).await?;
                check_outcome(context, &name, removed)?;
                let deleted = printed! { name: &name, version };
                context.output.one(&deleted, || format!("deleted {name}"))
            }
        }
    }
}

async fn delete_by_prefix(context: &CommandContext, cursors: &Cursors, prefix: &str) -> Outcome {
    let names = cursors.all().await?.into_iter().map(|(name, _)| name);
    let names: Vec<_> = names
        .filter(|name| name.starts_with(prefix) && !is_managed_cursor(name))
        .collect();
    if names.is_empty() {
        return Err(Failure::not_found(format!(
            "no cursor of an application begins with `{prefix}`; see `milonga cursor list`"
        )));
    }

    let deleted = names.len();
    cursors.remove_all(names).await?;
    context.output.one(&printed! { deleted }, || {
        format!("deleted {deleted} cursors")
    })
}

/// Moves a cursor into a stream, and warns if a trim came first.
async fn move_in(
    cursors: &Cursors,
    name: &str,
    stream: &StreamArgument,
    to: Position,
    expect: CursorCondition,
) -> Outcome<(Position, MoveOutcome)> {
    let policy = RetentionPolicy::of(cursors.objects());
    let all = policy.streams().await?;
    let stream = super::stream::find(&all, stream)?.map_or(stream.0, |it| it.stream);
    let moved = cursors.move_in(name, Some(stream), to, expect).await?;
    if let Ok(trimmed) = policy.trim_point(stream).await
        && trimmed > to
    {
        notice(format_args!(
            "warning: the stream is already trimmed to {trimmed}"
        ));
    }
    Ok(moved)
}

fn condition(version: Option<u64>, absent: bool) -> CursorCondition {
    match version {
        Some(version) => CursorCondition::Version(Position(version)),
        None if absent => CursorCondition::Absent,
        None => CursorCondition::Always,
    }
}

fn print_cursor(
    context: &CommandContext,
    cursors: &Cursors,
    name: &str,
    cursor: Cursor,
    text: String,
) -> Outcome {
    let Cursor { position, version } = cursor;
    let stream = cursors.read_stale(|all| all.stream_of(name));
    context
        .output
        .one(&printed! { name, position, version, stream }, || text)
}

/// Fails with the cursor's actual state if a precondition did not hold.
pub(super) fn check_outcome(context: &CommandContext, name: &str, moved: MoveOutcome) -> Outcome {
    let MoveOutcome::Conflict(found) = moved else {
        return Ok(());
    };
    let conflict = printed! {
        name,
        position: found.map(|found| found.position),
        version: found.map(|found| found.version),
    };
    context.output.detail(&printed! { conflict });
    let is = match found {
        Some(found) => format!("is at {}, moved there at {}", found.position, found.version),
        None => "does not exist".to_owned(),
    };
    Err(Failure::conflict(format!(
        "cursor `{name}` {is}, which was not expected; nothing was changed"
    )))
}
