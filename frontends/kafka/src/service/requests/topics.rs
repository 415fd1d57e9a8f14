//! Requests that create, enlarge and delete topics.

use milonga_store::limits::Demand;
use milonga_store::topics::config::settings::{TopicSettings, refuse};
use milonga_store::topics::config::shown_settings::{ShownSetting, show_topic};
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::names::{TopicId, TopicKey};

use crate::protocol::messages::settings::ConfigValue;
use crate::protocol::messages::topics::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    CreatedConfig, CreatedPartitions, CreatedTopic, DeleteTopicsRequest, DeleteTopicsResponse,
    DeletedTopic, NewPartitions, NewTopic, TopicToDelete,
};
use crate::service::requests::context::RequestContext;
use crate::state::topic_rules::{check_assignment, check_replicas, count_each};

/// Topics whose settings are in one response. Each takes kilobytes, for a few bytes of request.
const SHOWN_TOPICS_MAX: usize = 10_000;

pub(super) async fn create(
    context: RequestContext<'_>,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let services = context.services;
    let (brokers, ()) = services
        .membership
        .list_brokers(context.listener, |_| ())
        .await;
    let brokers: Vec<_> = brokers.into_keys().collect();
    let mut response = CreateTopicsResponse::default();
    for (topic, count) in count_each(request.topics, |it| it.name.clone()) {
        let name = topic.name.clone();
        let created = async {
            check_named_once(count)?;
            create_one(context, topic, &brokers, request.validate_only).await
        };
        let mut answer = match created.await {
            Ok(created) => created,
            Err(mut refusal) => {
                if !request.validate_only {
                    let noted = services.topics.note_refusal(context.access, &name, refusal);
                    refusal = noted.await;
                }
                let (error_code, error_message) = explain(Err(refusal), &name);
                CreatedTopic {
                    name,
                    error_code,
                    error_message,
                    ..Default::default()
                }
            }
        };

        if response.topics.len() >= SHOWN_TOPICS_MAX && answer.configs.take().is_some() {
            answer.topic_config_error_code = KafkaError::PolicyViolation.code();
        }
        response.topics.push(answer);
    }
    response
}

async fn create_one(
    context: RequestContext<'_>,
    topic: NewTopic,
    brokers: &[i32],
    validate_only: bool,
) -> Result<CreatedTopic, AdminError> {
    let (namespace, topics) = (&context.services.namespace, &context.services.topics);
    // Programs ask for their topics at each start, and accept only this refusal.
    if namespace.topic(&topic.name, |_| ()).is_some()
        && namespace.current_topic(&topic.name).await.is_ok()
    {
        return Err(KafkaError::TopicExists.into());
    }

    let counts = namespace.replica_counts().await;
    let partitions = check_replicas(&topic, brokers, counts)?;
    let name = topic.name;
    let mut settings = TopicSettings::new();
    for ConfigValue { name, value } in topic.configs {
        let value = value.ok_or_else(|| refuse(&name, "must have a value"))?;
        settings.insert(name, value);
    }

    let count = partitions.unwrap_or(topics.default_partitions().into());
    let _admitted = context.admit(Demand::of_new_topic(count)).await?;
    let (topic_id, (num_partitions, settings)) = if validate_only {
        let checked = topics.validate_creation(&name, partitions, settings);
        (TopicId::default(), checked.await?)
    } else {
        let created = topics.create(&name, partitions, settings).await?;
        (created.id(&name), (created.partitions, created.settings))
    };

    let show = |setting: ShownSetting| CreatedConfig {
        name: setting.name.to_owned(),
        value: Some(setting.value),
        read_only: setting.is_read_only,
        config_source: setting.source,
        is_sensitive: false,
    };
    Ok(CreatedTopic {
        name,
        topic_id,
        num_partitions,
        replication_factor: counts.factor(),
        configs: Some(show_topic(&settings).into_iter().map(show).collect()),
        ..Default::default()
    })
}

