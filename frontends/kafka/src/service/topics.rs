//! Creates, changes and deletes topics.

use std::collections::BTreeSet;
use std::sync::Arc;

use milonga_objects::users::Operation;
use milonga_store::namespace::Namespace;
use milonga_store::settings::{Configurable, GivenFlags, SettingFlags, StoreSetting};
use milonga_store::topics::catalog::{
    Catalog, CatalogUpdate, PartitionName, TopicEntry, folder_of,
};
use milonga_store::topics::config::settings::{CHANGES, TopicSettings};
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::names::TopicKey;
use milonga_store::topics::new_names::check_new_name;

use crate::service::access::Access;
use crate::service::feeds::Feeds;

/// The administration of topics, with the defaults of the namespace and the grants of clients.
pub(crate) struct Topics {
    namespace: Arc<Namespace>,
    feeds: Arc<Feeds>,
    flags: SettingFlags,
}

impl Topics {
    pub(crate) fn new(namespace: Arc<Namespace>, feeds: Arc<Feeds>, flags: GivenFlags) -> Self {
        Self {
            namespace,
            feeds,
            flags: SettingFlags::new(flags),
        }
    }

    /// Makes this front end's flags the settings of the namespace, unless that was done.
    pub(crate) async fn store_flags(&self) {
        self.flags.store(&self.namespace.catalog).await;
    }

    /// The number of partitions of a topic whose creator names none.
    pub(crate) fn default_partitions(&self) -> u16 {
        self.setting(StoreSetting::Partitions) as u16
    }

    /// True if a client that asks for a missing topic may create it.
    pub(crate) fn creates_on_use(&self) -> bool {
        self.setting(StoreSetting::AutoCreateTopics) == 1
    }

    /// The value of a setting that applies at this front end.
    pub(crate) fn setting(&self, setting: StoreSetting) -> u64 {
        self.namespace
            .read_stale(|catalog| self.flags.value(catalog.settings(), setting))
    }

    /// Creates a topic. `None` gives it the default number of partitions.
    pub(crate) async fn create(
        &self,
        name: &str,
        partitions: Option<i32>,
        settings: TopicSettings,
    ) -> Result<TopicEntry, AdminError> {
        let partitions = partitions.unwrap_or(self.default_partitions().into());
        let topic = self
            .namespace
            .create_topic(name, partitions, settings)
            .await?;

        self.feeds.keep_changes(name, &topic).await;
        Ok(topic)
    }

    /// Checks that [`Topics::create`] would succeed. Returns the number of partitions and the
    /// settings that the topic would have.
    pub(crate) async fn validate_creation(
        &self,
        name: &str,
        partitions: Option<i32>,
        settings: TopicSettings,
    ) -> Result<(i32, TopicSettings), AdminError> {
        let partitions = partitions.unwrap_or(self.default_partitions().into());
        let settings = self
            .namespace
            .check_new_topic(name, partitions, settings)
            .await?;
        if self
            .namespace
            .read(|catalog| catalog.topics.contains_key(name))
            .await?
        {
            return Err(KafkaError::TopicExists.into());
        }
        Ok((partitions, settings))
    }

    /// Creates a topic with the defaults, unless it exists.
    pub(crate) async fn create_on_use(&self, name: &str) -> Result<TopicEntry, KafkaError> {
        // The catalogue decides. This spares the log a record for each request of a waiting client.
        self.namespace
            .read_stale(|catalog| catalog.check_not_refused(name))?;
        let partitions = self.default_partitions().into();
        let checked = self
            .namespace
            .check_new_topic(name, partitions, TopicSettings::new())
            .await;
        checked.map_err(|refusal| refusal.error)?;

        let create = CatalogUpdate::CreateOnUse {
            name: name.to_owned(),
            partitions,
        };
        match self.namespace.change(&create).await {
            Ok(_) | Err(KafkaError::TopicExists) => {}
            Err(error) => return Err(error),
        }
        let created = self.namespace.topic(name, TopicEntry::clone);
        created.ok_or(KafkaError::UnknownTopic)
    }

    /// Tells all front ends that a topic was not created (KAFKA-12). Returns the client's answer:
    /// the refusal once they know of it.
    pub(crate) async fn note_refusal(
        &self,
        access: &Access,
        name: &str,
        refusal: AdminError,
    ) -> AdminError {
        // A client that cannot create it on first use must not prevent that for others.
        let could_create = access.may_create_on_use(name) && check_new_name(name).is_ok();
        if refusal.error == KafkaError::TopicExists || !could_create {
            return refusal;
        }

        tracing::warn!(
            topic = name,
            error = ?refusal.error,
            why = refusal.message,
            "a topic was refused, and will not be created on first use"
        );
        match self.namespace.note_refusal(name).await {
            Ok(()) => refusal,
            Err(error) => error.into(),
        }
    }

    /// Raises the number of partitions of a topic to `partitions`.
    pub(crate) async fn grow(
        &self,
        access: &Access,
        name: String,
        partitions: i32,
        validate_only: bool,
    ) -> Result<(), AdminError> {
        access.check_topic(Operation::Alter, &name)?;
        self.namespace
            .grow_topic(name, partitions, validate_only)
            .await
    }

    /// Deletes a topic with its records and its committed offsets.
    pub(crate) async fn delete(
        &self,
        access: &Access,
        key: impl Into<TopicKey>,
    ) -> Result<(), KafkaError> {
        let (name, topic) = self.find(&key.into()).await?;
        if !access.may_delete_any_topic() {
            access.check_topic(Operation::Delete, &name)?;
        }

        let delete = CatalogUpdate::DeleteTopic {
            name: name.clone(),
            created: topic.created,
        };
        self.namespace.change(&delete).await?;

        let folder = folder_of(&self.namespace.name, &name, topic.created);
        if let Err(error) = self.namespace.objects().remove(&folder).await {
            tracing::info!(%error, name, "the records of a deleted topic are removed later");
        }
        if topic.settings.contains_key(CHANGES)
            && let Err(error) = self.feeds.remove_cursors().await
        {
            tracing::info!(
                ?error,
                name,
                "the cursor of a deleted topic is removed later"
            );
        }
        Ok(())
    }

    /// A topic and its name, with every change that was acknowledged before this call.
    pub(crate) async fn find(&self, key: &TopicKey) -> Result<(String, TopicEntry), KafkaError> {
        let find = |catalog: &Catalog| {
            let (name, topic) = catalog.find_topic(key)?;
            Ok((name.to_owned(), topic.clone()))
        };
        self.namespace.read(find).await?
    }

    /// Returns the partitions among `names` that do not exist.
    pub(crate) async fn find_unknown(
        &self,
        names: BTreeSet<PartitionName>,
    ) -> BTreeSet<PartitionName> {
        let find = |catalog: &Catalog| {
            let unknown = names.iter().filter(|(topic, partition)| {
                let topic = catalog.topics.get(topic);
                topic.is_none_or(|topic| !(0..topic.partitions).contains(partition))
            });
            unknown.cloned().collect::<BTreeSet<_>>()
        };
        let unknown = self.namespace.read_stale(find);
        if unknown.is_empty() {
            return unknown;
        }
        // Another front end may have just created them.
        self.namespace.read(find).await.unwrap_or_default()
    }
}
