//! The check behind the health endpoints of front ends: the log can take records.
//!
//! It asks the units and appends nothing, so frequent checks neither grow the log nor use up the
//! reserve of a full disk.

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{Layout, ServerDescription, ServerKind, ServerName, ServerState, SpaceClass};

use crate::cluster::retry::Unavailable;
use crate::log::Log;

/// The reason why the log cannot take records.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AppendObstacle {
    /// The log has no current end.
    #[error(transparent)]
    NoEnd(#[from] Unavailable),
    /// Appends to the chain of this unit are refused. Reads go on.
    #[error("the disk of {0} is full; free space as `milonga cluster status` says")]
    DiskFull(ServerName),
    /// A chain has fewer working units than `min-replicas`.
    #[error(
        "a chain has {working} working units, but `min-replicas` is {needed}; see `milonga cluster status`"
    )]
    TooFewUnits {
        /// Units that answer in their listed incarnation, and whose disks have not failed.
        working: usize,
        /// The setting.
        needed: usize,
    },
}

/// Checks that all open chains can take records: appended ones, or in a mirror copied ones. A
/// failed unit that its chain can do without is no obstacle, nor is a disk that still has room for
/// the class of space of `log`.
///
/// # Errors
/// [`AppendObstacle`].
pub fn check_appendable(log: &Log) -> BoxFuture<'_, Result<(), AppendObstacle>> {
    Box::pin(async move {
        log.end().await?;
        let decided = log.layout().await?;
        let layout = &decided.layout;

        let units: Vec<_> = layout
            .open_segment()
            .chains
            .iter()
            .flat_map(|chain| layout.units_of(chain))
            .collect();
        let asked = units
            .iter()
            .map(|unit| log.calls.describe_listed(unit, ServerKind::LogUnit));
        let answers: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        check_chains(layout, &answers, log.space())
    })
}

/// Decides from the descriptions of the open segment's units that answered. Pure.
fn check_chains(
    layout: &Layout,
    answers: &[ServerDescription],
    space: SpaceClass,
) -> Result<(), AppendObstacle> {
    let needed = layout.settings.needed().into();
    for chain in &layout.open_segment().chains {
        let working = layout
            .units_of(chain)
            .filter(|unit| {
                let answer = answers.iter().find(|it| it.identity == unit.identity);
                answer.is_some_and(|it| {
                    it.incarnation == unit.incarnation && it.state != ServerState::Failed
                })
            })
            .count();
        if working < needed {
            return Err(AppendObstacle::TooFewUnits { working, needed });
        }
    }

    match answers
        .iter()
        .find(|unit| unit.refused_space >= Some(space))
    {
        Some(full) => Err(AppendObstacle::DiskFull(full.name.clone())),
        None => Ok(()),
    }
}
