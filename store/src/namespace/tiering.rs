//! Gives the folder of each tiered topic the local retention that its settings ask for. The
//! archivers know only that, and no topic.

use milonga_objects::RetentionPolicy;
use milonga_objects::retention::LocalRetentionError;

use super::Namespace;
use crate::topics::catalog::{Catalog, folder_of};
use crate::topics::error::{AdminError, KafkaError};
use crate::topics::settings::{TopicSettings, refuse};
use crate::topics::tiering::{TIERED, is_tiered, local_retention};

impl Namespace {
    /// Makes the local retention of `topic` that of its settings, once it has a folder. Any number
    /// of processes may call it at once: each returns only after it has seen both agree.
    ///
    /// # Errors
    /// [`KafkaError`] if the log fails. Call it again.
    pub async fn apply_local_retention(
        &self,
        policy: &RetentionPolicy,
        topic: &str,
    ) -> Result<(), KafkaError> {
        let of_topic = |catalog: &Catalog| {
            let entry = catalog.topics.get(topic)?;
            let folder = folder_of(&self.name, topic, entry.created);
            Some((folder, local_retention(&entry.settings)))
        };

        while let Some((folder, wanted)) = self.read(of_topic).await?
            && let Some(folder) = self.objects().look_up(&folder).await?
        {
            let present = policy.read(|it| it.local_retention().get(&folder.stream).copied());
            if present.await? == wanted {
                break;
            }
            match policy.retain_locally(folder.stream, wanted).await {
                Ok(()) => {}
                Err(LocalRetentionError::NoArchive) => break,
                Err(_) => return Err(KafkaError::NotWritten),
            }
        }
        Ok(())
    }

    /// Refuses to turn tiering on in a cluster without an archive.
    pub(super) async fn check_archive(
        &self,
        before: &TopicSettings,
        after: &TopicSettings,
    ) -> Result<(), AdminError> {
        if !is_tiered(after) || is_tiered(before) {
            return Ok(());
        }

        let newest = self.log().newest_layout().await;
        if newest
            .or(Err(KafkaError::NotReadable))?
            .layout
            .archive
            .is_none()
        {
            let why = "needs an archive; run `milonga archive enable URL` first";
            return Err(refuse(TIERED, why));
        }
        Ok(())
    }
}
