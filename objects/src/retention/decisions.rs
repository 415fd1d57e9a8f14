//! Decisions that must be published before an object is removed (GC-11).

use milonga_host::BoxFuture;

use super::RetentionPolicy;
use crate::error::SnapshotError;

impl RetentionPolicy {
    /// Publishes the missing outcomes of transactions that checked the object `name` and wrote
    /// others, such as a fenced write of a process that was killed. Once the object is removed and
    /// trimmed, they cannot be decided, and the written objects cannot be read.
    ///
    /// # Errors
    /// [`SnapshotError`]. Call it again.
    pub fn decide_checks_of<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), SnapshotError>> {
        Box::pin(async move {
            let Some(checked) = self.objects().look_up(name).await? else {
                return Ok(());
            };
            self.objects()
                .publish_outcomes(checked.stream, checked.since)
                .await
        })
    }
}
