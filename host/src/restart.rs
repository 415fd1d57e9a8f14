//! Keeps the background work of a caretaker running through its own bugs.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;

use crate::{BoxFuture, Clock};

/// Pause before the work of a caretaker that panicked begins again.
const RESTART_PAUSE: Duration = Duration::from_secs(15);

/// Runs `work` again after each panic. Ending the process instead would cost the quorum of the
/// layout servers if all caretakers met the same bug.
pub async fn restart_after_panic<S>(
    clock: &Clock,
    mut state: S,
    work: fn(&mut S) -> BoxFuture<'_, ()>,
) {
    while AssertUnwindSafe(work(&mut state))
        .catch_unwind()
        .await
        .is_err()
    {
        tracing::error!(again_in = ?RESTART_PAUSE, "the caretaker panicked; please report this bug");
        clock.sleep(RESTART_PAUSE).await;
    }
}
