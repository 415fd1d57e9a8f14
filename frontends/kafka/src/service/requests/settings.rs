//! Requests that change settings. Only those of topics and groups can be changed.

use std::collections::BTreeMap;

use milonga_store::namespace::OtherSettings;
use milonga_store::topics::catalog::CatalogUpdate;
use milonga_store::topics::config::settings::SettingChange;
use milonga_store::topics::error::{AdminError, KafkaError};

use crate::protocol::messages::settings::{
    AlterConfigsRequest, AlterConfigsResource, AlterConfigsResponse, AlteredResource, ConfigChange,
    ConfigValue, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource, OPERATION_APPEND,
    OPERATION_DELETE, OPERATION_SET, OPERATION_SUBTRACT, RESOURCE_BROKER, RESOURCE_BROKER_LOGGER,
    RESOURCE_GROUP, RESOURCE_TOPIC,
};
use crate::service::requests::consumer_groups::is_valid_id;
use crate::service::requests::context::RequestContext;
use crate::state::copied_records::check_changes_by;
use crate::state::topic_rules::count_each;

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
    let namespace = &context.services.namespace;
    let mut response = AlterConfigsResponse::default();
    let key_of =
        |it: &IncrementalAlterConfigsResource| (it.resource_type, it.resource_name.clone());
    for (resource, count) in count_each(request.resources, key_of) {
        let name = resource.resource_name;
        let altered = async {
            if !matches!(resource.resource_type, RESOURCE_TOPIC | RESOURCE_GROUP) {
                return Err(refuse_resource(resource.resource_type));
            }
            if count > 1 {
                let why = "the request names this resource twice".to_owned();
                return Err(KafkaError::InvalidRequest.because(why));
            }

            let changes = parse_changes(resource.configs)?;
            if resource.resource_type == RESOURCE_GROUP {
                return configure_group(context, &name, changes, others, request.validate_only)
                    .await;
            }
            namespace
                .configure_topic(&name, changes, others, request.validate_only)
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

async fn configure_group(
    context: RequestContext<'_>,
    group: &str,
    mut changes: BTreeMap<String, SettingChange>,
    others: OtherSettings,
    validate_only: bool,
) -> Result<(), AdminError> {
    check_group_name(group)?;
    let namespace = &context.services.namespace;
    let given = namespace.read(|it| it.given_settings(group)).await?;
    if others == OtherSettings::Reset {
        for name in given.keys() {
            changes.entry(name.clone()).or_insert(SettingChange::Reset);
        }
    }

    let access = context.latest_access();
    let user = access.user().map(|(name, rights)| (name, rights.traced()));
    let author = user.as_ref().map(|(name, rights)| (*name, rights));
    let settings = check_changes_by(author, given, changes).inspect_err(|refusal| {
        if let Some((_, rights)) = author.filter(|_| refusal.error == KafkaError::TopicForbidden) {
            rights.deny_traced();
        }
    })?;

    let why = "the settings of all groups are too large together; delete those of unused groups";
    namespace
        .read_stale(|it| it.changed_settings(group, settings.clone()))
        .map_err(|error| error.because(why.to_owned()))?;

    if !validate_only && !settings.is_empty() {
        let group = group.to_owned();
        namespace
            .change(&CatalogUpdate::ConfigureGroup { group, settings })
            .await?;
    }
    Ok(())
}

/// Checks that a name is not empty, and fits into a string of any response.
pub(super) fn check_group_name(name: &str) -> Result<(), AdminError> {
    if !is_valid_id(name) {
        let why = "the name of the group is empty or too long";
        return Err(KafkaError::InvalidRequest.because(why.to_owned()));
    }
    Ok(())
}

fn refuse_resource(resource_type: i8) -> AdminError {
    let why = match resource_type {
        RESOURCE_BROKER => {
            "the settings of a front end are read-only; change those of a topic, or see \
             `milonga cluster settings`"
        }
        RESOURCE_BROKER_LOGGER => "the log level of a front end is set when it starts",
        _ => "only the settings of topics and groups can be changed",
    };
    KafkaError::InvalidRequest.because(why.to_owned())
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
