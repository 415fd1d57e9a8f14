//! Loaded objects after an admin has declared positions lost.
//!
//! - O12 A copy that may have applied a lost record is loaded again, so that it equals the copies of
//!   processes that start later. If the object has lost its snapshot and cannot be loaded, the copy
//!   stays, and writes a new one.

use milonga_host::BoxFuture;
use milonga_wire::{Layout, Position, Span};

use crate::any_object::ObjectKind;
use crate::codec::ObjectId;
use crate::error::PlayError;
use crate::objects::Objects;
use crate::player::Player;
use crate::untyped_view::UntypedView;

impl Objects {
    /// Brings the loaded objects in line with the losses that `layout` declares. If it fails, or is
    /// dropped, the next call repeats the work.
    pub(crate) async fn follow_losses(&self, layout: &Layout) -> Result<(), PlayError> {
        let known = || {
            self.replay_state()
                .lost
                .clone()
                .filter(|it| *it != layout.lost)
        };
        if known().is_none() {
            return Ok(());
        }
        // Each caller would load all objects on trial.
        let _guard = self.losses_lock().lock().await;
        let Some(known) = known() else {
            return Ok(());
        };
        let new = layout.lost.iter().filter(|span| !known.contains(span));
        self.reload_over(new.copied().collect()).await?;
        self.replay_state().lost = Some(layout.lost.clone());
        Ok(())
    }

    fn reload_over(&self, lost: Vec<Span>) -> BoxFuture<'_, Result<(), PlayError>> {
        Box::pin(async move {
            for span in lost {
                let objects: Vec<_> = self.replay_state().replayed_over(span).collect();
                for object in objects {
                    let Some(kind) = self.kind(&object.kind) else {
                        continue;
                    };
                    if !self.can_load(&object, kind).await? {
                        self.save_later(UntypedView::new(self, object.stream, kind));
                    } else if let Some(copy) = self.replay_state().object_mut(&object) {
                        copy.stop(PlayError::Lost(span.start));
                    }
                }
            }
            self.reload_stopped(None).await.map(drop)
        })
    }

    async fn can_load(&self, object: &ObjectId, kind: ObjectKind) -> Result<bool, PlayError> {
        let log = self.log();
        let mut trial = Player::new(log, self.registry(), Some(log.session()));
        trial
            .add_restored(object.stream, kind, Position(u64::MAX))
            .await?;
        trial.play_to_end().await?;
        Ok(trial.replay_state.lock().stopped(object).is_none())
    }

    /// In a task of its own, since a snapshot waits for the round that calls this.
    fn save_later(&self, view: UntypedView) {
        self.log().host().tasks.spawn(async move {
            if let Err(error) = view.snapshot().await {
                let kind = &view.object().kind;
                tracing::warn!(%error, kind, "this process may have the last copy of an object, and could not save it");
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use milonga_client::control::{self, ChangeRequest};
    use milonga_wire::Role;

    use super::*;
    use crate::retention::RetentionTask;
    use crate::testing::Cluster;
    use crate::{Counter, snapshot};

    async fn counter(cluster: &Cluster) -> Counter {
        let objects = Objects::new(&cluster.client(Role::Control));
        Counter::open(&objects, "c").await.unwrap()
    }

    async fn lose(cluster: &Cluster, position: Position) {
        cluster.damage("u-00", position.0);
        let (admin, request) = (
            cluster.client(Role::Admin),
            ChangeRequest::DeclareLost(Span::one(position)),
        );
        control::apply_request(&admin, &request, "test")
            .await
            .unwrap();
    }

    /// O12. Regression: running front ends and new ones served different keys.
    #[tokio::test(start_paused = true)]
    async fn a_copy_gives_up_an_update_that_is_declared_lost() {
        let cluster = Cluster::new(1, 1, 1);
        let (reader, writer) = (counter(&cluster).await, counter(&cluster).await);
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

    /// O12. Found by review: the last copy was discarded.
    #[tokio::test(start_paused = true)]
    async fn a_copy_replaces_a_snapshot_that_is_declared_lost() {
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
        assert_eq!(running.add_and_get(10).await.unwrap(), 11);

        for manifest in manifests().await.into_keys() {
            lose(&cluster, manifest).await;
        }

        assert_eq!(running.get().await.unwrap(), 11);
        let saved = async { while manifests().await.is_empty() {} };
        let (clock, deadline) = (
            &running.log().host().clock,
            running.log().options().deadline,
        );
        clock.within(deadline, saved).await.unwrap();
        assert_eq!(counter(&cluster).await.get().await.unwrap(), 11);
    }
}
