//! Loaded objects after an admin has declared positions lost.
//!
//! - O12 A copy that may have applied a lost record is loaded again before the next read or update,
//!   so that it equals the copies of processes that start later. While the object cannot be loaded,
//!   the copy stays. If the reason is a lost snapshot, it writes a new one.

use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_wire::{Layout, Position, Span};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::codec::ObjectId;
use crate::error::PlayError;
use crate::objects::Objects;
use crate::replay::any_object::ObjectKind;
use crate::replay::player::Player;
use crate::snapshot;
use crate::untyped_view::UntypedView;

/// Attempts to save the last copy of an object, and the pause between them.
const SAVES_MAX: u32 = 60;
const SAVE_PAUSE: Duration = Duration::from_secs(5);

impl Objects {
    /// Waits until the loaded objects reflect the losses that `layout` declares. A task does the
    /// work, since callers may give up.
    pub(crate) async fn follow_losses(&self, layout: &Layout) {
        let reloaded = {
            let mut state = self.losses();
            if let Some(known) = state.lost.as_mut().filter(|known| **known != layout.lost) {
                let new = layout.lost.iter().filter(|span| !known.contains(span));
                let (new, reloaded) = (new.copied().collect(), CancellationToken::new());
                known.clone_from(&layout.lost);
                let work = self.clone().reload_over(new, reloaded.clone().drop_guard());
                self.log().host().tasks.spawn(work);
                state.reloaded = Some(reloaded);
            }
            state.reloaded.take_if(|reloaded| reloaded.is_cancelled());
            state.reloaded.clone()
        };

        if let Some(reloaded) = reloaded {
            Box::pin(reloaded.cancelled()).await;
        }
    }

    /// Drops `reloaded` before it writes snapshots, since those wait for a round.
    fn reload_over(self, lost: Vec<Span>, reloaded: DropGuard) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some(first) = lost.iter().map(|span| span.start).min() else {
                return;
            };
            let end = lost.iter().map(|span| span.end).max().unwrap_or(first);

            let loaded = self.replay_state().loaded_below(end);
            let mut kept = vec![];
            for (object, changed) in loaded {
                let Some(kind) = self.kind(&object.kind) else {
                    continue;
                };
                let applied = (changed >= Some(first)).then_some(first);
                if applied.is_some() && matches!(self.can_load(&object, kind).await, Ok(true)) {
                    self.reload(&object, first).await;
                } else {
                    kept.push((object, kind, applied));
                }
            }

