//! The task that saves the checkpoints of a loaded copy.

use std::time::Duration;

use milonga_wire::StreamId;

use super::checkpoint;
use crate::codec::ObjectId;
use crate::error::SnapshotError;
use crate::objects::Objects;

/// Pause between two checkpoints, for each `BYTES_PER_PAUSE` of one. The next process replays the
/// updates of that time.
const PAUSE: Duration = Duration::from_secs(5);
const BYTES_PER_PAUSE: u64 = 4 << 20;

impl Objects {
    /// Saves checkpoints of a copy that was just loaded, for as long as the object is open. Also
    /// removes the files of objects that no longer exist.
    pub(crate) fn keep_checkpoints(&self, object: &ObjectId) {
        let host = self.log().host();
        let Some(disk) = host.cache.as_ref().filter(|disk| disk.keeps_files()) else {
            return;
        };
        let is_listed = |stream| (self.registry().created)(stream).is_some();
        // Otherwise the directory may not be loaded.
        if is_listed(object.stream) {
            disk.remove_where(|name| {
                let stream = u128::from_str_radix(name, 16).map(u128::to_be_bytes);
                stream.is_ok_and(|stream| !is_listed(StreamId(stream)))
            });
        }

        let (weak, clock, own) = (self.downgrade(), host.clock.clone(), object.clone());
        self.spawn_for(object, || async move {
            while let Some(objects) = weak.upgrade() {
                let bytes = objects.save_checkpoint(&own).await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "the last checkpoint stays");
                    0
                });
                drop(objects);
                clock
                    .sleep(PAUSE * (1 + bytes / BYTES_PER_PAUSE) as u32)
                    .await;
            }
        });
    }

    /// Returns the size of the checkpoint, or 0 if the copy needs none, or allows none now.
    async fn save_checkpoint(&self, object: &ObjectId) -> Result<u64, SnapshotError> {
        let (cache, as_of, items, hold) = {
            let mut state = self.replay_state();
            let copy = state.any_playable(object)?;
            let as_of = state.next_position(object.stream, copy);
            // WIDE-4.
            let is_held = state.wide.is_held(object.stream);
            let cache = copy.cache().filter(|cache| cache.0.origin.is_some());
            let Some(cache) = cache.filter(|_| !is_held).cloned() else {
                return Ok(0);
            };
            let begun = state.object_mut(object).and_then(|copy| copy.checkpoint());
            let Some((items, hold)) = begun else {
                return Ok(0);
            };
            (cache, as_of, items, hold)
        };

        // GC-11: the next process would not know that these are open.
        self.publish_outcomes_below(object.stream, as_of).await?;
        let bytes = items.bytes();
        checkpoint::save(self.log(), cache, as_of, items, hold).await?;
        Ok(bytes)
    }
}
