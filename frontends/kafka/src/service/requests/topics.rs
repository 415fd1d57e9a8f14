//! Topics and their settings, and the front ends that serve them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Answer, ApiKey, ClientRequest};
use crate::protocol::codec::{Reader, Writer};
use crate::protocol::error::{AdminError, KafkaError};
use crate::service::frontend::Frontend;
use crate::state::catalog::{
    BrokerAddress, Catalog, CatalogUpdate, PARTITIONS_MAX, Topic, check_topic_name, name_of,
};
use crate::state::settings::{
    CHANGES, SettingChange, TopicSettings, apply_changes, defaults, refuse,
};

/// Kafka's resource type of topics.
const TOPIC: i8 = 2;
/// Kafka's value for authorized operations that are not reported.
const OPERATIONS_OMITTED: i32 = i32::MIN;

/// A change of a setting in a request: its name, Kafka's number of the operation, and a value.
type RawChange = (String, i8, Option<String>);

impl Frontend {
    /// Lists front ends and topics. Creates topics that are asked for by name and do not exist.
    pub(super) async fn metadata(&self, request: &mut ClientRequest<'_>) -> Answer {
        let (version, body) = (request.version, &mut request.body);
        let names = body.nullable_array(Reader::string)?;
        let names = names.filter(|names| version > 0 || !names.is_empty());
        let may_create = version < 4 || body.bool()?;
        let (mut brokers, topics) = self.list_brokers(|it| it.topics.clone()).await;
        let controller = brokers.keys().next().copied().unwrap_or_default();
        if request.is_librdkafka {
            self.read_stale(|catalog| {
                let since = *self.shared.stopped_since.lock();
                let ended = catalog.stopped_brokers(since).into_iter();
                brokers.extend(ended.map(|(id, address)| (id, address.clone())));
            });
        }
        let names = names.map(|names| names.into_iter().collect::<BTreeSet<_>>());
        let names = names.unwrap_or_else(|| topics.keys().cloned().collect());
        let mut found = vec![];
        for name in names {
            let topic = match topics.get(&name) {
                Some(topic) => Ok(topic.partitions),
                None if !may_create => Err(KafkaError::UnknownTopic),
                None if self.may_write(&name) => self.create_on_use(&name).await,
                None => Err(KafkaError::TopicForbidden),
            };
            found.push((name, topic));
        }

        let mut response = request.throttled(3);
        response.array(&brokers, |response, (id, address)| {
            response.i32(*id);
            response.string(&address.host);
            response.i32(address.port.into());
            if version >= 1 {
                response.nullable_string(None);
            }
        });
        if version >= 2 {
            let cluster = self.log().caller().cluster.to_string();
            response.nullable_string(Some(&cluster));
        }
        if version >= 1 {
            response.i32(controller);
        }
        response.array(&found, |response, (name, topic)| {
            response.i16(KafkaError::code_of(topic));
            response.string(name);
            if version >= 1 {
                response.bool(false);
            }
            response.array(0..topic.unwrap_or_default(), |response, partition| {
                self.put_partition(version, name, partition, response);
            });
            if version >= 8 {
                response.i32(OPERATIONS_OMITTED);
            }
        });
        if version >= 8 {
            response.i32(OPERATIONS_OMITTED);
        }
        Ok(response)
    }

    /// The live front ends, or else this one; and the result of `read` on the same catalogue.
    async fn list_brokers<T>(
        &self,
        read: impl Fn(&Catalog) -> T,
    ) -> (BTreeMap<i32, BrokerAddress>, T) {
        let list = |catalog: &Catalog| {
            let brokers = catalog.brokers();
            let brokers = brokers.map(|(id, address, _)| (id, address.clone()));
            (brokers.collect::<BTreeMap<_, _>>(), read(catalog))
        };
        // This front end's copy serves while the log cannot be read.
        let found = self.read(&list).await;
        let (mut brokers, read) = found.unwrap_or_else(|_| self.read_stale(list));
        if brokers.is_empty() {
            brokers.insert(self.broker_id(), self.address());
        }
        (brokers, read)
    }

