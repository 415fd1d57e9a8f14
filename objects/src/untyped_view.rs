//! Views without the object's type.

use std::sync::Arc;

use milonga_wire::{Position, StreamId};
use tokio::sync::Notify;

use crate::codec::{ObjectId, SnapshotManifest};
use crate::error::{PlayError, SnapshotError, UpdateError};
use crate::image::ImageWriter;
use crate::objects::Objects;
use crate::replay::any_object::{AnyObject, ObjectKind, UpdateVolume};
use crate::replay::player::append_decision;
use crate::snapshot::{self, Snapshot};

/// Snapshots up to this size are restored once before they are written. Larger ones would double
/// the memory.
const CHECKED_BYTES_MAX: u64 = 4 << 20;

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
        match self.stopped() {
            None => Ok(()),
            Some(stopped) if stopped.may_catch_up() => {
                self.objects.reload_stopped(Some(&self.object)).await?;
                self.stopped().map_or(Ok(()), Err)
            }
            Some(stopped) => Err(stopped),
        }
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

    /// Writes a snapshot of the current state into the log.
    pub(crate) async fn snapshot(&self) -> Result<Snapshot, SnapshotError> {
        let log = self.objects.log();
        loop {
            let before = log.layout().await.map_err(PlayError::from)?;
            let (manifest, unsaved) = self.prepare_snapshot().await?;
            // The image may have an update that all copies have given up since (O12).
            if log.layout().await.map_err(PlayError::from)?.layout.lost != before.layout.lost {
                continue;
            }
            let written = snapshot::publish(log, manifest).await?;
            if let Some(object) = self.objects.replay_state().object_mut(&self.object) {
                object.mark_saved(unsaved);
            }
            return Ok(written);
        }
    }

    /// Writes the parts of a snapshot. Returns its manifest, and the updates that it saves.
    async fn prepare_snapshot(&self) -> Result<(SnapshotManifest, UpdateVolume), SnapshotError> {
        self.sync().await?;
        let (as_of, image, refers_to, unsaved, unpublished) = {
            let state = self.objects.replay_state();
            let object = state.any_playable(&self.object)?;
            let behind = state.next_position(object);
            let image = object.snapshot();
            let refers_to = object.refers_to();
            let unpublished = state.unpublished(Some(self.object.stream), behind);
            (behind, image, refers_to, object.unsaved(), unpublished)
        };
        let log = self.objects.log();
        let object = self.object.clone();
        self.check_image(&image)?;
        // R5.
        for (streams, decision) in unpublished {
            append_decision(log, &streams, decision).await?;
        }
        let manifest = snapshot::prepare(log, object, as_of, false, image, refers_to).await?;
        Ok((manifest, unsaved))
    }
}

impl Drop for UntypedView {
    fn drop(&mut self) {
        self.objects.remove_view(&self.object);
    }
}
