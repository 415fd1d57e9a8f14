//! Requests that show and change settings. Only topics have any.

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::error::{AdminError, KafkaError};
use crate::protocol::messages::settings::{
    AlterConfigsRequest, AlterConfigsResource, AlterConfigsResponse, AlteredResource, ConfigChange,
    ConfigValue, DescribeConfigsRequest, DescribeConfigsResponse, DescribedConfig,
    DescribedResource, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource,
    OPERATION_APPEND, OPERATION_DELETE, OPERATION_SET, OPERATION_SUBTRACT, RESOURCE_TOPIC,
    SOURCE_DEFAULT, SOURCE_TOPIC,
};
use crate::service::requests::context::RequestContext;
use crate::service::topics::OtherSettings;
use crate::state::catalog::TopicEntry;
use crate::state::settings::{SettingChange, defaults};

pub(super) async fn describe(
    context: RequestContext<'_>,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let topics = context
        .services
        .namespace
        .read(|catalog| catalog.topics.clone())
        .await;
    let mut response = DescribeConfigsResponse::default();
    let mut described = BTreeSet::new();
    for resource in request.resources {
        // Each once, or a small request could have an answer of gigabytes.
        if !described.insert((resource.resource_type, resource.resource_name.clone())) {
            continue;
        }
        let found = match &topics {
            Ok(_) if resource.resource_type != RESOURCE_TOPIC => Ok(vec![]),
            Ok(topics) => topics
                .get(&resource.resource_name)
                .map(|topic| settings_of(topic, resource.configuration_keys.as_deref()))
                .ok_or(KafkaError::UnknownTopic),
            Err(error) => Err(*error),
        };
        response.results.push(DescribedResource {
            error_code: KafkaError::code_of(&found),
            error_message: None,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            configs: found.unwrap_or_default(),
        });
    }
    response
}

/// The `wanted` settings of a topic, or all of them, in the order of their names.
fn settings_of(topic: &TopicEntry, wanted: Option<&[String]>) -> Vec<DescribedConfig> {
    let mut all: BTreeMap<&str, _> = defaults()
        .map(|(name, value)| (name, (value, SOURCE_DEFAULT)))
        .collect();
    for (name, value) in &topic.settings {
        all.insert(name, (value, SOURCE_TOPIC));
    }
    all.into_iter()
        .filter(|(name, _)| wanted.is_none_or(|wanted| wanted.iter().any(|it| it == name)))
        .map(|(name, (value, config_source))| DescribedConfig {
            name: name.to_owned(),
            value: Some(value.to_owned()),
            is_default: config_source == SOURCE_DEFAULT,
            config_source,
            ..Default::default()
        })
        .collect()
}

/// Sets some settings, and resets all others.
pub(super) async fn replace(
    context: RequestContext<'_>,
    request: AlterConfigsRequest,
) -> AlterConfigsResponse {
    let set = |ConfigValue { name, value }| ConfigChange {
        name,
        operation: OPERATION_SET,
        value,
    };
    let convert = |resource: AlterConfigsResource| IncrementalAlterConfigsResource {
        resource_type: resource.resource_type,
        resource_name: resource.resource_name,
        configs: resource.configs.into_iter().map(set).collect(),
    };
    let changes = IncrementalAlterConfigsRequest {
        resources: request.resources.into_iter().map(convert).collect(),
        validate_only: request.validate_only,
    };
    alter(context, changes, OtherSettings::Reset).await
}

/// Changes some settings, and keeps all others.
pub(super) async fn change(
    context: RequestContext<'_>,
    request: IncrementalAlterConfigsRequest,
) -> AlterConfigsResponse {
    alter(context, request, OtherSettings::Keep).await
}

async fn alter(
    context: RequestContext<'_>,
    request: IncrementalAlterConfigsRequest,
    others: OtherSettings,
) -> AlterConfigsResponse {
    let topics = &context.services.topics;
    let mut response = AlterConfigsResponse::default();
    for resource in request.resources {
        let name = resource.resource_name;
        let altered = async {
            if resource.resource_type != RESOURCE_TOPIC {
                return Err(KafkaError::InvalidRequest.into());
            }
            if !context.access.may_manage() {
                return Err(KafkaError::TopicForbidden.into());
            }
            let changes = parse_changes(resource.configs)?;
            topics
                .configure(&name, changes, others, request.validate_only)
                .await
        };
        let (error_code, error_message) = AdminError::code_and_message(altered.await);
        response.results.push(AlteredResource {
            error_code,
            error_message,
            resource_type: resource.resource_type,
            resource_name: name,
        });
    }
    response
}

fn parse_changes(asked: Vec<ConfigChange>) -> Result<BTreeMap<String, SettingChange>, AdminError> {
    let mut changes = BTreeMap::new();
    for ConfigChange {
        name,
        operation,
        value,
    } in asked
    {
        let invalid = |why| KafkaError::InvalidRequest.because(format!("`{name:.100}` {why}"));
        let change = match (operation, value) {
            (OPERATION_SET, Some(value)) => SettingChange::Set(value),
            (OPERATION_DELETE, _) => SettingChange::Reset,
            (OPERATION_APPEND, Some(items)) => SettingChange::Append(items),
            (OPERATION_SUBTRACT, Some(items)) => SettingChange::Subtract(items),
            _ => return Err(invalid("needs a value and a known operation")),
        };
        if changes.insert(name.clone(), change).is_some() {
            return Err(invalid("is changed twice"));
        }
    }
    Ok(changes)
}
