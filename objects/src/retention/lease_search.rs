//! The search for leases in all objects, for a watch that has missed records of the shared stream
//! (R8).

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::MEMORY;
use crate::directory::DirectoryEntry;
use crate::lock::LockState;
use crate::map::MapState;
use crate::queue::QueueState;
use crate::{Object, Objects, PlayError, View, snapshot};

/// Shortest and longest pause before objects that failed are loaded again. The pause doubles.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(600));

type NamedEntry = (String, DirectoryEntry);

/// Loads each lock, map and queue once, one at a time. That may take minutes, so it runs in the
/// background, until it is dropped.
pub(super) struct LeaseSearch {
    /// The objects that had leases.
    pub(super) found: mpsc::UnboundedReceiver<DirectoryEntry>,
    _until_dropped: DropGuard,
}

impl LeaseSearch {
    pub(super) fn start(objects: &Objects, all: Vec<NamedEntry>) -> Self {
        let (report, found) = mpsc::unbounded_channel();
        let dropped = CancellationToken::new();
        let search = search(objects.clone(), all, report);
        let until = dropped.clone();
        objects.log().host().tasks.spawn(async move {
            until.run_until_cancelled(search).await;
        });
        Self {
            found,
            _until_dropped: dropped.drop_guard(),
        }
    }
}

async fn search(
    objects: Objects,
    mut left: Vec<NamedEntry>,
    report: mpsc::UnboundedSender<DirectoryEntry>,
) {
    let mut pause = BACKOFF.0;
    while !left.is_empty() {
        for (name, listed) in std::mem::take(&mut left) {
            match Box::pin(has_leases(&objects, &listed)).await {
                Ok(true) => drop(report.send(listed)),
                Ok(false) => {}
                // These may pass, such as after a restart of all servers.
                Err(
                    PlayError::Unavailable(_) | PlayError::Lost(_) | PlayError::Undecided { .. },
                ) => {
                    left.push((name, listed));
                }
                Err(error) => tracing::debug!(%error, name, "could not look for leases"),
            }
        }
        objects.log().host().clock.sleep(pause).await;
        pause = (pause * 2).min(BACKOFF.1);
    }
}

async fn has_leases(objects: &Objects, listed: &DirectoryEntry) -> Result<bool, PlayError> {
    let is_held = |lock: &LockState| lock.holder().is_some();
    let is_claimed = |queue: &QueueState| queue.claims().next().is_some();
    match listed.kind.as_str() {
        LockState::KIND => fits_and(objects.host(listed.stream), is_held).await,
        QueueState::KIND => fits_and(objects.host(listed.stream), is_claimed).await,
        MapState::KIND => fits_and(objects.host(listed.stream), MapState::has_leases).await,
        _ => Ok(false),
    }
}

/// True if the object is small enough to be loaded here, and meets a condition.
async fn fits_and<O: Object>(
    view: View<O>,
    is_met: impl FnOnce(&O) -> bool,
) -> Result<bool, PlayError> {
    Ok(bytes_of(&view).await? <= MEMORY && view.read(is_met).await?)
}

/// Size of the object's newest snapshot.
pub(super) async fn bytes_of<O: Object>(view: &View<O>) -> Result<u64, PlayError> {
    let written = snapshot::manifests(view.log(), view.named()).await?;
    let newest = written.last_key_value();
    Ok(newest.map_or(0, |(_, newest)| newest.bytes))
}
