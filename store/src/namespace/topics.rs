//! Creates and changes topics. This checks a change, and the catalogue decides it.

use std::collections::BTreeMap;

use milonga_objects::map::MapState;
use milonga_objects::{Object, Objects, RetentionPolicy, TABLE_ENTRY_BYTES, UpdateError};
use milonga_wire::Position;

use super::Namespace;
use crate::feeds::keys::open_keys;
use crate::feeds::maps::open_map;
use crate::feeds::{self, ChangeStream};
use crate::topics::catalog::{
    Catalog, CatalogUpdate, PARTITIONS_MAX, TOTAL_PARTITIONS_MAX, TopicEntry, object_of,
};
use crate::topics::config::setting_changes::apply_changes;
use crate::topics::config::settings::{CHANGES, SettingChange, TopicSettings, refuse};
use crate::topics::config::tiering::local_retention;
use crate::topics::error::{AdminError, KafkaError};
use crate::topics::new_names::{check_collision, check_new_name};
use crate::topics::open::open_partition;

/// The fate of the settings that a change does not name.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum OtherSettings {
    /// They stay.
    Keep,
    /// They get their defaults.
    Reset,
}

impl Namespace {
    /// Creates a topic. For a change feed, call [`Namespace::keep_changes`] next.
    ///
    /// # Errors
    /// Those of [`Namespace::check_new_topic`] and [`Namespace::change`].
    pub async fn create_topic(
        &self,
        name: &str,
        partitions: i32,
        settings: TopicSettings,
    ) -> Result<TopicEntry, AdminError> {
        let settings = self.check_new_topic(name, partitions, settings).await?;
        let create = CatalogUpdate::CreateTopic {
            name: name.to_owned(),
            partitions,
            settings: settings.clone(),
        };
        let (created, _) = self.change_at(&create).await?;
        if local_retention(&settings).is_some() {
            let policy = RetentionPolicy::of(self.objects());
            // The topic exists now. After a failure, front ends do this at its first use.
            let _ = Box::pin(self.apply_local_retention(&policy, name)).await;
        }

        Ok(TopicEntry {
            created,
            partitions,
            settings,
        })
    }

    /// Tells all front ends that a topic was refused, so that none creates it on first use with
    /// other settings (KAFKA-12).
    ///
    /// # Errors
    /// See [`Namespace::change`].
    pub async fn note_refusal(&self, name: &str) -> Result<(), KafkaError> {
        let name = name.to_owned();
        self.change(&CatalogUpdate::RefuseTopic { name })
            .await
            .map(drop)
    }

    /// Has the source of a new topic, if any, keep its changes until the feed starts (KAFKA-7).
    /// A map is opened in `maps`.
    ///
    /// # Errors
    /// The reason, as a sentence. Changes may then be kept only once the feed runs.
    pub async fn keep_changes(
        &self,
        name: &str,
        topic: &TopicEntry,
        maps: &Objects,
    ) -> Result<(), String> {
        let Some(source) = topic.settings.get(CHANGES) else {
            return Ok(());
        };

        let first = open_partition(&self.catalog, &self.name, name, 0, topic.created).await;
        first.map_err(|why| why.to_string())?;
        self.open_source((name, topic.created), source, None, maps)
            .await
            .map(drop)
    }

    /// Opens the source of a change feed, whose last change is `known`. Changes are kept for as
    /// long as the object of its first partition exists.
    ///
    /// # Errors
    /// The reason, as a sentence. The call can be repeated.
    pub async fn open_source(
        &self,
        (name, created): (&str, Position),
        source: &str,
        known: Option<u64>,
        maps: &Objects,
    ) -> Result<ChangeStream, String> {
        let (kind, source) = source.split_once(':').unwrap_or_default();
        let source = source.to_owned();
        let object = object_of(&self.name, name, 0, created);

        match kind {
            "map" => open_map(maps.clone(), source, object, known).await,
            "etcd" => open_keys(self.objects().clone(), source, object, known).await,
            _ => Err(format!("no change source `{kind}` here")),
        }
    }

