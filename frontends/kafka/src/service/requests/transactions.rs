//! Idempotent producers, and their transactions.

use super::{Answer, ApiKey, ClientRequest, names_in};
use crate::protocol::codec::{Malformed, Reader};
use crate::protocol::error::KafkaError;
use crate::service::frontend::Frontend;
use crate::service::groups::MemberName;
use crate::state::catalog::CommittedOffset;
use crate::state::transaction_table::ProducerName;

fn producer(body: &mut Reader) -> Result<ProducerName, Malformed> {
    Ok(ProducerName {
        id: body.i64()?,
        epoch: body.i16()?,
    })
}

impl Frontend {
    /// Assigns a producer id and epoch.
    pub(super) async fn init_producer(&self, request: &mut ClientRequest<'_>) -> Answer {
        let body = &mut request.body;
        let (transaction, timeout_ms) = (body.nullable_string()?, body.i32()?);
        let before = if request.version >= 3 {
            Some(producer(body)?).filter(|before| before.id >= 0)
        } else {
            None
        };
        let producer = match transaction {
            Some(id) => self.begin_producer(&id, timeout_ms, before).await,
            // Random, so that no two front ends assign the same id.
            None => Ok(ProducerName {
                id: (self.log().host().random.next() >> 1).cast_signed(),
                epoch: 0,
            }),
        };
        let mut response = request.throttled(0);
        response.i16(KafkaError::group_code_of(&producer));
        let producer = producer.unwrap_or(ProducerName { id: -1, epoch: -1 });
        response.i64(producer.id);
        response.i16(producer.epoch);
        response.end();
        Ok(response)
    }

    pub(super) async fn add_partitions_to_transaction(
        &self,
        request: &mut ClientRequest<'_>,
    ) -> Answer {
        let body = &mut request.body;
        let (id, producer) = (body.string()?, producer(body)?);
        let topics = body.topics(|_| Ok(()))?;
        let names = names_in(&topics).map(|(topic, number)| (topic.to_owned(), number));
        let added = self.add_partitions(&id, producer, names.collect()).await;
        let mut response = request.throttled(0);
        response.topics(&topics, |response, ()| {
            response.i16(KafkaError::group_code_of(&added));
        });
        Ok(response)
    }

    /// Serves `AddOffsetsToTxn`, which names a group, and `TxnOffsetCommit`, which adds its
    /// offsets.
    pub(super) async fn add_offsets_to_transaction(
        &self,
        request: &mut ClientRequest<'_>,
    ) -> Answer {
        let (arrival, body) = (self.arrival(), &mut request.body);
        let id = body.string()?;
        if request.api == ApiKey::AddOffsetsToTxn {
            let (producer, group) = (producer(body)?, body.string()?);
            let added = self
                .add_offsets(arrival, &id, producer, group, vec![])
                .await;
            let mut response = request.throttled(0);
            response.i16(KafkaError::group_code_of(&added));
            return Ok(response);
        }
        let (group, producer) = (body.string()?, producer(body)?);
        let version = request.version;
        let (mut generation, mut member, mut instance) = (-1, String::new(), None);
        if version >= 3 {
            (generation, member) = (body.i32()?, body.string()?);
            instance = body.nullable_string()?;
        }
        let topics = body.topics(|body| {
            let offset = body.i64()?;
            if version >= 2 {
                let _leader_epoch = body.i32()?;
            }
            let metadata = body.nullable_string()?.unwrap_or_default();
            Ok(CommittedOffset { offset, metadata })
        })?;
        let name = MemberName {
            group,
            member,
            generation,
            instance,
        };
        let add = |offsets| self.add_member_offsets(arrival, &id, producer, name, offsets);
        let results = self.commit_known(topics, add).await;
        let mut response = request.throttled(0);
        response.topics(&results, |response, result| {
            response.i16(KafkaError::group_code_of(result));
        });
        response.end();
        Ok(response)
    }

    pub(super) async fn handle_end_txn(&self, request: &mut ClientRequest<'_>) -> Answer {
        let body = &mut request.body;
        let (id, producer, committed) = (body.string()?, producer(body)?, body.bool()?);
        let ended = self.end_transaction(&id, producer, committed).await;
        let mut response = request.throttled(0);
        response.i16(KafkaError::group_code_of(&ended));
        Ok(response)
    }
}
