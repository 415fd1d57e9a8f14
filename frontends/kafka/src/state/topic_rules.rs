//! Checks of the requests that name or create topics. Pure.
//!
//! - KAFKA-46 No topic is created under the name of one of Kafka's internal topics. Tools would
//!   take its records for offsets or transactions.

use crate::protocol::error::{AdminError, KafkaError};
use crate::state::catalog::{TOPIC_BYTES_MAX, check_topic_name};

const RESERVED_NAMES: [&str; 4] = [
    "__cluster_metadata",
    "__consumer_offsets",
    "__share_group_state",
    "__transaction_state",
];

/// The error for a name that no topic has.
pub(crate) fn missing_topic(name: &str) -> KafkaError {
    let invalid = check_topic_name(name).err();
    invalid.unwrap_or(KafkaError::UnknownTopic)
}

/// Checks the name of a new topic (KAFKA-46).
pub(crate) fn check_new_name(name: &str) -> Result<(), AdminError> {
    check_topic_name(name).map_err(|error| {
        error.because(format!(
            "the name of a topic has 1 to {TOPIC_BYTES_MAX} ASCII letters, digits, `.`, `_` and \
             `-`, and is neither `.` nor `..`"
        ))
    })?;
    if RESERVED_NAMES.contains(&name) {
        let why = format!("`{name}` is reserved: it is the name of an internal topic of Kafka");
        return Err(KafkaError::InvalidTopic.because(why));
    }
    Ok(())
}
