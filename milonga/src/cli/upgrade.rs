//! `milonga cluster upgrade`: raises the feature level.

use milonga_client::Log;
use milonga_client::control::ChangeRequest;
use milonga_client::control::caretaking::UpgradeObstacles;
use milonga_frontend_server::registry::{FrontEndList, FrontEndRow, outdated};
use milonga_objects::Objects;
use milonga_wire::FeatureLevel;

use super::change::{ChangeOptions, connect_for_change};
use super::context::CommandContext;
use crate::failure::Outcome;

pub(super) async fn run(context: &CommandContext, options: &ChangeOptions) -> Outcome {
    let log = connect_for_change(context)?;
    if log.newest_layout().await?.layout.level < FeatureLevel::NEWEST {
        let objects = Objects::new(&log.with_outdated_reads());
        let front_ends = FrontEndList::new(&objects).try_read().await?;
        find_obstacles(&log, &front_ends).await?.check()?;
    }

    options.change(context, &log, &ChangeRequest::Upgrade).await
}

/// The servers, and those of the listed `front_ends`, that keep the level from rising.
pub(super) async fn find_obstacles(
    log: &Log,
    front_ends: &[FrontEndRow],
) -> Outcome<UpgradeObstacles> {
    let mut obstacles = UpgradeObstacles::find(log, &log.layout().await?.layout).await;
    // The list in a mirror is that of its source.
    if !log.is_mirror() {
        obstacles.outdated.extend(outdated(front_ends));
    }
    Ok(obstacles)
}
