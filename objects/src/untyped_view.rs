//! Views without the object's type.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use milonga_client::{Log, Unavailable};
use milonga_host::sync::MutexGuard;
use milonga_wire::{Position, Span, StreamId};
use tokio::sync::Notify;

use crate::cache::ImageSpool;
use crate::codec::ObjectId;
use crate::error::{PlayError, SnapshotError, UpdateError};
use crate::image::ImageWriter;
use crate::objects::Objects;
use crate::replay::any_object::{AnyObject, ObjectKind, UpdateVolume};
use crate::replay::state::ReplayState;
use crate::snapshot::{self, ObjectImage, Snapshot, spool_failure};
use crate::state_machine::{SnapshotProgress, SnapshotSteps};

/// Snapshots up to this size are restored once before they are written. Larger ones would double
/// the memory.
const CHECKED_BYTES_MAX: u64 = 4 << 20;
/// Attempts to write a valid snapshot.
const ATTEMPTS_MAX: u32 = 8;
/// The first attempts encode the state in steps. Later ones hold up its readers, so that they end,
/// unless the state may exceed the memory.
const ATTEMPTS_IN_STEPS: u32 = 3;

/// Keeps an object loaded. It is unloaded when its last view is dropped.
pub(crate) struct UntypedView {
    objects: Objects,
    object: ObjectId,
    /// Wakes its waiters when the local copy may have changed.
    pub(crate) changed: Arc<Notify>,
}

impl UntypedView {
    pub(crate) fn new(objects: &Objects, stream: StreamId, kind: ObjectKind) -> Self {
        let object = kind.named(stream);
        Self {
            changed: objects.add_view(&object, kind),
            objects: objects.clone(),
            object,
        }
    }

    pub(crate) fn objects(&self) -> &Objects {
        &self.objects
    }

    pub(crate) fn object(&self) -> &ObjectId {
        &self.object
    }

    /// Replays the object up to an end that is confirmed after this call.
    pub(crate) async fn sync(&self) -> Result<(), PlayError> {
        self.objects.sync_for(&self.object).await?;
        let mut overtaken_at = None;
        while self.stopped().is_some_and(|it| it.may_catch_up()) {
            self.objects.reload_stopped(Some(&self.object)).await?;
            match self.stopped() {
                // A newer snapshot and its trim may have overtaken a slow load, too.
                Some(PlayError::Trimmed(at)) if overtaken_at < Some(at) => overtaken_at = Some(at),
                Some(_) | None => break,
            }
        }
        self.stopped().map_or(Ok(()), Err)
    }

    fn stopped(&self) -> Option<PlayError> {
        let state = self.objects.replay_state();
        let object = state.object(&self.object);
        object.and_then(AnyObject::stopped).cloned()
    }

    /// Updates applied since the newest snapshot that this process knows of.
    pub(crate) fn unsaved(&self) -> UpdateVolume {
        let state = self.objects.replay_state();
        let object = state.object(&self.object);
        object.map_or(UpdateVolume::default(), AnyObject::unsaved)
    }

