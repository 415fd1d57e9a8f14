//! Topics and their settings, and the front ends that serve them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Answer, ApiKey, ClientRequest};
use crate::catalog::{
    BrokerAddress, Catalog, CatalogUpdate, PARTITIONS_MAX, TOTAL_PARTITIONS_MAX, Topic, name_of,
};
use crate::codec::{Reader, Writer};
use crate::error::KafkaError;
use crate::frontend::Frontend;
use crate::settings::{CHANGES, SETTINGS, check_setting, explain_invalid};

/// Kafka's resource type of topics.
const TOPIC: i8 = 2;
/// Kafka's value for authorized operations that are not reported.
const OPERATIONS_OMITTED: i32 = i32::MIN;

/// A change of settings: for each its new value, or `None` for the default.
type ChangedSettings = BTreeMap<String, Option<String>>;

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
        match self.create_topic(name, None, BTreeMap::new()).await {
            Ok(()) | Err(KafkaError::TopicExists) => {}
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
            let given = settings.into_iter();
            let given = given.filter_map(|(name, value)| Some((name, value?)));
            Ok((name, partitions, given.collect::<BTreeMap<_, _>>()))
        })?;
        let _timeout_ms = body.i32()?;
        let validate_only = version >= 1 && body.bool()?;
        let mut response = request.throttled(2);
        response.count(topics.len());
        for (name, partitions, settings) in topics {
            let why =
                (settings.iter()).find_map(|(name, value)| explain_invalid(name, Some(value)));
            let why =
                why.unwrap_or_else(|| format!("`{CHANGES}` names an object that is not a map"));
            let created = if !self.may_manage() {
                Err(KafkaError::TopicForbidden)
            } else if validate_only {
                let checked = self.check_topic(&name, partitions, &settings).await;
                checked.and(match self.current_topic(&name).await {
                    Ok(_) => Err(KafkaError::TopicExists),
                    Err(KafkaError::UnknownTopic) => Ok(()),
                    Err(error) => Err(error),
                })
            } else {
                self.create_topic(&name, partitions, settings).await
            };
            response.string(&name);
            response.i16(KafkaError::code_of(&created));
            if version >= 1 {
                response.nullable_string(message_of(created, &why).as_deref());
            }
        }
        Ok(response)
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
            let added = if !self.may_manage() {
                Err(KafkaError::TopicForbidden)
            } else if !(1..=PARTITIONS_MAX).contains(&partitions) {
                Err(KafkaError::InvalidPartitions)
            } else if let Err(error) = self.check_total(&name, partitions) {
                Err(error)
            } else if validate_only {
                let topic = self.current_topic(&name).await;
                topic.and_then(|topic| topic.check_growth(partitions))
            } else {
                let add = CatalogUpdate::AddPartitions { name, partitions };
                self.change(&add).await.map(drop)
            };
            response.i16(KafkaError::code_of(&added));
            response.nullable_string(message_of(added, "").as_deref());
        }
        Ok(response)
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
                // 0 sets a value, 1 removes it; lists cannot be extended.
                let operation = if is_incremental { body.i8()? } else { 0 };
                Ok((name, operation, body.nullable_string()?))
            })?;
            Ok((resource, changes))
        })?;
        let validate_only = body.bool()?;
        // Anything else would reset the setting, and with it perhaps the time for which records
        // stay.
        let is_valid = |(_, operation, value): &(String, i8, Option<String>)| {
            *operation == 1 || *operation == 0 && (value.is_some() || !is_incremental)
        };
        let mut response = request.throttled(0);
        response.count(resources.len());
        for ((kind, name), changes) in resources {
            let why = (changes.iter())
                .find_map(|(name, _, value)| explain_invalid(name, value.as_deref()));
            let why =
                why.unwrap_or_else(|| format!("`{CHANGES}` cannot be changed; create a new topic"));
            let changed = if kind != TOPIC || !changes.iter().all(is_valid) {
                Err(KafkaError::InvalidRequest)
            } else if !self.may_manage() {
                Err(KafkaError::TopicForbidden)
            } else {
                let changes = changes.into_iter();
                let changes = changes
                    .map(|(name, operation, value)| (name, value.filter(|_| operation == 0)))
                    .collect();
                self.configure(&name, changes, is_incremental, validate_only)
                    .await
            };
            response.i16(KafkaError::code_of(&changed));
            response.nullable_string(message_of(changed, &why).as_deref());
            response.i8(kind);
            response.string(&name);
        }
        Ok(response)
    }

    /// Changes settings. Unless that is incremental, all others are reset to their defaults.
    async fn configure(
        &self,
        topic: &str,
        mut settings: ChangedSettings,
        is_incremental: bool,
        validate_only: bool,
    ) -> Result<(), KafkaError> {
        for (name, value) in &settings {
            check_setting(name, value.as_deref())?;
        }
        if settings.contains_key(CHANGES) {
            return Err(KafkaError::InvalidConfig);
        }
        let own = self.current_topic(topic).await?.settings.into_keys();
        if validate_only {
            return Ok(());
        }
        if !is_incremental {
            for name in own.filter(|name| name != CHANGES) {
                settings.entry(name).or_default();
            }
        }
        let name = topic.to_owned();
        self.change(&CatalogUpdate::Configure { name, settings })
            .await
            .map(drop)
    }
}

/// The message for an outcome: `why` if a setting was refused.
fn message_of(outcome: Result<(), KafkaError>, why: &str) -> Option<String> {
    match outcome {
        Err(KafkaError::InvalidConfig) => Some(why.to_owned()),
        Err(KafkaError::PolicyViolation) => Some(format!(
            "all topics together may have {TOTAL_PARTITIONS_MAX} partitions; delete some, or use a front end with another --name"
        )),
        Ok(()) | Err(_) => None,
    }
}

/// Settings of a topic with their values, and true for defaults.
fn settings_of(topic: &Topic, wanted: Option<&[String]>) -> BTreeMap<String, (String, bool)> {
    let defaults = SETTINGS.iter();
    let defaults = defaults.map(|(name, value)| ((*name).to_owned(), ((*value).to_owned(), true)));
    let mut all: BTreeMap<_, _> = defaults.collect();
    let own = topic.settings.iter();
    all.extend(own.map(|(name, value)| (name.clone(), (value.clone(), false))));
    all.retain(|name, _| wanted.is_none_or(|wanted| wanted.contains(name)));
    all
}
