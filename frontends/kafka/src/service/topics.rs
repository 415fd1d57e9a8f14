//! Creates, changes and deletes topics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use milonga_objects::map::MapState;
use milonga_objects::users::Operation;
use milonga_objects::{Object, TABLE_ENTRY_BYTES, UpdateError};
use milonga_store::feeds;
use milonga_store::level::has_transactions;
use milonga_store::topics::catalog::{
    Catalog, CatalogUpdate, PARTITIONS_MAX, PartitionName, TOTAL_PARTITIONS_MAX, TopicEntry,
    folder_of,
};
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::names::TopicKey;
use milonga_store::topics::settings::{
    CHANGES, SettingChange, TopicSettings, WRITABLE, apply_changes, refuse,
};

use crate::service::access::Access;
use crate::service::feeds::Feeds;
use crate::service::namespace::Namespace;
use crate::state::topic_rules::{check_collision, check_new_name};

/// The fate of the settings that a change does not name.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum OtherSettings {
    Keep,
    Reset,
}

/// The administration of topics. It checks a change, and the catalogue decides it.
pub(crate) struct Topics {
    namespace: Arc<Namespace>,
    feeds: Arc<Feeds>,
    default_partitions: u16,
    /// True if a client that asks for a missing topic may create it.
    pub(crate) creates_on_use: bool,
}

impl Topics {
    pub(crate) fn new(
        namespace: Arc<Namespace>,
        feeds: Arc<Feeds>,
        default_partitions: u16,
        creates_on_use: bool,
    ) -> Self {
        Self {
            namespace,
            feeds,
            default_partitions,
            creates_on_use,
        }
    }

    /// The number of partitions of a topic whose creator names none.
    pub(crate) fn default_partitions(&self) -> u16 {
        self.default_partitions
    }

    /// Creates a topic. `None` gives it the default number of partitions.
    pub(crate) async fn create(
        &self,
        name: &str,
        partitions: Option<i32>,
        settings: TopicSettings,
    ) -> Result<TopicEntry, AdminError> {
        let (partitions, settings) = self.check_topic(name, partitions, settings).await?;
        let create = CatalogUpdate::CreateTopic {
            name: name.to_owned(),
            partitions,
            settings: settings.clone(),
        };
        let (created, _) = self.namespace.change_at(&create).await?;

        if let Some(source) = settings.get(CHANGES) {
            self.feeds.keep_changes(name, source).await;
        }
        Ok(TopicEntry {
            created,
            partitions,
            settings,
        })
    }

    /// Checks that [`Topics::create`] would succeed. Returns the number of partitions and the
    /// settings that the topic would have.
    pub(crate) async fn validate_creation(
        &self,
        name: &str,
        partitions: Option<i32>,
        settings: TopicSettings,
    ) -> Result<(i32, TopicSettings), AdminError> {
        let checked = self.check_topic(name, partitions, settings).await?;
        if self
            .namespace
            .read(|catalog| catalog.topics.contains_key(name))
            .await?
        {
            return Err(KafkaError::TopicExists.into());
        }
        Ok(checked)
    }

