//! Requests that create, enlarge and delete topics.

use crate::protocol::error::{AdminError, KafkaError};
use crate::protocol::messages::settings::ConfigValue;
use crate::protocol::messages::topics::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreateTopicsRequest, CreateTopicsResponse,
    CreatedPartitions, CreatedTopic, DeleteTopicsRequest, DeleteTopicsResponse, DeletedTopic,
    NewPartitions, NewTopic,
};
use crate::service::requests::context::RequestContext;
use crate::state::settings::{TopicSettings, refuse};

pub(super) async fn create(
    context: RequestContext<'_>,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let topics = &context.services.topics;
    let mut response = CreateTopicsResponse::default();
    for topic in request.topics {
        let name = topic.name.clone();
        let created = match create_one(context, topic, request.validate_only).await {
            Err(refusal) if !request.validate_only => {
                Err(topics.note_refusal(context.access, &name, refusal).await)
            }
            other => other,
        };
        let (error_code, error_message) = AdminError::code_and_message(created);
        response.topics.push(CreatedTopic {
            name,
            error_code,
            error_message,
        });
    }
    response
}

async fn create_one(
    context: RequestContext<'_>,
    topic: NewTopic,
    validate_only: bool,
) -> Result<(), AdminError> {
    if !context.access.may_manage() {
        return Err(KafkaError::TopicForbidden.into());
    }
    let partitions = match topic.assignments.len() {
        0 => Some(topic.num_partitions).filter(|count| *count != -1),
        count => Some(i32::try_from(count).unwrap_or(i32::MAX)),
    };
    let mut settings = TopicSettings::new();
    for ConfigValue { name, value } in topic.configs {
        let value = value.ok_or_else(|| refuse(&name, "must have a value"))?;
        settings.insert(name, value);
    }
    let topics = &context.services.topics;
    if validate_only {
        topics
            .validate_creation(&topic.name, partitions, settings)
            .await
    } else {
        topics.create(&topic.name, partitions, settings).await
    }
}

pub(super) async fn delete(
    context: RequestContext<'_>,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let mut response = DeleteTopicsResponse::default();
    for name in request.topic_names {
        let deleted = context
            .services
            .topics
            .delete(context.access, name.clone())
            .await;
        response.topics.push(DeletedTopic {
            name,
            error_code: KafkaError::code_of(&deleted),
        });
    }
    response
}

pub(super) async fn create_partitions(
    context: RequestContext<'_>,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let mut response = CreatePartitionsResponse::default();
    for NewPartitions { name, count, .. } in request.topics {
        let grown = context
            .services
            .topics
            .grow(context.access, name.clone(), count, request.validate_only)
            .await;
        let (error_code, error_message) = AdminError::code_and_message(grown);
        response.topics.push(CreatedPartitions {
            name,
            error_code,
            error_message,
        });
    }
    response
}
