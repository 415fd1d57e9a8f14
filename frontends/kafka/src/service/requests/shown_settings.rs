//! Requests that show settings, and list the resources that have some.

use std::collections::BTreeSet;

use milonga_store::topics::catalog::Catalog;
use milonga_store::topics::config::setting_codes::SOURCE_DEFAULT;
use milonga_store::topics::config::shown_settings::{ShownSetting, show_group, show_topic};
use milonga_store::topics::error::{AdminError, KafkaError};

use crate::protocol::messages::settings::{
    ConfigSynonym, DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResponse,
    DescribedConfig, DescribedResource, ListConfigResourcesRequest, ListConfigResourcesResponse,
    ListedResource, RESOURCE_BROKER, RESOURCE_BROKER_LOGGER, RESOURCE_CLIENT_METRICS,
    RESOURCE_GROUP, RESOURCE_TOPIC,
};
use crate::service::broker_settings;
use crate::service::requests::context::RequestContext;
use crate::service::requests::settings::check_group_name;
use crate::service::services::Services;
use crate::state::topic_rules::{count_each, missing_topic};

const RESOURCE_TYPES: [i8; 5] = [
    RESOURCE_TOPIC,
    RESOURCE_BROKER,
    RESOURCE_BROKER_LOGGER,
    RESOURCE_CLIENT_METRICS,
    RESOURCE_GROUP,
];

pub(super) async fn describe(
    context: RequestContext<'_>,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    let services = context.services;
    let synced = services.namespace.read(|_| ()).await;
    let describe = |setting| {
        let mut described = describe_setting(setting);
        if !request.include_synonyms {
            described.synonyms = vec![];
        }
        if !request.include_documentation {
            described.documentation = None;
        }
        described
    };

    let mut response = DescribeConfigsResponse::default();
    let key_of = |it: &DescribeConfigsResource| (it.resource_type, it.resource_name.clone());
    // Each once, or a small request could have an answer of gigabytes.
    for (resource, _) in count_each(request.resources, key_of) {
        let found = match synced {
            Ok(()) => settings_of(services, resource.resource_type, &resource.resource_name).await,
            Err(error) => Err(error.into()),
        };

        let wanted = BTreeSet::from_iter(resource.configuration_keys.unwrap_or_default());
        let mut configs = vec![];
        let (error_code, error_message) = AdminError::code_and_message(found.map(|mut all| {
            all.retain(|it| wanted.is_empty() || wanted.contains(it.name));
            configs.extend(all.into_iter().map(describe));
        }));
        response.results.push(DescribedResource {
            error_code,
            error_message,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name,
            configs,
        });
    }
    response
}

async fn settings_of(
    services: &Services,
    resource_type: i8,
    name: &str,
) -> Result<Vec<ShownSetting>, AdminError> {
    let own_id = services.membership.broker_id();
    match resource_type {
        RESOURCE_TOPIC => {
            let shown = services
                .namespace
                .topic(name, |it| show_topic(&it.settings));
            shown.ok_or_else(|| missing_topic(name).into())
        }
        // The empty name stands for the values that were set for all brokers while they ran.
        RESOURCE_BROKER if name.is_empty() => Ok(vec![]),
        RESOURCE_BROKER if name.parse() == Ok(own_id) => Ok(broker_settings::show(services).await),
        RESOURCE_BROKER => {
            let why = format!("this front end has the id {own_id}; each shows its own settings");
            Err(KafkaError::InvalidRequest.because(why))
        }
        RESOURCE_GROUP => {
            check_group_name(name)?;
            Ok(show_group(
                &services.namespace.read_stale(|it| it.given_settings(name)),
            ))
        }
        RESOURCE_BROKER_LOGGER | RESOURCE_CLIENT_METRICS => Ok(vec![]),
        _ => Err(KafkaError::InvalidRequest.because("the type is unknown".to_owned())),
    }
}

fn describe_setting(setting: ShownSetting) -> DescribedConfig {
    let synonym = |(name, value, source): (&str, String, i8)| ConfigSynonym {
        name: name.to_owned(),
        value: Some(value),
        source,
    };
    DescribedConfig {
        name: setting.name.to_owned(),
        value: Some(setting.value),
        read_only: setting.is_read_only,
        is_default: setting.source == SOURCE_DEFAULT,
        config_source: setting.source,
        is_sensitive: false,
        synonyms: setting.synonyms.into_iter().map(synonym).collect(),
        config_type: setting.value_type,
        documentation: Some(setting.documentation),
    }
}

/// Lists topics, front ends, and the groups that were given a setting.
pub(super) async fn list_resources(
    context: RequestContext<'_>,
    request: ListConfigResourcesRequest,
) -> ListConfigResourcesResponse {
    let mut response = ListConfigResourcesResponse::default();
    let types = request.resource_types;
    if request.lists_client_metrics.holds() {
        return response;
    }
    if !types.iter().all(|it| RESOURCE_TYPES.contains(it)) {
        response.error_code = KafkaError::UnsupportedVersion.code();
        return response;
    }

    let membership = &context.services.membership;
    let names = |it: &Catalog| -> [Vec<String>; 2] {
        [
            it.topics.keys().cloned().collect(),
            it.configured_groups.keys().cloned().collect(),
        ]
    };
    let (brokers, [topics, groups]) = membership.list_brokers(context.listener, names).await;
    let brokers = brokers.keys().map(i32::to_string).collect();

    for (resource_type, names) in [
        (RESOURCE_GROUP, groups),
        (RESOURCE_BROKER, brokers),
        (RESOURCE_TOPIC, topics),
    ] {
        if types.is_empty() || types.contains(&resource_type) {
            let list = |resource_name| ListedResource {
                resource_name,
                resource_type,
            };
            response.resources.extend(names.into_iter().map(list));
        }
    }
    response
}
