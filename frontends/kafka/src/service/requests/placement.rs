//! Requests about the disks, leaders and replicas of partitions.
//!
//! They change nothing: the log places the copies, and the live front ends determine the leaders.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use milonga_store::topics::catalog::{Catalog, PartitionName};
use milonga_store::topics::config::settings::is_tiered;
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::names::{ByTopic, TopicPartitions};
use milonga_store::topics::open::CONCURRENT_PARTITIONS_MAX;

use crate::protocol::messages::placement::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse,
    DescribeLogDirsRequest, DescribeLogDirsResponse, DescribedLogDir, ElectLeadersRequest,
    ElectLeadersResponse, ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    PartitionSize, PlacementOutcome, Reassignment,
};
use crate::service::requests::context::RequestContext;
use crate::service::services::Services;

/// Lists the partitions that this front end leads, as one directory. So the answers of all front
/// ends together count each partition once.
pub(super) async fn describe_sizes(
    context: RequestContext<'_>,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let sizes = measure_led(context.services, request.topics).await;
    let directory = DescribedLogDir {
        error_code: KafkaError::code_of(&sizes),
        log_dir: format!("/{}", context.services.namespace.name),
        topics: sizes.unwrap_or_default(),
        ..Default::default()
    };
    DescribeLogDirsResponse {
        results: vec![directory],
        ..Default::default()
    }
}

async fn measure_led(
    services: &Services,
    asked: Option<ByTopic<i32>>,
) -> Result<ByTopic<PartitionSize>, KafkaError> {
    let select = |catalog: &Catalog| select_partitions(catalog, asked.as_ref());
    let selected = services.namespace.read(select).await?.into_iter();
    let led: Vec<_> = selected
        .filter(|(topic, number)| services.membership.leads(topic, *number))
        .collect();

    let mut topics: BTreeMap<&String, Vec<_>> = BTreeMap::new();
    for some in led.chunks(CONCURRENT_PARTITIONS_MAX) {
        let sizes = join_all(some.iter().map(|name| measure(services, name))).await;
        for ((topic, _), size) in some.iter().zip(sizes) {
            match size {
                Ok(size) => topics.entry(topic).or_default().push(size),
                Err(KafkaError::UnknownTopic) => {} // Deleted meanwhile.
                Err(error) => return Err(error),
            }
        }
    }

    let topics = topics.into_iter().map(|(name, partitions)| {
        let name = name.clone();
        TopicPartitions { name, partitions }
    });
    Ok(topics.collect())
}

/// The partitions that exist among those that were asked for, or else all.
fn select_partitions(catalog: &Catalog, asked: Option<&ByTopic<i32>>) -> BTreeSet<PartitionName> {
    let mut selected = BTreeSet::new();
    if let Some(asked) = asked {
        for TopicPartitions { name, partitions } in asked {
            let known = partitions.iter().filter(|it| exists(catalog, name, **it));
            selected.extend(known.map(|number| (name.clone(), *number)));
        }
    } else {
        for (name, topic) in &catalog.topics {
            selected.extend((0..topic.partitions).map(|number| (name.clone(), number)));
        }
    }
    selected
}

/// The bytes of a partition's batches, as `retention.bytes` counts them, without offloaded ones.
async fn measure(
    services: &Services,
    (topic, number): &PartitionName,
) -> Result<PartitionSize, KafkaError> {
    let partition = services.partitions.open(topic, *number).await?;
    let mut bytes = partition.view.read(|it| it.index().bytes()).await?;
    if (services.namespace).topic(topic, |it| is_tiered(&it.settings)) == Some(true) {
        bytes = Box::pin(partition.local_bytes()).await?;
    }
    Ok(PartitionSize {
        partition: *number,
        size_bytes: bytes.try_into().unwrap_or(i64::MAX),
        ..Default::default()
    })
}

/// Holds no election: the leader of each partition is always its first replica.
pub(super) async fn elect_leaders(
    context: RequestContext<'_>,
    request: ElectLeadersRequest,
) -> ElectLeadersResponse {
    let asked = request.topics.unwrap_or_default();
    let refuse = |number: &i32| (*number, KafkaError::ElectionNotNeeded.into());
    ElectLeadersResponse {
        topics: refuse_each(context.services, &asked, refuse).await,
        ..Default::default()
    }
}

pub(super) async fn reassign(
    context: RequestContext<'_>,
    request: AlterPartitionReassignmentsRequest,
) -> AlterPartitionReassignmentsResponse {
    let refuse = |asked: &Reassignment| {
        let refusal = if asked.replicas.is_some() {
            let why = "the log places all copies itself; see `milonga cluster status`";
            KafkaError::InvalidReplicaAssignment.because(why.to_owned())
        } else {
            KafkaError::NoReassignmentInProgress.into()
        };
        (asked.partition, refusal)
    };
    AlterPartitionReassignmentsResponse {
        allow_replication_factor_change: request.allow_replication_factor_change,
        topics: refuse_each(context.services, &request.topics, refuse).await,
        ..Default::default()
    }
}

pub(super) fn list_reassignments(
    _: RequestContext<'_>,
    _: ListPartitionReassignmentsRequest,
) -> impl Future<Output = ListPartitionReassignmentsResponse> {
    std::future::ready(ListPartitionReassignmentsResponse::default())
}

/// Answers each entry with the partition and the refusal that `refuse` returns, unless there is no
/// such partition.
async fn refuse_each<P>(
    services: &Services,
    asked: &ByTopic<P>,
    refuse: impl Fn(&P) -> (i32, AdminError),
) -> ByTopic<PlacementOutcome> {
    let answer = |catalog: &Catalog| {
        let answer_topic = |TopicPartitions { name, partitions }: &TopicPartitions<P>| {
            let outcomes = partitions.iter().map(|entry| {
                let (partition, mut refusal) = refuse(entry);
                if !exists(catalog, name, partition) {
                    refusal = KafkaError::UnknownTopic.into();
                }
                PlacementOutcome {
                    partition,
                    error_code: refusal.error.code(),
                    error_message: refusal.message,
                }
            });
            TopicPartitions {
                name: name.clone(),
                partitions: outcomes.collect(),
            }
        };
        asked.iter().map(answer_topic).collect()
    };

    let current = services.namespace.read(&answer).await;
    current.unwrap_or_else(|_| services.namespace.read_stale(answer))
}

fn exists(catalog: &Catalog, topic: &str, number: i32) -> bool {
    let topic = catalog.topics.get(topic);
    topic.is_some_and(|topic| (0..topic.partitions).contains(&number))
}
