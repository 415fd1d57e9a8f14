//! `milonga cursor`: durable, named positions in the log.

use clap::ValueEnum;
use milonga_client::Position;
use milonga_objects::cursors::{Cursor, CursorCondition, CursorOutcome as MoveOutcome};
use milonga_objects::{Cursors, Objects};

use super::arguments::{parse_cursor_name, parse_position};
use super::context::CommandContext;
use crate::entry::check_start;
use crate::failure::{Failure, Outcome};
use crate::output::printed;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga log follow --cursor billing --raw      # continues at the cursor
  milonga cursor list
  milonga cursor set billing 4712 --expect-version 4711")]
pub(super) struct CursorCommand {
    action: CursorAction,
    #[arg(value_parser = parse_cursor_name)]
    #[arg(required_if_eq_any([("action", "get"), ("action", "set"), ("action", "delete")]))]
    name: Option<String>,
    /// Next position to read, for `set`.
    #[arg(required_if_eq("action", "set"), value_parser = parse_position)]
    position: Option<u64>,
    /// Changes the cursor only if its last move was at this position. Exits 4 otherwise.
    #[arg(long, value_name = "P")]
    expect_version: Option<u64>,
    /// Sets the cursor only if it does not exist. Exits 4 otherwise.
    #[arg(long, conflicts_with = "expect_version")]
    absent: bool,
}

#[derive(Copy, Clone, Debug, Eq, PartialEq, ValueEnum)]
enum CursorAction {
    /// Prints all cursors.
    List,
    /// Prints the position of a cursor.
    Get,
    /// Creates or moves a cursor.
    Set,
    /// Removes a cursor.
    Delete,
}

impl CursorCommand {
    fn check(&self) -> Outcome {
        let is_conditional = self.expect_version.is_some() || self.absent;
        let is_right = match self.action {
            CursorAction::List => self.name.is_none() && !is_conditional,
            CursorAction::Get => self.position.is_none() && !is_conditional,
            CursorAction::Set => true,
            CursorAction::Delete => self.position.is_none() && !self.absent,
        };
        if is_right {
            return Ok(());
        }
        Err(Failure::usage(
            "expected `list`, `get NAME`, `set NAME POSITION` or `delete NAME`",
        ))
    }

    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        self.check()?;
        let log = context.cluster.connect()?;
        let cursors = Cursors::of(&Objects::new(&log));
        let expect = match (self.expect_version, self.absent) {
            (Some(version), _) => CursorCondition::Version(Position(version)),
            (None, true) => CursorCondition::Absent,
            (None, false) => CursorCondition::Always,
        };
        let name = self.name.unwrap_or_default();
        let find = async || {
            let found = cursors.get(&name).await?;
            found.ok_or_else(|| Failure::not_found(format!("there is no cursor `{name}`")))
        };
        match self.action {
            CursorAction::Get => {
                let cursor = find().await?;
                print_cursor(context, &name, cursor, cursor.position.to_string())
            }
            CursorAction::List => {
                for (name, cursor) in cursors.all().await? {
                    let text = format!("{name} {}", cursor.position);
                    print_cursor(context, &name, cursor, text)?;
                }
                Ok(())
            }
            CursorAction::Set => {
                if is_feed_cursor(&name) && cursors.objects().look_up(&name).await?.is_some() {
                    return Err(Failure::conflict(format!(
                        "`{name}` belongs to a change feed, which would skip changes without notice; nothing was changed; run `milonga kafka` until it has caught up, or delete the cursor to give them up"
                    )));
                }
                let position = Position(self.position.unwrap_or_default());
                let position = check_start(&log, position).await?;
                let (version, moved) = cursors.move_to(&name, position, expect).await?;
                check_outcome(context, &name, moved)?;
                let cursor = Cursor { position, version };
                print_cursor(context, &name, cursor, position.to_string())
            }
            CursorAction::Delete => {
                find().await?;
                let (version, removed) = cursors.remove(&name, expect).await?;
                check_outcome(context, &name, removed)?;
                let deleted = printed! { name: &name, version };
                context.output.one(&deleted, || format!("deleted {name}"))
            }
        }
    }
}

/// True for the form `NAMESPACE/TOPIC/0@POSITION`: a change feed names its cursor after its first
/// partition.
pub(super) fn is_feed_cursor(name: &str) -> bool {
    name.rsplit_once("/0@")
        .is_some_and(|(_, created)| created.parse::<u64>().is_ok())
}

fn print_cursor(context: &CommandContext, name: &str, cursor: Cursor, text: String) -> Outcome {
    let Cursor { position, version } = cursor;
    context
        .output
        .one(&printed! { name, position, version }, || text)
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
