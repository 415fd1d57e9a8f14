//! The callers for which a process follows the log.

use std::sync::Arc;

use milonga_host::sync::{Mutex, watch};

use crate::error::PlayError;

/// Keeps the loaded objects following the log until it is dropped. See
/// [`Objects::follow`](crate::Objects::follow).
#[must_use = "the objects follow the log only while this is held"]
pub struct FollowGuard(Arc<Followers>);

#[derive(Default)]
pub(crate) struct Followers {
    count: Mutex<GuardCount>,
    /// The last error of the task that follows the log.
    pub(crate) failure: watch::Sender<Option<PlayError>>,
}

#[derive(Default)]
struct GuardCount {
    guards: usize,
    has_task: bool,
}

impl Followers {
    /// Returns a new guard, and true if the caller must start the task.
    pub(crate) fn add(self: &Arc<Self>) -> (FollowGuard, bool) {
        let mut count = self.count.lock();
        count.guards += 1;
        let had_task = std::mem::replace(&mut count.has_task, true);
        (FollowGuard(Arc::clone(self)), !had_task)
    }

    /// Returns false if there is no guard. The task must end then.
    pub(crate) fn keep_task(&self) -> bool {
        let mut count = self.count.lock();
        count.has_task = count.guards > 0;
        count.has_task
    }
}

impl Drop for FollowGuard {
    fn drop(&mut self) {
        self.0.count.lock().guards -= 1;
    }
}
