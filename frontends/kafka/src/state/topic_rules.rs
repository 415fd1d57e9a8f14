//! Checks of the requests that name or create topics. Pure.
//!
//! - KAFKA-48 No topic is created with fewer copies than its request asks for.

use std::collections::BTreeMap;

use milonga_store::topics::catalog::check_topic_name;
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::replicas::ReplicaCounts;

use crate::protocol::messages::topics::NewTopic;

/// The error for a name that no topic has.
pub(crate) fn missing_topic(name: &str) -> KafkaError {
    let invalid = check_topic_name(name).err();
    invalid.unwrap_or(KafkaError::UnknownTopic)
}

/// Checks the replicas that a new topic asks for (KAFKA-48). Returns its number of partitions, or
/// `None` for the default.
pub(crate) fn check_replicas(
    topic: &NewTopic,
    brokers: &[i32],
    counts: ReplicaCounts,
) -> Result<Option<i32>, AdminError> {
    if topic.assignments.is_empty() {
        let copies = counts.factor();
        if topic.replication_factor != -1 && !(1..=copies).contains(&topic.replication_factor) {
            return Err(KafkaError::InvalidReplicationFactor.because(format!(
                "the replication factor must be -1, or from 1 to {copies}, the copies that the \
                 log makes; raise those with `milonga cluster set replicas=N`"
            )));
        }
        return Ok(Some(topic.num_partitions).filter(|count| *count != -1));
    }

    if topic.num_partitions != -1 || topic.replication_factor != -1 {
        let why =
            "with assignments, the number of partitions and the replication factor must be -1";
        return Err(KafkaError::InvalidRequest.because(why.to_owned()));
    }
    let mut numbers: Vec<_> = topic.assignments.iter().map(|it| it.partition).collect();
    numbers.sort_unstable();
    if !(0..).zip(&numbers).all(|(next, number)| next == *number) {
        let why = "the assigned partitions must be numbered from 0, without gaps or repetitions";
        return Err(KafkaError::InvalidReplicaAssignment.because(why.to_owned()));
    }

    for assignment in &topic.assignments {
        check_assignment(&assignment.broker_ids, brokers, counts)?;
    }
    Ok(Some(numbers.len().try_into().unwrap_or(i32::MAX)))
}

/// Checks the replicas that are assigned to one partition. An id may repeat, as it does in the
/// descriptions that tools copy.
pub(crate) fn check_assignment(
    assigned: &[i32],
    brokers: &[i32],
    counts: ReplicaCounts,
) -> Result<(), AdminError> {
    let copies = counts.wanted;
    let why = if !(1..=copies).contains(&assigned.len()) {
        format!("a partition must have 1 to {copies} replicas, the copies that the log makes")
    } else if let Some(unknown) = assigned.iter().find(|id| !brokers.contains(id)) {
        format!("no running front end has the id {unknown}")
    } else {
        return Ok(());
    };
    Err(KafkaError::InvalidReplicaAssignment.because(why))
}

/// The first entry with each key, in their order, and the number of entries with that key.
pub(crate) fn count_each<T, K: Ord>(entries: Vec<T>, key_of: impl Fn(&T) -> K) -> Vec<(T, usize)> {
    let mut counts = BTreeMap::new();
    for entry in &entries {
        *counts.entry(key_of(entry)).or_insert(0) += 1;
    }
    let with_count = |entry| counts.remove(&key_of(&entry)).map(|count| (entry, count));
    entries.into_iter().filter_map(with_count).collect()
}
