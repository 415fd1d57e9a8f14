//! Gives the folder of each tiered topic the local retention that its settings ask for. The
//! archivers know only that, and no topic. It also finishes the deletion of offloaded records.

use milonga_objects::RetentionPolicy;
use milonga_objects::directory::Folder;
use milonga_objects::retention::LocalRetentionError;
use milonga_wire::Position;

use super::Namespace;
use crate::topics::catalog::{Catalog, TopicEntry, folder_of};
use crate::topics::config::settings::{TIERED, is_tiered};
use crate::topics::config::settings::{TopicSettings, refuse};
use crate::topics::config::tiering::{deletes_offloaded, local_retention};
use crate::topics::error::{AdminError, KafkaError};

impl Namespace {
    /// Makes the local retention of `topic` that of its settings. Any number of processes may call
    /// it at once: each returns only after it has seen both agree.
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

        while let Some((name, wanted)) = self.read(of_topic).await? {
            // A topic that was never used gets its folder, so that the archive knows of it.
            if wanted.is_some() {
                let opened = (self.objects()).open_under::<Folder>(self.catalog.stream(), &name);
                opened.await.or(Err(KafkaError::NotWritten))?;
            }
            let Some(folder) = self.objects().look_up(&name).await? else {
                break;
            };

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

    /// Carries out the deletion to which the settings of a topic consent, before they change to
    /// `after`. Front ends do it within a minute, but only while they see that consent.
    pub(super) async fn finish_deletion(
        &self,
        topic: &str,
        before: &TopicEntry,
        after: &TopicSettings,
    ) -> Result<(), KafkaError> {
        if !deletes_offloaded(&before.settings) || deletes_offloaded(after) {
            return Ok(());
        }
        // The change that has turned tiering off may have been interrupted.
        let policy = RetentionPolicy::of(self.objects());
        self.apply_local_retention(&policy, topic).await?;

        for number in 0..before.partitions {
            let loaded = self.load_partition((topic, before.created), number).await;
            let Some(partition) = loaded.or(Err(KafkaError::NotReadable))? else {
                continue;
            };
            let point = partition.offload_point().await?;
            if point == Position::FIRST {
                continue;
            }

            // The point may be of a time at which another client had turned tiering on again.
            if !deletes_offloaded(&self.current_topic(topic).await?.settings) {
                break;
            }
            partition.delete_offloaded(point).await?;
            // No trim passes the newest snapshot, and the archive keeps what is not trimmed.
            let written = partition.view.snapshot_to_free().await;
            written.or(Err(KafkaError::NotWritten))?;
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
