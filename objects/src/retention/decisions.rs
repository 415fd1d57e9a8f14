//! Decisions that must be published before an object is removed (GC-11).

use milonga_host::BoxFuture;

use super::RetentionPolicy;
use super::survey::{StreamSurvey, SurveyedObject};
use crate::error::SnapshotError;
use crate::snapshot;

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

    /// Prepares a removed object for a trim. Other objects may wait for transactions that have read
    /// it, and its copies must stop even if only its snapshot is left.
    pub(super) async fn end_removed(
        &self,
        survey: &StreamSurvey,
        object: &SurveyedObject,
    ) -> Result<(), SnapshotError> {
        let stream = object.id.stream;
        let listed = snapshot::list_recent(self.log(), &object.id).await?;
        let saved = listed.newest().map_or(object.since, |(_, it)| it.as_of);
        let from = survey.kept(stream).map_or(saved, |it| saved.max(it.start));
        self.objects().end_stream(stream, from).await?;
        Ok(())
    }
}
