//! Writes of batches.

use std::time::Duration;

use bytes::Bytes;
use milonga_host::BoxFuture;
use tokio::sync::oneshot;

use super::{ClientRequest, answer_each, names_in};
use crate::protocol::batch::{BatchHeader, BatchRules};
use crate::protocol::codec::{ByTopic, Malformed, Reader, Writer};
use crate::protocol::error::KafkaError;
use crate::service::frontend::Frontend;
use crate::service::metrics::count_request;
use crate::service::partition_handle::PartitionHandle;
use crate::state::catalog::{PartitionName, Topic};
use crate::state::partition::Partition;
use crate::state::producers::SendOrder;
use crate::state::retries::ConnectionSequences;
use crate::state::settings::{CHANGES, batch_limits, replicas_min};

/// The pending result of a write: an offset or an error.
type PendingOffset = Result<oneshot::Receiver<Result<u64, KafkaError>>, KafkaError>;
/// The response to a write. With `acks=0` there is none, and an error must end the connection: that
/// is all that the client can notice.
pub(crate) type WriteAnswer = Result<Option<(i32, Bytes)>, KafkaError>;

/// The value of `acks` that asks for all replicas.
const ACKS_ALL: i16 = -1;

/// The fields of a request that apply to all its batches.
#[derive(Clone, Copy)]
struct WriteOptions {
    acks: i16,
    timeout: Duration,
    is_transactional: bool,
}

impl Frontend {
    /// Queues the batches of a request. The answer comes once they are written.
    pub(crate) async fn produce(
        &self,
        request: &mut ClientRequest<'_>,
        sequences: &mut ConnectionSequences,
        wait: Duration,
    ) -> Result<BoxFuture<'static, WriteAnswer>, Malformed> {
        let body = &mut request.body;
        let transaction = body.nullable_string()?;
        let acks = body.i16()?;
        let timeout_ms = u64::try_from(body.i32()?).unwrap_or_default();
        let timeout = Duration::from_millis(timeout_ms);
        let topics = body.topics(Reader::bytes)?;
        let allowed = topics.iter().filter(|(topic, _)| self.may_write(topic));
        let closed = self.list_partitions_to_open(names_in(allowed));
        self.open_partitions(closed.into_iter()).await;
        let options = WriteOptions {
            acks,
            timeout,
            is_transactional: transaction.is_some(),
        };
        let write = |name, batch: Bytes| {
            let order = sequences.note(&name, &batch);
            self.write(name, batch, order, options)
        };
        let written = answer_each(topics, write).await;
        let (version, correlation) = (request.version, request.correlation);
        let clock = self.log().host().clock.clone();
        let began = clock.now();
        Ok(Box::pin(async move {
            let offsets = answer_each(written, |_, offset: PendingOffset| async move {
                // A write that was cut off may have taken place.
                offset?.await.unwrap_or(Err(KafkaError::TimedOut))
            });
            let offsets = offsets.await;
            count_request("Produce".to_owned(), clock.now().since(began));
            if acks != 0 {
                return Ok(Some((correlation, respond(version, &offsets, wait))));
            }
            let mut all = offsets.iter().flat_map(|(_, partitions)| partitions);
            all.find_map(|(_, offset)| offset.err())
                .map_or(Ok(None), Err)
        }))
    }

    async fn write(
        &self,
        (topic, partition): PartitionName,
        batch: Bytes,
        order: SendOrder,
        options: WriteOptions,
    ) -> PendingOffset {
        if !(ACKS_ALL..=1).contains(&options.acks) {
            return Err(KafkaError::InvalidAcks);
        }
        if !self.may_write(&topic) {
            return Err(KafkaError::TopicForbidden);
        }
        if self.is_offline() {
            return Err(KafkaError::NotWritten);
        }
        // First, since this may bring the topic into this copy of the catalogue.
        let partition = self.partition(&topic, partition).await?;
        let log_replicas = self.log_replicas().await?;
        let limits = self.topic(&topic, |Topic { settings, .. }| {
            // A change feed accepts no other records.
            if settings.contains_key(CHANGES) {
                return Err(KafkaError::TopicForbidden);
            }
            if options.acks == ACKS_ALL && replicas_min(settings) > log_replicas.into() {
                return Err(KafkaError::NotEnoughReplicas);
            }
            Ok(batch_limits(settings))
        });
        let rules = BatchRules {
            allows_transaction: options.is_transactional,
            limits: limits.ok_or(KafkaError::UnknownTopic)??,
            now_ms: self.log().host().clock.wall_ms().cast_signed(),
        };
        if rules.decompresses(&batch) {
            tokio::task::yield_now().await;
        }
        match rules.prepare(&batch) {
            Ok(batch) => self.append(&partition, batch, order, options.timeout),
            Err(refusal) => refuse_unless_stored(&partition, &batch, refusal).await,
        }
    }
}

/// Answers a batch that breaks the rules of its topic. If it is a retry, the original may have been
/// stored at an earlier time, or under other settings.
async fn refuse_unless_stored(
    partition: &PartitionHandle,
    batch: &[u8],
    refusal: KafkaError,
) -> PendingOffset {
    let header = BatchHeader::parse(batch).filter(|_| refusal != KafkaError::CorruptBatch);
    let header = header.filter(|it| it.producer >= 0).ok_or(refusal)?;
    let original = |it: &Partition| {
        let offset = it.offset_of(&header)?;
        Some((offset, it.position_of(offset)))
    };
    let (offset, position) = partition.view.read(original).await?.ok_or(refusal)?;
    if let Some(position) = position {
        // The retry is not stored, so this acknowledges the copies of the original.
        let replicated = partition.view.log().await_replicas(position).await;
        replicated.map_err(|_| KafkaError::TimedOut)?;
    }
    let (answer, answered) = oneshot::channel();
    let _ = answer.send(Ok(offset));
    Ok(answered)
}

fn respond(version: i16, offsets: &ByTopic<Result<u64, KafkaError>>, wait: Duration) -> Bytes {
    let mut response = Writer::default();
    response.topics(offsets, |response, offset| {
        response.i16(KafkaError::produce_code_of(offset, version));
        response.i64(offset.map_or(-1, u64::cast_signed));
        // Records keep the times of their producers.
        response.i64(-1);
        if version >= 5 {
            // The log start offset is not reported.
            response.i64(-1);
        }
    });
    // Throttle time: clients that support it send nothing meanwhile.
    response.i32(i32::try_from(wait.as_millis()).unwrap_or(i32::MAX));
    response.finish()
}
