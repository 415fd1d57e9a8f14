//! The rules for requests about producers and their transactions.

use milonga_objects::users::Operation::{Describe, Read, Write};
use milonga_store::topics::error::KafkaError;

use super::{AccessRule, Verdict, all_or_nothing, amend, take, take_topics};
use crate::protocol::messages::offsets::PartitionResult;
use crate::protocol::messages::producers::{
    DescribeProducersRequest, DescribeTransactionsRequest, DescribedTransaction,
    ListTransactionsRequest, PartitionProducers,
};
use crate::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, EndTxnRequest,
    InitProducerIdRequest, InitProducerIdResponse,
};
use crate::service::guard::AccessGuard;

all_or_nothing! {
    AddOffsetsToTxnRequest: |it, guard|
        guard.transaction(Write, &it.transactional_id).and(guard.group(Read, &it.group_id));
    EndTxnRequest: |it, guard| guard.transaction(Write, &it.transactional_id);
}

impl AccessRule for InitProducerIdRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let permission = match &self.transactional_id {
            Some(id) => guard.transaction(Write, id),
            None => guard.new_producer(),
        };
        let Err(error) = permission else {
            return Verdict::Allowed;
        };
        Verdict::Refused(InitProducerIdResponse {
            error_code: error.code(),
            producer_id: -1,
            producer_epoch: -1,
            ..Default::default()
        })
    }
}

impl AccessRule for AddPartitionsToTxnRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let whole = guard.transaction(Write, &self.transactional_id);
        let refuse = |partition, error_code| PartitionResult {
            partition,
            error_code,
        };
        let mut topics = take_topics(
            &mut self.topics,
            |it| whole.and(guard.topic(Write, it)),
            refuse,
        );
        if whole.is_ok() && topics.is_empty() {
            return Verdict::Allowed;
        }

        topics.extend(take_topics(
            &mut self.topics,
            |_| Err(KafkaError::NotAttempted),
            refuse,
        ));
        Verdict::Refused(AddPartitionsToTxnResponse {
            topics,
            ..Default::default()
        })
    }
}

impl AccessRule for DescribeProducersRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take_topics(
            &mut self.topics,
            |it| guard.topic(Read, it),
            |partition, error_code| PartitionProducers {
                partition,
                error_code,
                ..Default::default()
            },
        );
        amend(|response: &mut Self::Response, _| response.topics.extend(refused))
    }
}

impl AccessRule for DescribeTransactionsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.transactional_ids,
            |it| guard.transaction(Describe, it),
            |transactional_id, error_code| DescribedTransaction {
                error_code,
                transactional_id,
                ..Default::default()
            },
        );

        amend(|response: &mut Self::Response, guard| {
            for transaction in &mut response.transactions {
                transaction
                    .topics
                    .retain(|it| guard.access.may_describe(&it.name));
            }
            response.transactions.extend(refused);
        })
    }
}

impl AccessRule for ListTransactionsRequest {
    fn screen(&mut self, _: &AccessGuard<'_>) -> Verdict<Self::Response> {
        amend(|response: &mut Self::Response, guard| {
            let guard = guard.silent();
            response
                .transactions
                .retain(|it| guard.transaction(Describe, &it.transactional_id).is_ok());
        })
    }
}