    /// Lists the front ends. Sarama asks so even if the request is not offered.
    pub(super) async fn describe_cluster(&self, request: &ClientRequest<'_>) -> Writer {
        let (brokers, ()) = self.list_brokers(|_| ()).await;
        let mut response = request.throttled(0);
        response.i16(0);
        response.nullable_string(None);
        response.string(&self.log().caller().cluster.to_string());
        response.i32(brokers.keys().next().copied().unwrap_or_default());
        response.array(&brokers, |response, (id, address)| {
            response.i32(*id);
            response.string(&address.host);
            response.i32(address.port.into());
            response.nullable_string(None);
            response.end();
        });
        response.i32(OPERATIONS_OMITTED);
        response.end();
        response
    }

    /// Every front end serves every partition. Clients are spread over them.
    fn put_partition(&self, version: i16, topic: &str, partition: i32, response: &mut Writer) {
        let leader = self.owner_of(&name_of(topic, partition)).0;
        response.i16(0);
        response.i32(partition);
        response.i32(leader);
        if version >= 7 {
            response.i32(-1);
        }
        response.array([leader], Writer::i32);
        response.array([leader], Writer::i32);
        if version >= 5 {
            response.array([0_i32; 0], Writer::i32);
        }
    }

    async fn create_on_use(&self, name: &str) -> Result<i32, KafkaError> {
        // The catalogue decides. This spares the log a record for each request of a waiting client.
        self.read_stale(|catalog| catalog.check_not_refused(name))?;
        let checked = self.check_topic(name, None, TopicSettings::new()).await;
        let (partitions, _) = checked.map_err(|refusal| refusal.error)?;
        let create = CatalogUpdate::CreateOnUse {
            name: name.to_owned(),
            partitions,
        };
        match self.change(&create).await {
            Ok(_) | Err(KafkaError::TopicExists) => {}
            Err(error) => return Err(error),
        }
        let partitions = self.topic(name, |topic| topic.partitions);
        partitions.ok_or(KafkaError::UnknownTopic)
    }

    pub(super) async fn create_topics(&self, request: &mut ClientRequest<'_>) -> Answer {
        let (version, body) = (request.version, &mut request.body);
        let topics = body.array(|body| {
            let (name, partitions, _replicas) = (body.string()?, body.i32()?, body.i16()?);
            let assigned = body.array(|body| Ok((body.i32()?, body.array(Reader::i32)?)))?;
            let partitions = match assigned.len() {
                0 => Some(partitions).filter(|partitions| *partitions != -1),
                count => Some(i32::try_from(count).unwrap_or(i32::MAX)),
            };
            let settings = body.array(|body| Ok((body.string()?, body.nullable_string()?)))?;
            Ok((name, partitions, settings))
        })?;
        let _timeout_ms = body.i32()?;
        let validate_only = version >= 1 && body.bool()?;
        let mut response = request.throttled(2);
        response.count(topics.len());
        for (name, partitions, settings) in topics {
            let created = self
                .create_requested(&name, partitions, settings, validate_only)
                .await;
            let created = match created {
                Err(refusal) if !validate_only => Err(self.note_refusal(&name, refusal).await),
                other => other,
            };
            response.string(&name);
            put_outcome(&mut response, created, version >= 1);
        }
        Ok(response)
    }

    /// Tells all front ends that a topic was not created (KAFKA-12). Returns the client's answer:
    /// the refusal once they know of it.
    async fn note_refusal(&self, name: &str, refusal: AdminError) -> AdminError {
        // A client that cannot create it on first use must not prevent that for others.
        let could_create = self.may_write(name) && check_topic_name(name).is_ok();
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
        match self.change(&CatalogUpdate::RefuseTopic { name }).await {
            Ok(_) => refusal,
            Err(error) => error.into(),
        }
    }

