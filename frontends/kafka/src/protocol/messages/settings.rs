//! Messages that show and change settings. Pure.

use crate::protocol::schema::{Implied, messages};

/// Types of resources.
pub(crate) const RESOURCE_TOPIC: i8 = 2;
pub(crate) const RESOURCE_BROKER: i8 = 4;
pub(crate) const RESOURCE_BROKER_LOGGER: i8 = 8;
pub(crate) const RESOURCE_CLIENT_METRICS: i8 = 16;
pub(crate) const RESOURCE_GROUP: i8 = 32;
/// Operations of a [`ConfigChange`].
pub(crate) const OPERATION_SET: i8 = 0;
pub(crate) const OPERATION_DELETE: i8 = 1;
pub(crate) const OPERATION_APPEND: i8 = 2;
pub(crate) const OPERATION_SUBTRACT: i8 = 3;

messages! {
    struct DescribeConfigsRequest {
        resources: Vec<DescribeConfigsResource>,
        #[versions(1..)]
        include_synonyms: bool,
        #[versions(3..)]
        include_documentation: bool,
    }

    struct DescribeConfigsResource {
        resource_type: i8,
        resource_name: String,
        /// Null or an empty list asks for all settings.
        configuration_keys: Option<Vec<String>>,
    }

    struct DescribeConfigsResponse {
        throttle_time_ms: i32,
        results: Vec<DescribedResource>,
    }

    struct DescribedResource {
        error_code: i16,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        configs: Vec<DescribedConfig>,
    }

    struct DescribedConfig {
        name: String,
        value: Option<String>,
        read_only: bool,
        #[versions(0)]
        is_default: bool,
        #[versions(1..)]
        config_source: i8 = -1,
        is_sensitive: bool,
        #[versions(1..)]
        synonyms: Vec<ConfigSynonym>,
        #[versions(3..)]
        config_type: i8,
        #[versions(3..)]
        documentation: Option<String>,
    }

    struct ConfigSynonym {
        name: String,
        value: Option<String>,
        source: i8,
    }

    struct ListConfigResourcesRequest {
        #[versions(0)]
        lists_client_metrics: Implied,
        /// An empty list asks for all types.
        #[versions(1..)]
        resource_types: Vec<i8>,
    }

    struct ListConfigResourcesResponse {
        throttle_time_ms: i32,
        error_code: i16,
        resources: Vec<ListedResource>,
    }

    struct ListedResource {
        resource_name: String,
        #[versions(1..)]
        resource_type: i8,
    }

    struct AlterConfigsRequest {
        resources: Vec<AlterConfigsResource>,
        validate_only: bool,
    }

    struct AlterConfigsResource {
        resource_type: i8,
        resource_name: String,
        configs: Vec<ConfigValue>,
    }

    struct ConfigValue {
        name: String,
        value: Option<String>,
    }

    struct IncrementalAlterConfigsRequest {
        resources: Vec<IncrementalAlterConfigsResource>,
        validate_only: bool,
    }

    struct IncrementalAlterConfigsResource {
        resource_type: i8,
        resource_name: String,
        configs: Vec<ConfigChange>,
    }

    struct ConfigChange {
        name: String,
        operation: i8,
        value: Option<String>,
    }

    struct AlterConfigsResponse {
        throttle_time_ms: i32,
        results: Vec<AlteredResource>,
    }

    struct AlteredResource {
        error_code: i16,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
    }
}
