//! Messages of idempotent producers, and of their transactions. Pure.

use milonga_store::topics::names::ByTopic;

use crate::protocol::messages::offsets::PartitionResult;
use crate::protocol::schema::{Implied, messages};
use crate::protocol::topic_id::KeyedPartitions;

messages! {
    struct InitProducerIdRequest {
        #[versions(4..)]
        knows_producer_fenced: Implied,
        transactional_id: Option<String>,
        transaction_timeout_ms: i32,
        /// A producer that asks for its next epoch names itself.
        #[versions(3..)]
        producer_id: i64 = -1,
        #[versions(3..)]
        producer_epoch: i16 = -1,
    }

    struct InitProducerIdResponse {
        throttle_time_ms: i32,
        error_code: i16,
        producer_id: i64,
        producer_epoch: i16,
    }

    struct AddPartitionsToTxnRequest {
        #[versions(2..)]
        knows_producer_fenced: Implied,
        transactional_id: String,
        producer_id: i64,
        producer_epoch: i16,
        topics: ByTopic<i32>,
    }

    struct AddPartitionsToTxnResponse {
        throttle_time_ms: i32,
        topics: ByTopic<PartitionResult>,
    }

    struct AddOffsetsToTxnRequest {
        #[versions(2..)]
        knows_producer_fenced: Implied,
        transactional_id: String,
        producer_id: i64,
        producer_epoch: i16,
        group_id: String,
    }

    struct AddOffsetsToTxnResponse {
        throttle_time_ms: i32,
        error_code: i16,
    }

    struct EndTxnRequest {
        #[versions(2..)]
        knows_producer_fenced: Implied,
        transactional_id: String,
        producer_id: i64,
        producer_epoch: i16,
        committed: bool,
        #[versions(4..)]
        knows_transaction_abortable: Implied,
        /// The producer goes on under the name in the response (KIP-890).
        #[versions(5..)]
        raises_epoch: Implied,
    }

    struct EndTxnResponse {
        throttle_time_ms: i32,
        error_code: i16,
        #[versions(5..)]
        producer_id: i64 = -1,
        #[versions(5..)]
        producer_epoch: i16 = -1,
    }

    struct TxnOffsetCommitRequest {
        #[versions(4..)]
        knows_transaction_abortable: Implied,
        /// No `AddOffsetsToTxn` precedes it (KIP-890).
        #[versions(5..)]
        implies_add_group: Implied,
        /// The client knows the codes for an unknown group and for a stale member epoch.
        #[versions(6..)]
        knows_group_errors: Implied,
        transactional_id: String,
        group_id: String,
        producer_id: i64,
        producer_epoch: i16,
        #[versions(3..)]
        generation_id: i32 = -1,
        #[versions(3..)]
        member_id: String,
        #[versions(3..)]
        group_instance_id: Option<String>,
        topics: Vec<KeyedPartitions<TxnOffsetCommitPartition, 6>>,
    }

    struct TxnOffsetCommitPartition {
        partition: i32,
        offset: i64,
        #[versions(2..)]
        leader_epoch: i32 = -1,
        metadata: Option<String>,
    }

    struct TxnOffsetCommitResponse {
        throttle_time_ms: i32,
        topics: Vec<KeyedPartitions<PartitionResult, 6>>,
    }
}