            drop(reloaded);
            for (object, kind, applied) in kept {
                self.reload_or_save(&object, kind, applied).await;
            }
        })
    }

    async fn reload(&self, object: &ObjectId, lost: Position) {
        if let Some(copy) = self.replay_state().object_mut(object) {
            copy.stop(PlayError::Lost(lost));
        }
        if let Err(error) = self.reload_stopped(Some(object)).await {
            tracing::debug!(%error, "an object is loaded again by its next read");
        }
    }

    /// Loads an object on trial. Returns false if it has no snapshot, and its updates are trimmed.
    async fn can_load(&self, object: &ObjectId, kind: ObjectKind) -> Result<bool, PlayError> {
        let log = self.log();
        loop {
            let before = snapshot::manifests(log, object).await?;
            let mut trial = Player::new(log, self.registry(), Some(log.session()));
            trial
                .add_restored(object.stream, kind, Position(u64::MAX))
                .await?;
            trial.play_to_end().await?;
            let stopped = trial.replay_state.lock().stopped(object).cloned();
            match stopped {
                None => return Ok(true),
                Some(PlayError::Trimmed(_)) => {}
                Some(error) => return Err(error),
            }

            // Unless a new snapshot and its trim have overtaken the trial (R2).
            if snapshot::manifests(log, object)
                .await?
                .keys()
                .eq(before.keys())
            {
                return Ok(false);
            }
        }
    }

    /// Saves a copy if it is the last one. Otherwise loads it again, if it may have `applied` a
    /// lost record.
    async fn reload_or_save(&self, object: &ObjectId, kind: ObjectKind, applied: Option<Position>) {
        for _ in 0..SAVES_MAX {
            let saved = match self.can_load(object, kind).await {
                Ok(false) => UntypedView::new(self, object.stream, kind)
                    .snapshot_with(self.log(), Position(u64::MAX))
                    .await
                    .map(drop),
                Err(error @ PlayError::Unavailable(_)) => Err(error.into()),
                Ok(true) => {
                    if let Some(lost) = applied {
                        self.reload(object, lost).await;
                    }
                    return;
                }
                Err(_) => return,
            };

            let is_running = self.replay_state().any_playable(object).is_ok();
            let Some(error) = saved.err().filter(|_| is_running) else {
                return;
            };
            tracing::warn!(%error, kind = kind.name, "an object could not be checked or saved after a loss; this process may have its last copy");
            self.log().host().clock.sleep(SAVE_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use milonga_client::control::ChangeRequest;
    use milonga_wire::{Refusal, Role};

    use super::*;
    use crate::Counter;
    use crate::retention::RetentionTask;
    use crate::testing::{Cluster, Fault, Gate, once};

    async fn counter(cluster: &Cluster) -> Counter {
        let objects = Objects::new(&cluster.client(Role::Control));
        Counter::open(&objects, "c").await.unwrap()
    }

    async fn lose(cluster: &Cluster, position: Position) {
        cluster.damage("u-00", position.0);
        let admin = cluster.client(Role::Admin);
        let request = ChangeRequest::DeclareLost(Span::one(position));
        admin.control().apply(&request, "test").await.unwrap();
    }

    /// O12. Regression: running front ends and new ones served different keys.
    #[tokio::test(start_paused = true)]
    async fn a_copy_gives_up_an_update_that_is_declared_lost() {
        let cluster = Cluster::new(1, 1, 1);
        let reader = counter(&cluster).await;
        let writer = counter(&cluster).await;
        let lost = writer.add(1).await.unwrap();
        assert_eq!(writer.add_and_get(10).await.unwrap(), 11);
        assert_eq!(reader.get().await.unwrap(), 11);

        lose(&cluster, lost).await;

        assert_eq!(counter(&cluster).await.get().await.unwrap(), 10);
        assert_eq!(reader.get().await.unwrap(), 10);
        // A process that only writes knows the new term, and has no round in it.
        writer.log().append("unrelated").await.unwrap();
        assert_eq!(writer.add_and_get(100).await.unwrap(), 110);
    }

    /// O12. Found by review: processes that started later got the update from the snapshot.
    #[tokio::test(start_paused = true)]
    async fn a_snapshot_in_progress_gives_up_an_update_that_is_declared_lost() {
        let cluster = Cluster::new(1, 1, 1);
        let running = counter(&cluster).await;
        let lost = running.add(1).await.unwrap();
        assert_eq!(running.add_and_get(10).await.unwrap(), 11);
        let gate = Gate::new();
        cluster.rule(once("u-00", "write", Fault::Hold(gate.clone())));

        let (written, ()) = tokio::join!(biased; running.snapshot(), async {
            gate.arrived().await;
            lose(&cluster, lost).await;
            assert_eq!(running.get().await.unwrap(), 10);
            gate.open();
        });

        written.unwrap();
        assert_eq!(counter(&cluster).await.get().await.unwrap(), 10);
    }

    /// O12. Found by review: the last copy was discarded.
    #[tokio::test(start_paused = true)]
    async fn a_copy_replaces_a_snapshot_that_is_declared_lost() {
        for is_idle in [true, false] {
            let cluster = Cluster::new(1, 1, 1);
            let running = counter(&cluster).await;
            let to = running.add(1).await.unwrap().next();
            RetentionTask::new(running.objects())
                .trim(to)
                .await
                .unwrap();
            let manifests = async || {
                snapshot::manifests(running.log(), running.named())
                    .await
                    .unwrap()
            };
            if !is_idle {
                running.add_and_get(0).await.unwrap();
            }

            for manifest in manifests().await.into_keys() {
                lose(&cluster, manifest).await;
            }

            assert_eq!(running.get().await.unwrap(), 1);
            let saved = async { while manifests().await.is_empty() {} };
            let clock = &running.log().host().clock;
            let deadline = running.log().options().deadline;
            clock.within(deadline, saved).await.unwrap();
            assert_eq!(counter(&cluster).await.get().await.unwrap(), 1);
        }
    }

    /// Found by review: all objects of the process failed.
    #[tokio::test(start_paused = true)]
    async fn a_copy_that_cannot_be_loaded_again_goes_on() {
        let cluster = Cluster::new(1, 1, 1);
        let running = counter(&cluster).await;
        let lost = running.add(1).await;
        let damaged = running.add(10).await;
        assert_eq!(running.get().await.unwrap(), 11);
        let damaged = damaged.unwrap();
        cluster.damage("u-00", damaged.0);

        lose(&cluster, lost.unwrap()).await;
        assert_eq!(running.get().await.unwrap(), 11);

        lose(&cluster, damaged).await;
        assert_eq!(running.get().await.unwrap(), 0);
    }

    /// O12. Found by review: after one failed trial, the copy kept the update.
    #[tokio::test(start_paused = true)]
    async fn a_copy_gives_up_a_lost_update_once_the_log_can_be_read() {
        let cluster = Cluster::new(1, 1, 1);
        let running = counter(&cluster).await;
        let lost = running.add(1).await.unwrap();
        assert_eq!(running.add_and_get(10).await.unwrap(), 11);
        lose(&cluster, lost).await;
        let refusal = Fault::Refuse(Refusal::malformed("not now"));
        cluster.rule(once("u-00", "read", refusal));

        let reloaded = async { while !matches!(running.get().await, Ok(10)) {} };

        let clock = &running.log().host().clock;
        clock.within(2 * SAVE_PAUSE, reloaded).await.unwrap();
    }
}
