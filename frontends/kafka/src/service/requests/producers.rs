//! Requests with which tools inspect producers and their transactions. They change nothing.
//!
//! Source: KIP-664.

use std::collections::{BTreeMap, BTreeSet};

use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::{ByTopic, TopicPartitions};
use milonga_store::topics::partitions::partition::Partition;
use milonga_store::topics::partitions::producers::ProducerSummary;
use milonga_store::topics::transaction_table::{ProducerTransaction, TransactionTable};

use crate::protocol::messages::producers::{
    ActiveProducer, DescribeProducersRequest, DescribeProducersResponse,
    DescribeTransactionsRequest, DescribeTransactionsResponse, DescribedTransaction,
    ListTransactionsRequest, ListTransactionsResponse, ListedTransaction, PartitionProducers,
};
use crate::service::consumer_groups::NAMES_PER_STEP;
use crate::service::requests::by_topic::{answer_together, entries_in};
use crate::service::requests::context::RequestContext;
use crate::service::services::Services;
use crate::state::transaction_filter::{TransactionFilter, is_state, state_of};

/// Lists the producers that partitions remember.
pub(super) async fn describe(
    context: RequestContext<'_>,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let describe = |topic: &str, partition| {
        let topic = topic.to_owned();
        async move {
            let found = async {
                let open = context.services.partitions.open(&topic, partition).await?;
                Ok::<_, KafkaError>(open.view.read(Partition::describe_producers).await?)
            };
            let found = found.await;
            PartitionProducers {
                partition,
                error_code: KafkaError::code_of(&found),
                error_message: None,
                active_producers: found.into_iter().flatten().map(active_producer).collect(),
            }
        }
    };

    let asked = group_by_topic(entries_in(&request.topics));
    DescribeProducersResponse {
        topics: answer_together(asked, describe).await,
        ..Default::default()
    }
}

pub(super) async fn describe_transactions(
    context: RequestContext<'_>,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    // Each once, so that a small request cannot ask for a huge response.
    let ids = BTreeSet::from_iter(request.transactional_ids);
    let refuse = |id: &String, error| DescribedTransaction {
        error_code: KafkaError::group_code_of::<()>(&Err(error)),
        transactional_id: id.clone(),
        ..Default::default()
    };
    let describe_all = |all: &TransactionTable| {
        let describe = |id: &String| match all.get(id) {
            Some(entry) => describe_entry(id, entry),
            None => refuse(id, KafkaError::TransactionNotFound),
        };
        ids.iter().map(describe).collect()
    };

    let table = &context.services.namespace.transactions;
    let found = table.read(describe_all).await.map_err(KafkaError::from);
    DescribeTransactionsResponse {
        transactions: found.unwrap_or_else(|it| ids.iter().map(|id| refuse(id, it)).collect()),
        ..Default::default()
    }
}

/// Lists the transactional ids whose clients are sent to this front end. Tools ask all front ends,
/// and join the lists.
pub(super) async fn list_transactions(
    context: RequestContext<'_>,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let found = find_transactions(context.services, &request).await;
    let mut unknown_state_filters = request.state_filters;
    unknown_state_filters.retain(|state| !is_state(state));
    ListTransactionsResponse {
        error_code: KafkaError::offsets_code_of(&found),
        unknown_state_filters,
        transactions: found.unwrap_or_default(),
        ..Default::default()
    }
}

async fn find_transactions(
    services: &Services,
    request: &ListTransactionsRequest,
) -> Result<Vec<ListedTransaction>, KafkaError> {
    let now_ms = services.namespace.clock().wall_ms().cast_signed();
    let filter = TransactionFilter::new(request, now_ms)?;

    let list = |all: &TransactionTable| {
        let passed = all.all().filter(|(_, entry)| filter.passes_entry(entry));
        let listed = passed.map(|(id, entry)| ListedTransaction {
            transactional_id: id.clone(),
            producer_id: entry.producer.id,
            state: state_of(entry).to_owned(),
        });
        listed.collect::<Vec<_>>()
    };
    let candidates = services.namespace.transactions.read(list).await?;

    let own = services.membership.broker_id();
    // Not while the objects are locked: a pattern may be slow.
    let mut listed = vec![];
    for (index, transaction) in candidates.into_iter().enumerate() {
        if request.transactional_id_pattern.is_some() && index % NAMES_PER_STEP == 0 {
            tokio::task::yield_now().await;
        }
        let id = &transaction.transactional_id;
        if services.groups.coordinator(id) == own && filter.passes_id(id) {
            listed.push(transaction);
        }
    }
    Ok(listed)
}

fn describe_entry(id: &str, entry: &ProducerTransaction) -> DescribedTransaction {
    let partitions = entry
        .ending
        .as_ref()
        .map_or(&entry.partitions, |ending| &ending.partitions);
    DescribedTransaction {
        error_code: 0,
        transactional_id: id.to_owned(),
        state: state_of(entry).to_owned(),
        timeout_ms: i32::try_from(entry.timeout().as_millis()).unwrap_or(i32::MAX),
        start_time_ms: entry.began_ms.unwrap_or(-1),
        producer_id: entry.producer.id,
        producer_epoch: entry.producer.epoch,
        topics: group_by_topic(partitions.iter().map(|(topic, it)| (topic.as_str(), it))),
    }
}

/// Lists each topic and each of its partitions once.
fn group_by_topic<'a>(partitions: impl Iterator<Item = (&'a str, &'a i32)>) -> ByTopic<i32> {
    let mut topics: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    for (topic, number) in partitions {
        topics.entry(topic).or_default().insert(*number);
    }
    let topics = topics.into_iter().map(|(name, numbers)| TopicPartitions {
        name: name.to_owned(),
        partitions: numbers.into_iter().collect(),
    });
    topics.collect()
}

fn active_producer(producer: ProducerSummary) -> ActiveProducer {
    ActiveProducer {
        producer_id: producer.id,
        producer_epoch: producer.epoch.into(),
        last_sequence: producer.last_sequence.unwrap_or(-1),
        last_timestamp: producer.latest_ms.unwrap_or(-1),
        // Coordinators have no epochs: all markers name 0.
        coordinator_epoch: if producer.has_marker { 0 } else { -1 },
        current_txn_start_offset: producer.first_open.map_or(-1, u64::cast_signed),
    }
}
