//! Writes the outcomes of deliveries to the log, together with their dead letters (KAFKA-52).

use std::collections::VecDeque;
use std::sync::Arc;

use milonga_objects::users::Users;
use milonga_store::topics::config::group_settings::ShareSettings;
use milonga_store::topics::config::settings::CHANGES;
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::groups::share::dead_letters::{DeadLetters, Letterhead};
use milonga_store::topics::groups::share::partition::{EndedDelivery, ShareUpdate};
use milonga_store::topics::open::open_partition;
use milonga_store::topics::partitions::partition::{Partition, PartitionUpdate};
use milonga_store::topics::partitions::producers::SendOrder;
use milonga_store::topics::records::batch::of_records;
use milonga_store::topics::traffic::{RecordVolume, TrafficDirection};
use milonga_wire::StreamId;

use super::handle::ShareHandle;
use crate::state::copied_records::{check_letter_author, may_copy};
use crate::state::share::acknowledgements::Acknowledgements;

impl ShareHandle {
    /// Carries out the verdicts of a member. After an error, some of them may have taken effect;
    /// the other records stay locked.
    pub(crate) async fn acknowledge(
        &self,
        member: &Arc<str>,
        verdicts: &Acknowledgements,
    ) -> Result<(), AdminError> {
        let settings = self.settings();
        let ended = self.decide(&settings, |it| it.acknowledge(member, verdicts))??;
        self.end(&settings, ended).await
    }

    /// Ends the deliveries whose locks have expired. Their locks stay until that succeeds.
    pub(super) async fn end_expired(&self) {
        let end = async {
            // Old settings may give a record up too early, or without its letter.
            self.namespace.read(|_| ()).await?;
            let settings = self.settings();
            self.end(&settings, self.decide(&settings, |it| it.expired())?)
                .await
        };
        if let Err(error) = end.await {
            tracing::debug!(?error, name = ?self.name, "expired locks are released later");
        }
    }

    async fn end(
        &self,
        settings: &ShareSettings,
        ended: Vec<EndedDelivery>,
    ) -> Result<(), AdminError> {
        let topic = settings.dead_letter_topic.as_deref();
        let (dead, plain): (Vec<_>, _) = ended
            .into_iter()
            .partition(|(_, outcome)| outcome.is_dead() && topic.is_some());

        // Written first, so that accepted records stay accepted if the dead letters fail.
        if !plain.is_empty() {
            self.update(&ShareUpdate::End(plain)).await?;
        }

        let mut dead = VecDeque::from(dead);
        while let Some(topic) = topic.filter(|_| !dead.is_empty()) {
            let written = async {
                let letterbox = Box::pin(self.open_dead_letter_partition(topic)).await?;
                let letters = Box::pin(self.build_letters(settings, &mut dead)).await?;
                Ok::<_, AdminError>(Box::pin(self.commit(letters, letterbox)).await?)
            };
            let written = written.await;

            let outcome = written.as_ref().copied().map_err(|it| it.error);
            self.namespace
                .count_traffic(topic, TrafficDirection::In, outcome);
            written.inspect_err(|it| self.note_obstacle(it))?;
            *self.obstacle.lock() = None;
        }
        Ok(())
    }

    /// Warns once of a refusal that lasts until an operator acts.
    fn note_obstacle(&self, refusal: &AdminError) {
        let full = (refusal.error == KafkaError::DiskFull).then_some("a log unit's disk is full");
        let Some(why) = refusal.message.as_deref().or(full) else {
            return;
        };
        let before = self.obstacle.lock().replace(refusal.clone());
        if before.as_ref() != Some(refusal) {
            let group = &*self.name.group;
            tracing::warn!(group, why, "records wait for their dead letters");
        }
    }

    /// The stream of the partition that gets the letters.
    async fn open_dead_letter_partition(&self, topic: &str) -> Result<StreamId, AdminError> {
        let namespace = &self.namespace;
        let policy = Users::of(namespace.objects())
            .read(|it| it.policy().clone())
            .await
            .map_err(KafkaError::from)?;
        let (created, number) = namespace.read_stale(|it| {
            check_letter_author(&policy, &it.given_settings(&self.name.group), topic)?;
            it.find_letterbox(topic, &self.name)
        })?;
        let opened = open_partition(&namespace.catalog, &namespace.name, topic, number, created);
        Ok(opened.await.map_err(|_| KafkaError::NotWritten)?.stream())
    }

    /// Takes as many of the `dead` records as one batch of letters holds.
    async fn build_letters(
        &self,
        settings: &ShareSettings,
        dead: &mut VecDeque<EndedDelivery>,
    ) -> Result<DeadLetters, KafkaError> {
        let head = Letterhead {
            group: &self.name.group,
            topic: &self.name.topic,
            partition: self.name.number,
            copies_records: settings.copies_dead_records && self.may_copy(settings).await?,
            time_ms: self.namespace.clock().wall_ms().cast_signed(),
        };

        let mut letters = DeadLetters::default();
        while let Some((next, _)) = dead.front().filter(|_| !letters.is_full()) {
            let offset = next.offsets.start;
            let found = self.source.look_up(|partition, loaded| {
                // A deletion may end inside a batch.
                let (start, _) = partition.bounds();
                Ok(partition
                    .batch_at(offset, loaded)?
                    .filter(|_| offset >= start))
            });
            let source = match found.await? {
                Some(entry) => self.source.stored_batches(vec![entry]).await?.pop(),
                None => None,
            };

            // Decompression may take milliseconds.
            tokio::task::yield_now().await;
            letters.take(&head, dead, source.as_ref());
        }
        Ok(letters)
    }

    /// Checks that the authors of the settings may have this topic's records copied (AUTH-15).
    async fn may_copy(&self, settings: &ShareSettings) -> Result<bool, KafkaError> {
        let (group, topic) = (&*self.name.group, &*self.name.topic);
        let policy = Users::of(self.namespace.objects())
            .read(|it| it.policy().clone())
            .await?;
        let given = self.namespace.read_stale(|it| it.given_settings(group));
        let source = self
            .namespace
            .topic(topic, |it| it.settings.get(CHANGES).cloned());
        let source = source.ok_or(KafkaError::UnknownTopic)?;

        let is_allowed = may_copy(
            &policy,
            &given,
            (topic, source.as_deref()),
            settings.dead_letter_topic.as_ref(),
        );
        if !is_allowed {
            let why = "the user who asked for copies may not read them, or not write the letters";
            tracing::warn!(group, topic, why, "dead letters lack their records");
        }
        Ok(is_allowed)
    }

    /// Appends one record that ends the deliveries and has their letters, unless one has ended.
    /// Returns the volume of the letters.
    async fn commit(
        &self,
        dead: DeadLetters,
        letterbox: StreamId,
    ) -> Result<RecordVolume, KafkaError> {
        let end = ShareUpdate::End(dead.ended.clone());
        if dead.letters.is_empty() {
            return self.update(&end).await.map(|()| RecordVolume::default());
        }

        let batch = of_records(&dead.letters);
        let volume = RecordVolume::of_batch(&batch);
        let append = PartitionUpdate::Append {
            batch,
            order: SendOrder::Unknown,
        };
        let _writing = self.writing.write().await;
        let committed = self.namespace.objects().transact(|transaction| {
            transaction.read(&self.view, |it| it.check_open(&dead.ended))??;
            transaction.update(&self.view, &end);
            transaction.update_stream::<Partition>(letterbox, &append);
            Ok::<_, KafkaError>(())
        });
        committed.await?;
        Ok(volume)
    }
}
