//! Writes of batches.

use std::time::Duration;

use bytes::Bytes;
use milonga_host::BoxFuture;
use tokio::sync::oneshot;

use super::{ClientRequest, answer_each, names_in};
use crate::batch;
use crate::catalog::{PartitionName, Topic};
use crate::codec::{ByTopic, Malformed, Reader, Writer};
use crate::error::KafkaError;
use crate::frontend::Frontend;
use crate::metrics::count_request;
use crate::settings::{CHANGES, delete_retention_ms};

/// The pending result of a write: an offset or an error.
type PendingOffset = Result<oneshot::Receiver<Result<u64, KafkaError>>, KafkaError>;
/// The pending response; `None` with `acks=0`.
type PendingAnswer = BoxFuture<'static, Option<(i32, Bytes)>>;

impl Frontend {
    /// Queues the batches of a request. The answer comes once they are written.
    pub(crate) async fn produce(
        &self,
        request: &mut ClientRequest<'_>,
        wait: Duration,
    ) -> Result<PendingAnswer, Malformed> {
        let body = &mut request.body;
        let transaction = body.nullable_string()?;
        let acks = body.i16()?;
        let timeout_ms = u64::try_from(body.i32()?).unwrap_or_default();
        let timeout = Duration::from_millis(timeout_ms);
        let topics = body.topics(Reader::bytes)?;
        let allowed = topics.iter().filter(|(topic, _)| self.may_write(topic));
        let closed = self.list_partitions_to_open(names_in(allowed));
        self.open_partitions(closed.into_iter()).await;
        let is_transactional = transaction.is_some();
        let write = |name, batch| async move {
            if !(-1..=1).contains(&acks) {
                return Err(KafkaError::InvalidAcks);
            }
            self.write(name, batch, timeout, is_transactional).await
        };
        let written = answer_each(topics, write).await;
        let (version, correlation) = (request.version, request.correlation);
        let clock = self.log().host().clock.clone();
        let began = clock.now();
        Ok(Box::pin(async move {
            let response = respond(version, written, wait).await;
            count_request("Produce".to_owned(), clock.now().since(began));
            (acks != 0).then_some((correlation, response))
        }))
    }

    async fn write(
        &self,
        (topic, partition): PartitionName,
        batch: Bytes,
        timeout: Duration,
        is_transactional: bool,
    ) -> PendingOffset {
        // A change feed accepts no other records.
        let kinds = self.topic(&topic, |Topic { settings, .. }| {
            let is_compacted = delete_retention_ms(settings).is_some();
            (settings.contains_key(CHANGES), is_compacted)
        });
        let (is_fed, is_compacted) = kinds.unwrap_or_default();
        if is_fed || !self.may_write(&topic) {
            return Err(KafkaError::TopicForbidden);
        }
        if self.is_offline() {
            return Err(KafkaError::NotWritten);
        }
        batch::check(&batch, is_transactional)?;
        let lacks_keys = is_compacted && !batch::has_keys(&batch);
        let completed = batch::complete_time(&batch);
        // Both decompress, which may take milliseconds for a few hundred bytes of the request.
        if (is_compacted || completed.is_some()) && batch::is_compressed(&batch) {
            tokio::task::yield_now().await;
        }
        if lacks_keys {
            return Err(KafkaError::InvalidRecord);
        }
        let partition = self.partition(&topic, partition).await?;
        self.append(&partition, completed.unwrap_or(batch), timeout)
    }
}

async fn respond(version: i16, written: ByTopic<PendingOffset>, wait: Duration) -> Bytes {
    let offsets = answer_each(written, |_, offset| async move {
        // A write that was cut off may have taken place.
        offset?.await.unwrap_or(Err(KafkaError::TimedOut))
    });
    let mut response = Writer::default();
    response.topics(&offsets.await, |response, offset| {
        response.i16(KafkaError::code_of(offset));
        response.i64(offset.map_or(-1, u64::cast_signed));
        // Records keep the times of their producers.
        response.i64(-1);
        if version >= 5 {
            response.i64(-1);
        }
    });
    // Throttle time: clients that support it send nothing meanwhile.
    response.i32(i32::try_from(wait.as_millis()).unwrap_or(i32::MAX));
    response.finish()
}
