//! Writes of batches.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_objects::limits::LimitError;
use milonga_objects::users::Operation;
use milonga_store::limits::Demand;
use milonga_store::topics::catalog::{PartitionName, TopicEntry};
use milonga_store::topics::config::settings::{CHANGES, batch_limits, replicas_min};
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::names::ByTopic;
use milonga_store::topics::partitions::partition_handle::{AppendResult, PartitionHandle};
use milonga_store::topics::partitions::producers::SendOrder;
use milonga_store::topics::records::batch::{BatchHeader, BatchRules};
use milonga_store::topics::replicas::AssuredCopies;
use milonga_store::topics::traffic::{RecordVolume, TrafficDirection};
use milonga_wire::Position;
use tokio::sync::oneshot;

use crate::protocol::messages::records::{
    ACKS_ALL, ProducePartition, ProduceRequest, ProduceResponse, ProducedPartition,
};
use crate::protocol::request::RequestHeader;
use crate::service::feed_writes::{FeedBatch, write_batch};
use crate::service::metrics::count_request;
use crate::service::requests::by_topic::{answer_each, entries_in, map_each};
use crate::service::requests::context::RequestContext;
use crate::service::requests::topic_keys::{
    TopicTarget, mark_forbidden, named_entries, with_keys, with_names,
};
use crate::service::transactions::QueuedBegins;
use crate::state::retries::ConnectionSequences;

/// The response to a write. With `acks=0` there is none, and an error must end the connection: that
/// is all that the client can notice.
pub(crate) type WriteAnswer = Result<Option<(RequestHeader, ProduceResponse)>, KafkaError>;

/// A batch that waits for its offset.
struct PendingBatch {
    partition: Arc<PartitionHandle>,
    offset: oneshot::Receiver<AppendResult>,
    /// The time that it was given, if its topic has `LogAppendTime`.
    append_ms: Option<i64>,
    /// The copies that it needs before it is acknowledged.
    copies_min: u32,
    /// All that it adds to its topic.
    volume: RecordVolume,
}

/// A batch that is on all replicas.
#[derive(Clone, Copy)]
struct StoredBatch {
    offset: u64,
    append_ms: Option<i64>,
    log_start: u64,
    volume: RecordVolume,
}

/// The fields of a request that apply to all its batches.
#[derive(Clone, Copy)]
struct WriteOptions<'a> {
    /// The limit that the batches together would exceed.
    over_limit: Option<&'a LimitError>,
    acks: i16,
    timeout: Duration,
    is_transactional: bool,
    /// The outcome of adding their partitions to the transaction, if the request implies that.
    added: Result<(), KafkaError>,
}

