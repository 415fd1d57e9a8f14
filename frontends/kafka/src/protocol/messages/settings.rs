//! Messages that show and change settings. Pure.

use crate::protocol::schema::messages;

/// The resource type of topics.
pub(crate) const RESOURCE_TOPIC: i8 = 2;
/// Sources of a setting's value.
pub(crate) const SOURCE_TOPIC: i8 = 1;
pub(crate) const SOURCE_DEFAULT: i8 = 5;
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
    }

    struct DescribeConfigsResource {
        resource_type: i8,
        resource_name: String,
        /// Null asks for all settings.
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
    }

    struct ConfigSynonym {
        name: String,
        value: Option<String>,
        source: i8,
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