    async fn create_requested(
        &self,
        name: &str,
        partitions: Option<i32>,
        given: Vec<(String, Option<String>)>,
        validate_only: bool,
    ) -> Result<(), AdminError> {
        if !self.may_manage() {
            return Err(KafkaError::TopicForbidden.into());
        }
        let mut settings = TopicSettings::new();
        for (setting, value) in given {
            let value = value.ok_or_else(|| refuse(&setting, "must have a value"))?;
            settings.insert(setting, value);
        }
        if !validate_only {
            return self.create_topic(name, partitions, settings).await;
        }
        self.check_topic(name, partitions, settings).await?;
        if self
            .read(|catalog| catalog.topics.contains_key(name))
            .await?
        {
            return Err(KafkaError::TopicExists.into());
        }
        Ok(())
    }

    pub(super) async fn delete_topics(&self, request: &mut ClientRequest<'_>) -> Answer {
        let names = request.body.array(Reader::string)?;
        let mut response = request.throttled(1);
        response.count(names.len());
        for name in names {
            response.string(&name);
            let deleted = self.delete_topic(name).await;
            response.i16(KafkaError::code_of(&deleted));
        }
        Ok(response)
    }

    pub(super) async fn create_partitions(&self, request: &mut ClientRequest<'_>) -> Answer {
        let body = &mut request.body;
        let topics = body.array(|body| {
            let topic = (body.string()?, body.i32()?);
            body.nullable_array(|body| body.array(Reader::i32))?;
            Ok(topic)
        })?;
        let _timeout_ms = body.i32()?;
        let validate_only = body.bool()?;
        let mut response = request.throttled(0);
        response.count(topics.len());
        for (name, partitions) in topics {
            response.string(&name);
            let added = self.grow_topic(name, partitions, validate_only).await;
            put_outcome(&mut response, added, true);
        }
        Ok(response)
    }

    async fn grow_topic(
        &self,
        name: String,
        partitions: i32,
        validate_only: bool,
    ) -> Result<(), AdminError> {
        if !self.may_manage() {
            return Err(KafkaError::TopicForbidden.into());
        }
        if !(1..=PARTITIONS_MAX).contains(&partitions) {
            return Err(KafkaError::InvalidPartitions.into());
        }
        self.check_total(&name, partitions)?;
        if validate_only {
            self.current_topic(&name).await?.check_growth(partitions)?;
        } else {
            self.change(&CatalogUpdate::AddPartitions { name, partitions })
                .await?;
        }
        Ok(())
    }

    pub(super) async fn describe_configs(&self, request: &mut ClientRequest<'_>) -> Answer {
        let (version, body) = (request.version, &mut request.body);
        let mut resources = body.array(|body| {
            let resource = (body.i8()?, body.string()?);
            Ok((resource, body.nullable_array(Reader::string)?))
        })?;
        // Each once, or a small request could have an answer of gigabytes.
        let mut asked = BTreeSet::new();
        resources.retain(|(resource, _)| asked.insert(resource.clone()));
        let topics = self.read(|catalog: &Catalog| catalog.topics.clone()).await;
        let mut response = request.throttled(0);
        response.array(resources, |response, ((kind, name), wanted)| {
            let found = match &topics {
                Ok(_) if kind != TOPIC => Ok(BTreeMap::new()),
                Ok(topics) => {
                    let topic = topics.get(&name).ok_or(KafkaError::UnknownTopic);
                    topic.map(|topic| settings_of(topic, wanted.as_deref()))
                }
                Err(error) => Err(*error),
            };
            response.i16(KafkaError::code_of(&found));
            response.nullable_string(None);
            response.i8(kind);
            response.string(&name);
            response.array(
                found.unwrap_or_default(),
                |response, (name, (value, is_default))| {
                    response.string(&name);
                    response.nullable_string(Some(&value));
                    response.bool(false);
                    if version >= 1 {
                        // The config source: the default, or the topic's own.
                        response.i8(if is_default { 5 } else { 1 });
                    } else {
                        response.bool(is_default);
                    }
                    response.bool(false);
                    if version >= 1 {
                        response.array([(); 0], |_, ()| {});
                    }
                },
            );
        });
        Ok(response)
    }