/// Queues the batches of a request. The answer comes once they are written, and asks the client to
/// pause for `throttle`.
pub(crate) async fn produce(
    context: RequestContext<'_>,
    header: RequestHeader,
    request: ProduceRequest,
    sequences: &mut ConnectionSequences,
    throttle: Duration,
) -> BoxFuture<'static, WriteAnswer> {
    let services = context.services;
    let (keys, mut topics) = with_names(services, request.topics).await;
    let access = &mark_forbidden(context, &mut topics, |guard, topic| {
        if let Some(id) = &request.transactional_id {
            guard.transaction(Operation::Write, id)?;
        }
        guard.topic(Operation::Write, &topic.name)?;
        topic
            .partitions
            .iter()
            .try_for_each(|(_, it)| guard.producer(&it.records.0))
    })
    .await;
    let context = RequestContext { access, ..context };

    let closed = services
        .partitions
        .list_to_open(named_entries(&topics).map(|(topic, it)| (topic, it.partition)));
    services.partitions.open_all(closed.into_iter()).await;
    let added = match &request.transactional_id {
        Some(id) if request.implies_add_partition.holds() => {
            add_partitions(context, id, &topics).await
        }
        Some(_) | None => Ok(QueuedBegins::default()),
    };

    let batches = || named_entries(&topics).map(|(_, it)| it.records.0.len());
    let demand = Demand::of_records(batches().count(), batches().sum());
    let admitted = context.admit(demand).await;
    let over_limit = admitted.as_ref().err();

    let options = WriteOptions {
        over_limit,
        added: added.as_ref().map(drop).map_err(|error| *error),
        acks: request.acks,
        timeout: Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or_default()),
        is_transactional: request.transactional_id.is_some(),
    };
    let enqueue = |topic: &str, (target, ProducePartition { partition, records })| {
        let (name, records) = ((topic.to_owned(), partition), records.0);
        let order = sequences.note(&name, &records);
        async move {
            (
                partition,
                write(context, target, name, records, order, options).await,
            )
        }
    };
    services.namespace.log().expect_append();
    let queued = answer_each(topics, enqueue).await;

    let knows_storage_errors = request.knows_storage_errors.holds();
    let knows_abortable = request.knows_transaction_abortable.holds();
    let namespace = services.namespace.clone();
    let began = namespace.clock().now();
    let acks = request.acks;
    Box::pin(async move {
        let has_begun = added.unwrap_or_default().are_written().await;
        let outcomes = answer_each(queued, |_, (partition, pending)| async move {
            let (pending, message) = match pending {
                Ok(pending) => (Ok(pending), None),
                Err(AdminError { error, message }) => (Err(error), message),
            };
            let stored = await_stored(pending).await.map_err(|error| match error {
                KafkaError::InvalidTransactionState if !has_begun => KafkaError::NotWritten,
                KafkaError::InvalidTransactionState if knows_abortable => {
                    KafkaError::TransactionAbortable
                }
                other => other,
            });
            (partition, stored, message)
        })
        .await;
        drop(admitted);
        count_request(header.api, namespace.clock().now().since(began));
        for (topic, (_, stored, _)) in entries_in(&outcomes) {
            namespace.count_traffic(topic, TrafficDirection::In, stored.map(|it| it.volume));
        }

        if acks == 0 {
            let error = entries_in(&outcomes).find_map(|(_, (_, stored, _))| stored.err());
            return error.map_or(Ok(None), Err);
        }

        let answers = map_each(outcomes, |_, (partition, stored, error_message)| {
            ProducedPartition {
                partition,
                error_message,
                error_code: KafkaError::produce_code_of(&stored, knows_storage_errors),
                base_offset: stored.map_or(-1, |it| it.offset.cast_signed()),
                log_append_time_ms: stored.ok().and_then(|it| it.append_ms).unwrap_or(-1),
                log_start_offset: stored.map_or(-1, |it| it.log_start.cast_signed()),
                ..Default::default()
            }
        });
        let response = ProduceResponse {
            topics: with_keys(keys, answers),
            throttle_time_ms: i32::try_from(throttle.as_millis()).unwrap_or(i32::MAX),
            node_endpoints: vec![],
        };
        Ok(Some((header, response)))
    })
}

/// Adds the partitions of a request to the transaction `id`, before any batch is queued.
async fn add_partitions(
    context: RequestContext<'_>,
    id: &str,
    topics: &ByTopic<(TopicTarget, ProducePartition)>,
) -> Result<QueuedBegins, KafkaError> {
    if context.services.membership.is_offline() {
        return Err(KafkaError::NotWritten);
    }
    let batches = named_entries(topics).filter_map(|(topic, it)| {
        let header = BatchHeader::parse(&it.records.0)?;
        Some(((topic.to_owned(), it.partition), header))
    });
    let batches = batches.collect();
    let transactions = &context.services.transactions;
    transactions
        .add_partitions_of(context.access, id, batches)
        .await
}

async fn await_stored(
    pending: Result<PendingBatch, KafkaError>,
) -> Result<StoredBatch, KafkaError> {
    let PendingBatch {
        partition,
        offset,
        mut append_ms,
        copies_min,
        volume,
    } = pending?;
    // A write that was cut off may have taken place.
    let offset = offset.await.unwrap_or(Err(KafkaError::TimedOut))?;

    if copies_min > 1 {
        confirm_copies(&partition, offset, copies_min).await?;
    }

    // A retry gets the time of its original, as long as that is there.
    if append_ms.is_some()
        && let Ok(Some(stored)) = partition
            .look_up(|it, loaded| it.batch_at(offset, loaded))
            .await
    {
        append_ms = Some(stored.latest_ms);
    }

    let log_start = partition.view.read_stale(|it| it.bounds().0);
    Ok(StoredBatch {
        offset,
        append_ms,
        log_start,
        volume,
    })
}

/// Checks that the batch at `offset` has so many copies (KAFKA-91). The answer to a retry
/// acknowledges the original, which may lie in an older part of the log.
async fn confirm_copies(
    partition: &PartitionHandle,
    offset: u64,
    copies_min: u32,
) -> Result<(), KafkaError> {
    let lacking = KafkaError::NotEnoughReplicasAfterAppend;
    let known = partition.view.log().layout().await.or(Err(lacking))?;
    let are_enough_since = |at| AssuredCopies::since(&known.layout, at).meets(copies_min);
    if are_enough_since(Position::FIRST) {
        return Ok(());
    }

    let stored = Box::pin(partition.look_up(|it, loaded| it.batch_at(offset, loaded))).await;
    let position = stored.or(Err(lacking))?.map(|it| it.place.position);
    // Retention may have removed it. A write to a change feed has no batch of its own.
    let position = position.unwrap_or(known.layout.open_segment().start);
    are_enough_since(position).then_some(()).ok_or(lacking)
}