    /// Raises the number of partitions of a topic to `partitions`.
    ///
    /// # Errors
    /// [`AdminError`] names the limit that this would break; or see [`Namespace::change`].
    pub async fn grow_topic(
        &self,
        name: String,
        partitions: i32,
        validate_only: bool,
    ) -> Result<(), AdminError> {
        let topic = self.current_topic(&name).await?;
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
            self.change(&CatalogUpdate::AddPartitions { name, partitions })
                .await?;
        }
        Ok(())
    }

    /// Changes settings of a topic.
    ///
    /// # Errors
    /// [`AdminError`] names the setting that is refused; or see [`Namespace::change`].
    pub async fn configure_topic(
        &self,
        topic: &str,
        mut changes: BTreeMap<String, SettingChange>,
        others: OtherSettings,
        validate_only: bool,
    ) -> Result<(), AdminError> {
        let entry = self.current_topic(topic).await?;
        let before = entry.settings.clone();
        if others == OtherSettings::Reset {
            for name in before.keys().filter(|name| *name != CHANGES) {
                changes.entry(name.clone()).or_insert(SettingChange::Reset);
            }
        }

        let after = apply_changes(before.clone(), changes)?;
        if after.get(CHANGES) != before.get(CHANGES) {
            return Err(refuse(CHANGES, "cannot be changed; create a new topic"));
        }

        self.check_archive(&before, &after).await?;

        // Only the differences, so that concurrent changes of other settings stay.
        let settings: BTreeMap<_, _> = before
            .keys()
            .chain(after.keys())
            .filter(|name| before.get(*name) != after.get(*name))
            .map(|name| (name.clone(), after.get(name).cloned()))
            .collect();
        if !validate_only && !settings.is_empty() {
            Box::pin(self.finish_deletion(topic, &entry, &after)).await?;
            let name = topic.to_owned();
            self.change(&CatalogUpdate::Configure { name, settings })
                .await?;
        }

        // Front ends do it, too, but by then more records might be offloaded, and so deleted.
        if !validate_only && local_retention(&before) != local_retention(&after) {
            let policy = RetentionPolicy::of(self.objects());
            Box::pin(self.apply_local_retention(&policy, topic)).await?;
        }
        Ok(())
    }

    /// Checks the name and settings of a new topic. Returns its settings as they are stored.
    ///
    /// # Errors
    /// [`AdminError`] names the rule that the topic would break.
    pub async fn check_new_topic(
        &self,
        name: &str,
        partitions: i32,
        settings: TopicSettings,
    ) -> Result<TopicSettings, AdminError> {
        check_new_name(name)?;
        if settings.contains_key(CHANGES) {
            check_count(partitions, feeds::PARTITIONS_MAX)?;
        }
        check_count(partitions, PARTITIONS_MAX)?;
        self.read_stale(|catalog| check_collision(catalog, name))?;
        self.check_total(name, partitions).await?;

        let changes = settings
            .into_iter()
            .map(|(name, value)| (name, SettingChange::Set(value)));
        let settings = apply_changes(TopicSettings::new(), changes)?;

        self.check_archive(&TopicSettings::new(), &settings).await?;
        if let Some(map) = settings.get(CHANGES).and_then(|it| it.strip_prefix("map:"))
            && let Some(listed) = self
                .objects()
                .look_up(map)
                .await
                .map_err(KafkaError::from)?
            && listed.kind != MapState::KIND
        {
            return Err(refuse(CHANGES, "names an object that is not a map"));
        }
        Ok(settings)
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
            .catalog
            .check_table("topics and partitions", object_bytes);
        if let Err(full @ UpdateError::TableFull { .. }) = checked.await {
            return Err(KafkaError::PolicyViolation.because(full.to_string()));
        }

        if self.read_stale(grown_total) > Some(TOTAL_PARTITIONS_MAX) {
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