    /// Creates a topic with the defaults, unless it exists.
    pub(crate) async fn create_on_use(&self, name: &str) -> Result<TopicEntry, KafkaError> {
        // The catalogue decides. This spares the log a record for each request of a waiting client.
        self.namespace
            .read_stale(|catalog| catalog.check_not_refused(name))?;
        let checked = self.check_topic(name, None, TopicSettings::new()).await;
        let (partitions, _) = checked.map_err(|refusal| refusal.error)?;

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
        let name = name.to_owned();
        match self
            .namespace
            .change(&CatalogUpdate::RefuseTopic { name })
            .await
        {
            Ok(_) => refusal,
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
        let topic = self.namespace.current_topic(&name).await?;
        check_count(partitions, PARTITIONS_MAX)?;
        topic.check_growth(partitions).map_err(|error| {
            error.because(if topic.settings.contains_key(CHANGES) {
                "a change feed keeps its number of partitions".to_owned()
            } else {
                let count = topic.partitions;
                format!("the topic has {count} partitions, and can only get more")
            })
        })?;
        self.check_total(&name, partitions).await?;

        if !validate_only {
            self.namespace
                .change(&CatalogUpdate::AddPartitions { name, partitions })
                .await?;
        }
        Ok(())
    }

    /// Changes settings of a topic.
    pub(crate) async fn configure(
        &self,
        topic: &str,
        mut changes: BTreeMap<String, SettingChange>,
        others: OtherSettings,
        validate_only: bool,
    ) -> Result<(), AdminError> {
        let before = self.namespace.current_topic(topic).await?.settings;
        if others == OtherSettings::Reset {
            for name in before.keys().filter(|name| *name != CHANGES) {
                changes.entry(name.clone()).or_insert(SettingChange::Reset);
            }
        }

        let after = apply_changes(
            before.clone(),
            changes,
            self.namespace.log_replicas().await?,
        )?;
        if after.get(CHANGES) != before.get(CHANGES) {
            return Err(refuse(CHANGES, "cannot be changed; create a new topic"));
        }

        self.check_level(&after).await?;

        // Only the differences, so that concurrent changes of other settings stay.
        let settings: BTreeMap<_, _> = before
            .keys()
            .chain(after.keys())
            .filter(|name| before.get(*name) != after.get(*name))
            .map(|name| (name.clone(), after.get(name).cloned()))
            .collect();
        if !validate_only && !settings.is_empty() {
            let name = topic.to_owned();
            self.namespace
                .change(&CatalogUpdate::Configure { name, settings })
                .await?;
        }
        Ok(())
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

    /// Checks the name and settings of a new topic. Returns its number of partitions, and its
    /// settings as they are stored.
    async fn check_topic(
        &self,
        name: &str,
        partitions: Option<i32>,
        settings: TopicSettings,
    ) -> Result<(i32, TopicSettings), AdminError> {
        check_new_name(name)?;
        let partitions = partitions.unwrap_or(self.default_partitions.into());
        if settings.contains_key(CHANGES) {
            check_count(partitions, feeds::PARTITIONS_MAX)?;
        }
        check_count(partitions, PARTITIONS_MAX)?;
        self.namespace
            .read_stale(|catalog| check_collision(catalog, name))?;
        self.check_total(name, partitions).await?;

        let changes = settings
            .into_iter()
            .map(|(name, value)| (name, SettingChange::Set(value)));
        let settings = apply_changes(
            TopicSettings::new(),
            changes,
            self.namespace.log_replicas().await?,
        )?;

        self.check_level(&settings).await?;
        if let Some(map) = settings.get(CHANGES).and_then(|it| it.strip_prefix("map:"))
            && let Some(listed) = self
                .namespace
                .objects()
                .look_up(map)
                .await
                .map_err(KafkaError::from)?
            && listed.kind != MapState::KIND
        {
            return Err(refuse(CHANGES, "names an object that is not a map"));
        }
        Ok((partitions, settings))
    }

    async fn check_level(&self, settings: &TopicSettings) -> Result<(), AdminError> {
        if settings.contains_key(WRITABLE)
            && !has_transactions(self.namespace.log())
                .await
                .or(Err(KafkaError::NotReadable))?
        {
            return Err(refuse(
                WRITABLE,
                "needs a higher feature level; run `milonga cluster upgrade` first",
            ));
        }
        Ok(())
    }

    /// Checks that there is room for a topic to have so many partitions. Concurrent requests may
    /// exceed the limit together. The catalogue cannot enforce it, since a replay would then drop
    /// topics that were created before the limit existed.
    async fn check_total(&self, name: &str, partitions: i32) -> Result<(), AdminError> {
        let grown_total = |catalog: &Catalog| {
            let total: i64 = catalog
                .topics
                .values()
                .map(|topic| i64::from(topic.partitions))
                .sum();
            let added = partitions - catalog.topics.get(name).map_or(0, |topic| topic.partitions);
            (added > 0).then_some(total + i64::from(added))
        };

        // R15. Each topic and each partition becomes an object at its first use.
        let object_bytes = |catalog: &Catalog| {
            let objects = grown_total(catalog).map_or(0, |total| {
                total.cast_unsigned() + catalog.topics.len() as u64
            });
            objects * TABLE_ENTRY_BYTES
        };
        let checked = self
            .namespace
            .catalog
            .check_table("topics and partitions", object_bytes);
        if let Err(full @ UpdateError::TableFull { .. }) = checked.await {
            return Err(KafkaError::PolicyViolation.because(full.to_string()));
        }

        if self.namespace.read_stale(grown_total) > Some(TOTAL_PARTITIONS_MAX) {
            return Err(KafkaError::PolicyViolation.because(format!(
                "all topics together may have {TOTAL_PARTITIONS_MAX} partitions; \
                 delete some, or use a front end with another --name"
            )));
        }
        Ok(())
    }
}

fn check_count(partitions: i32, partitions_max: i32) -> Result<(), AdminError> {
    if !(1..=partitions_max).contains(&partitions) {
        let why = format!("this topic may have 1 to {partitions_max} partitions");
        return Err(KafkaError::InvalidPartitions.because(why));
    }
    Ok(())
}