/// Checks a batch, and queues it.
async fn write(
    context: RequestContext<'_>,
    target: TopicTarget,
    (topic, number): PartitionName,
    batch: Bytes,
    order: SendOrder,
    options: WriteOptions<'_>,
) -> Result<PendingBatch, AdminError> {
    let services = context.services;
    if !(ACKS_ALL..=1).contains(&options.acks) {
        return Err(KafkaError::InvalidAcks.into());
    }
    target.check()?;
    if services.membership.is_offline() {
        return Err(KafkaError::NotWritten.into());
    }
    options.added?;

    // First, since this may bring the topic into this copy of the catalogue.
    let partition = target.open(services, &topic, number).await?;
    let copies = services.namespace.assured_copies().await?;
    let found = services
        .namespace
        .topic(&topic, |TopicEntry { settings, .. }| {
            let is_feed = settings.contains_key(CHANGES);
            (batch_limits(settings), is_feed, replicas_min(settings))
        });
    let (limits, is_feed, demanded) = found.ok_or(KafkaError::UnknownTopic)?;

    let copies_min = if options.acks == ACKS_ALL {
        demanded
    } else {
        1
    };
    if !copies.meets(copies_min) {
        return Err(KafkaError::NotEnoughReplicas.into());
    }

    let rules = BatchRules {
        allows_transaction: options.is_transactional,
        limits,
        now_ms: services.namespace.clock().wall_ms().cast_signed(),
    };

    if is_feed {
        let sent = FeedBatch {
            partition: &partition,
            number,
            batch: &batch,
            order,
            rules,
            adopted: services
                .membership
                .adopted()
                .ok_or(KafkaError::NotWritten)?,
        };
        // Waiting here keeps the batches of a connection in order.
        Box::pin(write_batch(
            &services.namespace,
            &services.limits,
            context.access,
            sent,
        ))
        .await?;
        // The records get no offsets, but Kafka Streams would log a warning for each -1.
        let offset = known_offset(partition.view.read_stale(|it| it.bounds().1));
        return Ok(PendingBatch {
            partition,
            offset,
            append_ms: None,
            copies_min,
            // The feed counts them when it copies their changes.
            volume: RecordVolume::default(),
        });
    }

    if rules.decompresses(&batch) {
        tokio::task::yield_now().await;
    }
    let offset = match (rules.prepare(&batch), options.over_limit) {
        (Ok(batch), None) => {
            services
                .partitions
                .append(&partition, batch, order, options.timeout)?
        }
        (Ok(_), Some(refusal)) => {
            refuse_unless_stored(&partition, &batch, refusal.clone().into()).await?
        }
        (Err(refusal), _) => refuse_unless_stored(&partition, &batch, refusal.into()).await?,
    };
    let append_ms = rules.limits.sets_append_time.then_some(rules.now_ms);
    Ok(PendingBatch {
        partition,
        offset,
        append_ms,
        copies_min,
        volume: RecordVolume::of_batch(&batch),
    })
}

/// Answers a batch that breaks the rules of its topic, or a limit of its user. If it is a retry,
/// the original may have been stored at an earlier time, or under other settings.
async fn refuse_unless_stored(
    partition: &PartitionHandle,
    batch: &[u8],
    refusal: AdminError,
) -> Result<oneshot::Receiver<AppendResult>, AdminError> {
    let header = BatchHeader::parse(batch)
        .filter(|_| refusal.error != KafkaError::CorruptBatch)
        .filter(|it| it.producer >= 0)
        .ok_or_else(|| refusal.clone())?;
    let original = partition.view.read(|it| it.offset_of(&header));
    let offset = original.await.map_err(KafkaError::from)?.ok_or(refusal)?;

    let stored = partition
        .look_up(|it, loaded| it.batch_at(offset, loaded))
        .await?;
    if let Some(stored) = stored {
        // The retry is not stored, so this acknowledges the copies of the original.
        let replicated = partition
            .view
            .log()
            .await_replicas(stored.place.position)
            .await;
        replicated.map_err(|_| KafkaError::TimedOut)?;
    }

    Ok(known_offset(offset))
}

fn known_offset(offset: u64) -> oneshot::Receiver<AppendResult> {
    let (answer, answered) = oneshot::channel();
    let _ = answer.send(Ok(offset));
    answered
}
