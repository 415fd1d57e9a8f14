//! Waits for changes. While any caller waits, one task has the sequencer report the moves of all
//! loaded streams, and replays them.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_wire::Position;
use tokio::sync::futures::OwnedNotified;

use crate::error::PlayError;
use crate::objects::Objects;
use crate::replay::followers::FollowGuard;
use crate::untyped_view::UntypedView;

/// Pause after a move that this process had replayed already, such as its own update. A busy writer
/// would otherwise send one more request for each.
const KNOWN_MOVE_PAUSE: Duration = Duration::from_millis(1);
/// Pause after an error.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// A signal of the changes of one object. See [`View::changes`](crate::View::changes).
pub struct ChangeSignal {
    view: Arc<UntypedView>,
    changed: Pin<Box<OwnedNotified>>,
}

impl Objects {
    /// Has all loaded objects apply new updates as they are appended, until the result is dropped.
    /// While none changes, that takes one request a second, however many are loaded.
    ///
    /// This confirms no end, so it does not lower [`Objects::age`].
    pub fn follow(&self) -> FollowGuard {
        let (guard, needs_task) = self.followers().add();
        if needs_task {
            self.log()
                .host()
                .tasks
                .spawn_essential("replay", replay_moves(self));
        }
        guard
    }
}

impl ChangeSignal {
    pub(crate) fn new(view: Arc<UntypedView>) -> Self {
        let changed = Box::pin(Arc::clone(&view.changed).notified_owned());
        Self { view, changed }
    }

    /// Waits until the object may have changed, or was removed, since the last call returned, or
    /// since the signal was made. Dropping the call loses nothing.
    ///
    /// # Errors
    /// [`PlayError`] if the log could not be followed. Call again.
    pub fn wait(&mut self) -> BoxFuture<'_, Result<(), PlayError>> {
        Box::pin(async move {
            let objects = self.view.objects();
            objects.catch_up(Some(self.view.object())).await?;
            let mut failure = objects.followers().failure.subscribe();
            let _following = objects.follow();
            tokio::select! {
                biased;
                () = &mut self.changed => {}
                _ = failure.changed() => return failure.borrow().clone().map_or(Ok(()), Err),
            }
            self.changed
                .set(Arc::clone(&self.view.changed).notified_owned());
            Ok(())
        })
    }

    /// Like [`ChangeSignal::wait`], but also returns after `time`, if there is one.
    pub(crate) async fn wait_within(&mut self, time: Option<Duration>) -> Result<(), PlayError> {
        let clock = self.view.objects().log().host().clock.clone();
        match time {
            Some(time) => clock.within(time, self.wait()).await.unwrap_or(Ok(())),
            None => self.wait().await,
        }
    }
}

/// Replays moves while there are guards. Holds no reference to the objects while it waits.
fn replay_moves(objects: &Objects) -> BoxFuture<'static, ()> {
    let followers = Arc::clone(objects.followers());
    let subscription = Arc::clone(objects.subscription());
    let clock = objects.log().host().clock.clone();
    let objects = objects.downgrade();
    Box::pin(async move {
        while followers.keep_task() {
            let moved = subscription.moved_or_idle().await;
            let played = match (objects.upgrade(), moved) {
                (None, _) => return,
                (_, Err(error)) => Err(error.into()),
                // A subscription that registers again has no end yet.
                (_, Ok(end)) if end.counter == Position::FIRST => Ok(false),
                // Also without a move, since an earlier replay may have failed.
                (Some(objects), Ok(end)) => objects.announce_after(objects.play_up_to(&end)).await,
            };
            match played {
                Ok(true) => {}
                Ok(false) => clock.sleep(KNOWN_MOVE_PAUSE).await,
                Err(error) => {
                    followers.failure.send_replace(Some(error));
                    clock.sleep(FAILURE_PAUSE).await;
                }
            }
        }
    })
}

#[cfg(test)]
mod tests;
