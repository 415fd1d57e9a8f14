//! Messages that write, read, find and delete records. Pure.

use bytes::Bytes;

use crate::protocol::schema::{ByTopic, ByteParts, Implied, messages};

/// The value of `acks` that asks for all replicas.
pub(crate) const ACKS_ALL: i16 = -1;
/// The isolation level that hides open and aborted transactions.
pub(crate) const READ_COMMITTED: i8 = 1;
/// Special timestamps of `ListOffsets`.
pub(crate) const LATEST: i64 = -1;
pub(crate) const EARLIEST: i64 = -2;

messages! {
    struct ProduceRequest {
        #[versions(4..)]
        knows_storage_errors: Implied,
        transactional_id: Option<String>,
        acks: i16,
        timeout_ms: i32,
        topics: ByTopic<ProducePartition>,
    }

    struct ProducePartition {
        partition: i32,
        /// One batch, undecoded.
        records: Bytes,
    }

    struct ProduceResponse {
        topics: ByTopic<ProducedPartition>,
        /// Clients that support it send nothing for this long.
        throttle_time_ms: i32,
    }

    struct ProducedPartition {
        partition: i32,
        error_code: i16,
        base_offset: i64,
        log_append_time_ms: i64 = -1,
        #[versions(5..)]
        log_start_offset: i64 = -1,
    }

    struct FetchRequest {
        replica_id: i32,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32,
        isolation_level: i8,
        #[versions(7..)]
        session_id: i32,
        #[versions(7..)]
        session_epoch: i32 = -1,
        topics: ByTopic<FetchPartition>,
        #[versions(7..)]
        forgotten_topics: ByTopic<i32>,
        #[versions(11..)]
        rack_id: Option<String>,
    }

    struct FetchPartition {
        partition: i32,
        #[versions(9..)]
        current_leader_epoch: i32 = -1,
        fetch_offset: i64,
        #[versions(5..)]
        log_start_offset: i64 = -1,
        partition_max_bytes: i32,
    }

    struct FetchResponse {
        throttle_time_ms: i32,
        #[versions(7..)]
        error_code: i16,
        /// With 0 there is no session, and every request names its partitions.
        #[versions(7..)]
        session_id: i32,
        topics: ByTopic<FetchedPartition>,
    }

    struct FetchedPartition {
        partition: i32,
        error_code: i16,
        high_watermark: i64,
        last_stable_offset: i64,
        /// Clients reset to it if their offset is out of range.
        #[versions(5..)]
        log_start_offset: i64 = -1,
        aborted_transactions: Option<Vec<FetchedAbort>>,
        #[versions(11..)]
        preferred_read_replica: i32 = -1,
        records: ByteParts,
    }

    struct FetchedAbort {
        producer_id: i64,
        first_offset: i64,
    }

    struct ListOffsetsRequest {
        replica_id: i32,
        #[versions(2..)]
        isolation_level: i8,
        topics: ByTopic<ListOffsetsPartition>,
    }

    struct ListOffsetsPartition {
        partition: i32,
        #[versions(4..)]
        current_leader_epoch: i32 = -1,
        /// Milliseconds since 1970, [`LATEST`] or [`EARLIEST`].
        timestamp: i64,
    }

    struct ListOffsetsResponse {
        #[versions(2..)]
        throttle_time_ms: i32,
        topics: ByTopic<ListedOffset>,
    }

    struct ListedOffset {
        partition: i32,
        error_code: i16,
        timestamp: i64,
        offset: i64,
        #[versions(4..)]
        leader_epoch: i32 = -1,
    }

    struct DeleteRecordsRequest {
        topics: ByTopic<DeleteRecordsPartition>,
        timeout_ms: i32,
    }

    struct DeleteRecordsPartition {
        partition: i32,
        offset: i64,
    }

    struct DeleteRecordsResponse {
        throttle_time_ms: i32,
        topics: ByTopic<DeletedRecords>,
    }

    struct DeletedRecords {
        partition: i32,
        low_watermark: i64,
        error_code: i16,
    }
}