    pub(super) async fn alter_configs(&self, request: &mut ClientRequest<'_>) -> Answer {
        let is_incremental = request.api == ApiKey::IncrementalAlterConfigs;
        let body = &mut request.body;
        let resources = body.array(|body| {
            let resource = (body.i8()?, body.string()?);
            let changes = body.array(|body| {
                let name = body.string()?;
                let operation = if is_incremental { body.i8()? } else { 0 };
                Ok((name, operation, body.nullable_string()?))
            })?;
            Ok((resource, changes))
        })?;
        let validate_only = body.bool()?;
        let mut response = request.throttled(0);
        response.count(resources.len());
        for ((kind, name), changes) in resources {
            let changed = if kind == TOPIC {
                self.configure(&name, changes, is_incremental, validate_only)
                    .await
            } else {
                Err(KafkaError::InvalidRequest.into())
            };
            put_outcome(&mut response, changed, true);
            response.i8(kind);
            response.string(&name);
        }
        Ok(response)
    }

    /// Changes settings. Unless that is incremental, all others are reset to their defaults.
    async fn configure(
        &self,
        topic: &str,
        changes: Vec<RawChange>,
        is_incremental: bool,
        validate_only: bool,
    ) -> Result<(), AdminError> {
        if !self.may_manage() {
            return Err(KafkaError::TopicForbidden.into());
        }
        let mut changes = parse_changes(changes)?;
        let before = self.current_topic(topic).await?.settings;
        if !is_incremental {
            for name in before.keys().filter(|name| *name != CHANGES) {
                changes.entry(name.clone()).or_insert(SettingChange::Reset);
            }
        }
        let after = apply_changes(before.clone(), changes, self.log_replicas().await?)?;
        if after.get(CHANGES) != before.get(CHANGES) {
            return Err(refuse(CHANGES, "cannot be changed; create a new topic"));
        }
        // Only the differences, so that concurrent changes of other settings stay.
        let settings: BTreeMap<_, _> = before
            .keys()
            .chain(after.keys())
            .filter(|name| before.get(*name) != after.get(*name))
            .map(|name| (name.clone(), after.get(name).cloned()))
            .collect();
        if !validate_only && !settings.is_empty() {
            let name = topic.to_owned();
            self.change(&CatalogUpdate::Configure { name, settings })
                .await?;
        }
        Ok(())
    }
}

fn parse_changes(raw: Vec<RawChange>) -> Result<BTreeMap<String, SettingChange>, AdminError> {
    let mut changes = BTreeMap::new();
    for (name, operation, value) in raw {
        let invalid = |why| KafkaError::InvalidRequest.because(format!("`{name:.100}` {why}"));
        let change = match (operation, value) {
            (0, Some(value)) => SettingChange::Set(value),
            (1, _) => SettingChange::Reset,
            (2, Some(items)) => SettingChange::Append(items),
            (3, Some(items)) => SettingChange::Subtract(items),
            _ => return Err(invalid("needs a value and a known operation")),
        };
        if changes.insert(name.clone(), change).is_some() {
            return Err(invalid("is changed twice"));
        }
    }
    Ok(changes)
}

/// Writes the error code of an outcome, and its message if the response has that field.
fn put_outcome(response: &mut Writer, outcome: Result<(), AdminError>, has_message: bool) {
    let refusal = outcome.err();
    response.i16(refusal.as_ref().map_or(0, |it| it.error.code()));
    if has_message {
        response.nullable_string(refusal.and_then(|it| it.message).as_deref());
    }
}

/// Settings of a topic with their values, and true for defaults.
fn settings_of(topic: &Topic, wanted: Option<&[String]>) -> BTreeMap<String, (String, bool)> {
    let defaults = defaults().map(|(name, value)| (name.to_owned(), (value.to_owned(), true)));
    let mut all: BTreeMap<_, _> = defaults.collect();
    let own = topic.settings.iter();
    all.extend(own.map(|(name, value)| (name.clone(), (value.clone(), false))));
    all.retain(|name, _| wanted.is_none_or(|wanted| wanted.contains(name)));
    all
}
