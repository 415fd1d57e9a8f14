//! Finds the topics of reads and writes, which name them by name or by id.
//!
//! - KAFKA-32 A request that names a topic by its id never reaches a later topic of the same name.

use std::sync::Arc;

use milonga_store::topics::catalog::Catalog;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::{ByTopic, TopicKey, TopicPartitions};
use milonga_store::topics::partitions::partition_handle::PartitionHandle;
use milonga_wire::Position;

use crate::protocol::topic_id::KeyedPartitions;
use crate::service::access::{Access, Permission};
use crate::service::guard::AccessGuard;
use crate::service::requests::by_topic::entries_in;
use crate::service::requests::context::RequestContext;
use crate::service::services::Services;

/// The topic that a request means, among all that ever have its name.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TopicTarget {
    Current,
    CreatedAt(Position),
    /// The id was not found, so there is no name either; or the client may not use the topic.
    Missing(KafkaError),
}

impl TopicTarget {
    /// Fails if the topic has no name, or is forbidden.
    pub(super) fn check(self) -> Result<(), KafkaError> {
        match self {
            Self::Current | Self::CreatedAt(_) => Ok(()),
            Self::Missing(error) => Err(error),
        }
    }

    /// Opens a partition of this topic (KAFKA-32).
    pub(crate) async fn open(
        self,
        services: &Services,
        topic: &str,
        number: i32,
    ) -> Result<Arc<PartitionHandle>, KafkaError> {
        self.check()?;
        let partition = services.partitions.open(topic, number).await?;
        if matches!(self, Self::CreatedAt(created) if created != partition.created) {
            return Err(KafkaError::UnknownTopicId);
        }
        Ok(partition)
    }
}

/// Puts names in the place of keys. Returns the keys, too, for [`with_keys`].
pub(super) async fn with_names<P, const IDS_SINCE: i16>(
    services: &Services,
    topics: Vec<KeyedPartitions<P, IDS_SINCE>>,
) -> (Vec<TopicKey>, ByTopic<(TopicTarget, P)>) {
    let namespace = &services.namespace;
    let is_unknown = |key: &TopicKey| {
        matches!(key, TopicKey::Id(_)) && namespace.read_stale(|it| it.find_topic(key).is_err())
    };
    let mut missing = KafkaError::UnknownTopicId;
    // Another front end may have just created it.
    if topics.iter().any(|it| is_unknown(&it.topic))
        && (services.membership.is_offline() || Box::pin(namespace.read(|_| ())).await.is_err())
    {
        missing = KafkaError::NotReadable;
    }

    let find = |catalog: &Catalog, key: &TopicKey| match catalog.find_topic(key) {
        Ok((name, topic)) => (name.to_owned(), TopicTarget::CreatedAt(topic.created)),
        Err(_) => (String::new(), TopicTarget::Missing(missing)),
    };
    let name_topic = |KeyedPartitions { topic, partitions }| {
        let (name, target) = match &topic {
            TopicKey::Name(name) => (name.clone(), TopicTarget::Current),
            TopicKey::Id(_) => namespace.read_stale(|catalog| find(catalog, &topic)),
        };
        let partitions = std::iter::repeat(target).zip(partitions).collect();
        (topic, TopicPartitions { name, partitions })
    };
    topics.into_iter().map(name_topic).unzip()
}

/// Marks the topics that fail a check. Returns the permissions that have decided.
pub(super) async fn mark_forbidden<P>(
    context: RequestContext<'_>,
    topics: &mut ByTopic<(TopicTarget, P)>,
    check: impl Fn(&AccessGuard<'_>, &TopicPartitions<(TopicTarget, P)>) -> Permission,
) -> Access {
    if context.access.rights().is_none() {
        return Access::Unrestricted;
    }
    let check_all =
        |guard: &AccessGuard<'_>| topics.iter().map(|it| check(guard, it)).collect::<Vec<_>>();
    let (permissions, access) = context.decide(check_all).await;

    for (topic, permission) in topics.iter_mut().zip(permissions) {
        for (target, _) in &mut topic.partitions {
            // Only the refusal of a transaction outweighs an unknown id.
            let outcome = match permission {
                Err(KafkaError::TransactionForbidden) => permission,
                Ok(()) | Err(_) => target.check().and(permission),
            };
            if let Err(error) = outcome {
                *target = TopicTarget::Missing(error);
            }
        }
    }
    access
}

/// The entries whose topics have a name, each with it.
pub(super) fn named_entries<P>(
    topics: &[TopicPartitions<(TopicTarget, P)>],
) -> impl Iterator<Item = (&str, &P)> {
    entries_in(topics)
        .filter(|(_, (target, _))| target.check().is_ok())
        .map(|(topic, (_, entry))| (topic, entry))
}

/// Names the topics of a response as its request did.
pub(super) fn with_keys<A, const IDS_SINCE: i16>(
    keys: Vec<TopicKey>,
    answers: ByTopic<A>,
) -> Vec<KeyedPartitions<A, IDS_SINCE>> {
    let partitions = answers.into_iter().map(|it| it.partitions);
    keys.into_iter()
        .zip(partitions)
        .map(|(topic, partitions)| KeyedPartitions { topic, partitions })
        .collect()
}