    /// Syncs until no wide transaction holds the object (WIDE-4), and locks that state.
    async fn lock_for_snapshot(&self) -> Result<MutexGuard<'_, ReplayState>, PlayError> {
        let log = self.objects.log();
        let began = log.host().clock.now();
        loop {
            self.sync().await?;
            let state = self.objects.replay_state();
            if !state.wide.is_held(self.object.stream) {
                return Ok(state);
            }
            let waited = log.host().clock.now().since(began);
            if waited >= log.options().deadline {
                let why = "wide transactions left no moment for a snapshot".to_owned();
                return Err(Unavailable::Deadline(waited, why).into());
            }
        }
    }

    /// Refuses a small snapshot that cannot be restored: a trim or roll-back to it would destroy
    /// the object.
    pub(crate) fn check_image(&self, image: &ImageWriter) -> Result<(), UpdateError> {
        let kind = self.objects.kind(&self.object.kind);
        if let Some((kind, copy)) = kind.zip(image.read_back(CHECKED_BYTES_MAX)) {
            let restored = (kind.restored)(Position::FIRST, copy);
            restored.map_err(|error| UpdateError::undecodable(error.why))?;
        }
        Ok(())
    }

    /// Writes a snapshot through `log`, with no part below `reuse_from`. Returns a valid one with
    /// at least the current state, which may be that of a concurrent writer.
    pub(crate) async fn snapshot_with(
        &self,
        log: &Log,
        reuse_from: Position,
    ) -> Result<Snapshot, SnapshotError> {
        let mut wanted = None;
        let mut listed = snapshot::list_recent(log, &self.object).await?;
        for attempt in 0..ATTEMPTS_MAX {
            let lost = declared_losses(log).await?;
            let taken = self.take_image(attempt < ATTEMPTS_IN_STEPS).await?;
            let Some((mut image, unsaved)) = taken else {
                continue;
            };

            // A process with more objects gives the same state a higher position. This copy was
            // synced after those manifests were read, so it lacks no update below them.
            image.as_of = image.as_of.max(listed.floor().as_of);
            let wanted = *wanted.get_or_insert(image.as_of);
            let manifest = snapshot::prepare(log, image, &listed, reuse_from).await?;
            // The image may have an update that all copies have given up since (O12).
            if declared_losses(log).await? != lost {
                continue;
            }

            snapshot::publish(log, manifest).await?;
            listed = snapshot::list_recent(log, &self.object).await?;
            if let Some((position, valid)) = listed.newest()
                && valid.as_of >= wanted
                && declared_losses(log).await? == lost
            {
                if let Some(object) = self.objects.replay_state().object_mut(&self.object) {
                    object.mark_saved(unsaved);
                }
                return Ok(Snapshot::of(position, valid));
            }
        }

        let why = "other snapshots of the object kept overtaking this one; try again";
        Err(UpdateError::NotAppended(Unavailable::Protocol(why.to_owned())).into())
    }

    /// The bytes that a snapshot would append; `None` if the state became outdated while it was
    /// encoded.
    pub(crate) async fn measure_snapshot(&self) -> Result<Option<u64>, SnapshotError> {
        let log = self.objects.log();
        let listed = snapshot::list_recent(log, &self.object).await?;
        let Some((image, _)) = self.take_image(true).await? else {
            return Ok(None);
        };

        let missing = snapshot::missing_bytes(log, image, &listed).await;
        Ok(Some(missing.map_err(PlayError::from)?))
    }

    /// Encodes the current state. Returns it with the updates that it saves; `None` if it became
    /// outdated between two steps.
    async fn take_image(
        &self,
        in_steps: bool,
    ) -> Result<Option<(ObjectImage, UpdateVolume)>, SnapshotError> {
        let known = self.objects.log().layout().await;
        let level = known.map_err(PlayError::from)?.layout.level;
        let (mut image, steps, unsaved) = {
            let state = self.lock_for_snapshot().await?;
            let object = state.any_playable(&self.object)?;
            let behind = state.next_position(self.object.stream, object);
            let spool = ImageSpool::new(object.cache(), object.snapshot_bytes().unwrap_or(0));
            let spool = spool.map_err(|why| PlayError::from(spool_failure(why)))?;
            let (items, steps) = object.begin_snapshot(level, in_steps || spool.is_on_disk());
            let image = ObjectImage {
                object: self.object.clone(),
                as_of: behind,
                is_past: false,
                spool,
                items,
                refers_to: object.refers_to(),
            };
            (image, steps, object.unsaved())
        };

        if let Some(steps) = steps
            && self.run_steps(steps, &mut image).await? == SnapshotProgress::Outdated
        {
            return Ok(None);
        }

        if !image.spool.is_on_disk() {
            self.check_image(&image.items)?;
        }
        self.objects
            .publish_outcomes_below(self.object.stream, image.as_of)
            .await?;
        Ok(Some((image, unsaved)))
    }

    async fn run_steps(
        &self,
        mut step: SnapshotSteps<dyn AnyObject>,
        image: &mut ObjectImage,
    ) -> Result<SnapshotProgress, PlayError> {
        loop {
            let progress = {
                let state = self.objects.replay_state();
                let object = state.any_playable(&self.object)?;
                let step = AssertUnwindSafe(|| step(object, &mut image.items));
                catch_unwind(step).or_else(|panic| match object.stopped() {
                    // CACHE-1.
                    Some(why) => Err(why.clone()),
                    None => resume_unwind(panic),
                })?
            };
            if progress != SnapshotProgress::Partial {
                return Ok(progress);
            }

            if image.spool.is_on_disk() {
                image.spool.extend(image.items.take_buffers());
                image.spool.store().await.map_err(spool_failure)?;
            }
            tokio::task::yield_now().await;
        }
    }
}

async fn declared_losses(log: &Log) -> Result<Vec<Span>, PlayError> {
    Ok(log.layout().await?.layout.lost.clone())
}

impl Drop for UntypedView {
    fn drop(&mut self) {
        self.objects.remove_view(&self.object);
    }
}