pub(super) async fn delete(
    context: RequestContext<'_>,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let mut asked = request.topics;
    asked.extend(request.topic_names.into_iter().map(|name| TopicToDelete {
        name: Some(name),
        ..Default::default()
    }));

    let mut response = DeleteTopicsResponse::default();
    for (topic, count) in count_each(asked, |it| (it.name.clone(), it.topic_id)) {
        let mut answer = DeletedTopic {
            name: topic.name.clone(),
            topic_id: topic.topic_id,
            ..Default::default()
        };
        let deleted = async {
            check_named_once(count)?;
            (answer.name, answer.topic_id) = delete_one(context, topic).await?;
            Ok(())
        };
        (answer.error_code, answer.error_message) = AdminError::code_and_message(deleted.await);
        response.topics.push(answer);
    }
    response
}

/// Returns the name and the id of the deleted topic.
async fn delete_one(
    context: RequestContext<'_>,
    asked: TopicToDelete,
) -> Result<(Option<String>, TopicId), AdminError> {
    let (key, unknown) = match (asked.name, asked.topic_id != TopicId::default()) {
        (Some(name), false) => (TopicKey::Name(name), KafkaError::UnknownTopic),
        (None, true) => (TopicKey::Id(asked.topic_id), KafkaError::UnknownTopicId),
        (Some(_), true) | (None, false) => {
            let why = "a topic must have either a name or an id".to_owned();
            return Err(KafkaError::InvalidRequest.because(why));
        }
    };

    let topics = &context.services.topics;
    let (name, topic) = topics.find(&key).await?;
    let id = topic.id(&name);
    match topics.delete(context.access, TopicKey::Id(id)).await {
        Ok(()) => Ok((Some(name), id)),
        Err(KafkaError::UnknownTopic | KafkaError::UnknownTopicId) => Err(unknown.into()),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn create_partitions(
    context: RequestContext<'_>,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let mut response = CreatePartitionsResponse::default();
    for (topic, count) in count_each(request.topics, |it| it.name.clone()) {
        let grown = async {
            check_named_once(count)?;
            check_new_replicas(context, &topic).await?;
            let before = context
                .services
                .namespace
                .current_topic(&topic.name)
                .await?;
            let demand = Demand::of_more_partitions(before.partitions, topic.count);
            let _admitted = context.admit(demand).await?;

            let (topics, name) = (&context.services.topics, topic.name.clone());
            topics
                .grow(context.access, name, topic.count, request.validate_only)
                .await
        };
        let (error_code, error_message) = explain(grown.await, &topic.name);
        response.topics.push(CreatedPartitions {
            name: topic.name,
            error_code,
            error_message,
        });
    }
    response
}

async fn check_new_replicas(
    context: RequestContext<'_>,
    asked: &NewPartitions,
) -> Result<(), AdminError> {
    let assignments = asked.assignments.as_deref().unwrap_or_default();
    if assignments.is_empty() {
        return Ok(());
    }

    let services = context.services;
    let topic = services.namespace.current_topic(&asked.name).await?;
    let added = usize::try_from(asked.count.saturating_sub(topic.partitions)).unwrap_or(0);
    if added == 0 {
        // The number of partitions is refused.
        return Ok(());
    }
    if added != assignments.len() {
        let why = format!("each of the {added} new partitions needs one assignment");
        return Err(KafkaError::InvalidReplicaAssignment.because(why));
    }

    let (brokers, ()) = services
        .membership
        .list_brokers(context.listener, |_| ())
        .await;
    let brokers: Vec<_> = brokers.into_keys().collect();
    let counts = services.namespace.replica_counts().await;
    assignments
        .iter()
        .try_for_each(|it| check_assignment(&it.broker_ids, &brokers, counts))
}

fn check_named_once(count: usize) -> Result<(), AdminError> {
    if count > 1 {
        let why = "the request names this topic twice".to_owned();
        return Err(KafkaError::InvalidRequest.because(why));
    }
    Ok(())
}

/// The code and the message of an outcome. The catalogue's own refusals come without a message.
fn explain(outcome: Result<(), AdminError>, topic: &str) -> (i16, Option<String>) {
    AdminError::code_and_message(outcome.map_err(|refusal| {
        let why = match refusal.error {
            // Scripts and libraries look for these words.
            KafkaError::TopicExists => format!("Topic '{topic}' already exists."),
            KafkaError::UnknownTopic => format!("the topic `{topic:.249}` does not exist"),
            _ => return refusal,
        };
        refusal.error.because(why)
    }))
}
