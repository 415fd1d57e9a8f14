//! The names that a new topic may have. Pure.
//!
//! - KAFKA-46 No topic is created under the name of one of Kafka's internal topics. Tools would
//!   take its records for offsets or transactions.

use crate::topics::catalog::{Catalog, TOPIC_BYTES_MAX, check_topic_name};
use crate::topics::error::{AdminError, KafkaError};

const RESERVED_NAMES: [&str; 4] = [
    "__cluster_metadata",
    "__consumer_offsets",
    "__share_group_state",
    "__transaction_state",
];

/// Checks the name of a new topic (KAFKA-46).
///
/// # Errors
/// [`KafkaError::InvalidTopic`], with the reason.
pub fn check_new_name(name: &str) -> Result<(), AdminError> {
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

/// Checks that no other topic differs from `name` only in `.` and `_`. Kafka refuses such a pair,
/// so it could not be mirrored there.
pub(crate) fn check_collision(catalog: &Catalog, name: &str) -> Result<(), AdminError> {
    let unify = |byte| if byte == b'.' { b'_' } else { byte };
    let collides = |other: &&String| {
        other.len() == name.len()
            && *other != name
            && other.bytes().map(unify).eq(name.bytes().map(unify))
    };
    match catalog.topics.keys().find(collides) {
        Some(other) => Err(KafkaError::InvalidTopic.because(format!(
            "`{name}` collides with the topic `{other}`: they differ only in `.` and `_`"
        ))),
        None => Ok(()),
    }
}
