//! Messages that write, read, find and delete records. Pure.
//!
//! Tagged fields that only brokers send to each other are skipped.

use milonga_store::topics::names::ByTopic;

use crate::protocol::schema::{ByteParts, Implied, SharedBytes, messages};
use crate::protocol::topic_id::KeyedPartitions;

/// The value of `acks` that asks for all replicas.
pub(crate) const ACKS_ALL: i16 = -1;
/// The isolation level that hides open and aborted transactions.
pub(crate) const READ_COMMITTED: i8 = 1;

/// Entries for partitions, by topic. `Produce` and `Fetch` both have topic ids from version 13.
pub(crate) type ProduceTopics<P> = Vec<KeyedPartitions<P, 13>>;
pub(crate) type FetchTopics<P> = Vec<KeyedPartitions<P, 13>>;

/// The meaning of a timestamp in `ListOffsets`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OffsetQuery {
    Start,
    End,
    /// The first record at or after this time, in milliseconds since 1970.
    Since(i64),
    /// The first of the records with the greatest time.
    Newest,
    /// The first record that the log units have.
    LocalStart,
    /// The last record that the archive has, for a tiered topic.
    LastArchived,
    /// The first record that the archive lacks, for a tiered topic.
    FirstUnarchived,
}

impl ListOffsetsRequest {
    /// `None` for a negative timestamp that has no meaning in the version of this request.
    pub(crate) fn query_of(&self, timestamp: i64) -> Option<OffsetQuery> {
        match timestamp {
            0.. => Some(OffsetQuery::Since(timestamp)),
            -1 => Some(OffsetQuery::End),
            -2 => Some(OffsetQuery::Start),
            -3 if self.knows_max_timestamp.holds() => Some(OffsetQuery::Newest),
            -4 if self.knows_local_start.holds() => Some(OffsetQuery::LocalStart),
            -5 if self.knows_remote_end.holds() => Some(OffsetQuery::LastArchived),
            -6 if self.knows_pending_upload.holds() => Some(OffsetQuery::FirstUnarchived),
            ..0 => None,
        }
    }
}

messages! {
    struct ProduceRequest {
        #[versions(4..)]
        knows_storage_errors: Implied,
        #[versions(10..)]
        knows_leader_hints: Implied,
        #[versions(11..)]
        knows_transaction_abortable: Implied,
        /// Transactions v2: a transactional batch adds its partition to the transaction.
        #[versions(12..)]
        implies_add_partition: Implied,
        transactional_id: Option<String>,
        acks: i16,
        timeout_ms: i32,
        topics: ProduceTopics<ProducePartition>,
    }

    struct ProducePartition {
        partition: i32,
        /// One batch, undecoded.
        records: SharedBytes,
    }

    struct ProduceResponse {
        topics: ProduceTopics<ProducedPartition>,
        /// Clients that support it send nothing for this long.
        throttle_time_ms: i32,
        #[versions(10.., tag = 0)]
        node_endpoints: Vec<LeaderEndpoint>,
    }

    struct ProducedPartition {
        partition: i32,
        error_code: i16,
        base_offset: i64,
        log_append_time_ms: i64 = -1,
        #[versions(5..)]
        log_start_offset: i64 = -1,
        #[versions(8..)]
        record_errors: Vec<RecordError>,
        #[versions(8..)]
        error_message: Option<String>,
        #[versions(10.., tag = 0)]
        current_leader: LeaderHint,
    }

    /// The leader of a partition, for a client that may not know it (KIP-951).
    struct LeaderHint {
        leader_id: i32 = -1,
        leader_epoch: i32 = -1,
    }

    struct LeaderEndpoint {
        node_id: i32,
        host: String,
        port: i32,
        rack: Option<String>,
    }

    struct RecordError {
        batch_index: i32,
        message: Option<String>,
    }

    struct FetchRequest {
        #[versions(13..)]
        has_topic_ids: Implied,
        #[versions(0..=14)]
        replica_id: i32 = -1,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32,
        isolation_level: i8,
        #[versions(7..)]
        session_id: i32,
        #[versions(7..)]
        session_epoch: i32 = -1,
        topics: FetchTopics<FetchPartition>,
        #[versions(7..)]
        forgotten_topics: FetchTopics<i32>,
        #[versions(11..)]
        rack_id: Option<String>,
    }

    struct FetchPartition {
        partition: i32,
        #[versions(9..)]
        current_leader_epoch: i32 = -1,
        fetch_offset: i64,
        /// The leader epoch of the record before `fetch_offset`.
        #[versions(12..)]
        last_fetched_epoch: i32 = -1,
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
        topics: FetchTopics<FetchedPartition>,
    }

    struct FetchedPartition {
        partition: i32,
        error_code: i16,
        high_watermark: i64,
        last_stable_offset: i64,
        #[versions(5..)]
        log_start_offset: i64 = -1,
        aborted_transactions: Option<Vec<FetchedAbort>>,
        #[versions(11..)]
        preferred_read_replica: i32 = -1,
        records: ByteParts,
        /// The end of `last_fetched_epoch`, if the client claims to have read beyond it.
        #[versions(12.., tag = 0)]
        diverging_epoch: EpochEnd,
    }

    struct EpochEnd {
        epoch: i32 = -1,
        end_offset: i64 = -1,
    }

    struct FetchedAbort {
        producer_id: i64,
        first_offset: i64,
    }

    struct ListOffsetsRequest {
        #[versions(7..)]
        knows_max_timestamp: Implied,
        #[versions(8..)]
        knows_local_start: Implied,
        #[versions(9..)]
        knows_remote_end: Implied,
        #[versions(11..)]
        knows_pending_upload: Implied,
        replica_id: i32,
        #[versions(2..)]
        isolation_level: i8,
        topics: ByTopic<ListOffsetsPartition>,
        /// Limits reads of remote storage.
        #[versions(10..)]
        timeout_ms: i32,
    }

    struct ListOffsetsPartition {
        partition: i32,
        #[versions(4..)]
        current_leader_epoch: i32 = -1,
        /// See [`ListOffsetsRequest::query_of`].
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

    /// `OffsetForLeaderEpoch`.
    struct EpochEndsRequest {
        #[versions(3..)]
        replica_id: i32 = -2,
        topics: ByTopic<EpochEndPartition>,
    }

    struct EpochEndPartition {
        partition: i32,
        current_leader_epoch: i32,
        leader_epoch: i32,
    }

    struct EpochEndsResponse {
        throttle_time_ms: i32,
        topics: ByTopic<FoundEpochEnd>,
    }

    struct FoundEpochEnd {
        error_code: i16,
        partition: i32,
        leader_epoch: i32,
        end_offset: i64,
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
