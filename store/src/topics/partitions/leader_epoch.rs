//! Leader epochs, with which Kafka's clients detect stale leaders and truncated logs. Pure.
//!
//! - KAFKA-31 Every partition has the leader epoch 0, whichever front end leads it. Any front end
//!   may serve it, and no offset is given out twice, so there is nothing to fence or to truncate.
//!
//! Clients ignore only metadata with a lower epoch than they know, so they follow a new leader.
//! Most would ignore the hints of KIP-951 without a higher one, so only librdkafka gets any.
//!
//! Source: KIP-320.

use std::cmp::Ordering;

use crate::topics::error::KafkaError;

/// The epoch of all partitions and batches (KAFKA-31).
pub const LEADER_EPOCH: i32 = 0;
/// Kafka's value for an epoch that is not known.
pub const NO_LEADER_EPOCH: i32 = -1;

/// Checks the epoch that a client takes for the current one.
///
/// # Errors
/// [`KafkaError::UnknownLeaderEpoch`] or [`KafkaError::FencedLeaderEpoch`].
pub fn check_leader_epoch(current: i32) -> Result<(), KafkaError> {
    match current.cmp(&LEADER_EPOCH) {
        Ordering::Greater => Err(KafkaError::UnknownLeaderEpoch),
        Ordering::Less if current != NO_LEADER_EPOCH => Err(KafkaError::FencedLeaderEpoch),
        Ordering::Less | Ordering::Equal => Ok(()),
    }
}

/// The epoch that consumers are told with a committed offset. A higher one is of another cluster,
/// and Java's consumer would ignore all metadata until the partition has reached it.
pub fn usable_leader_epoch(committed: i32) -> i32 {
    check_leader_epoch(committed).map_or(NO_LEADER_EPOCH, |()| committed)
}
