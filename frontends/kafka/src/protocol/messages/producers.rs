//! Messages with which tools inspect producers and their transactions. Pure.

use milonga_store::topics::names::ByTopic;

use crate::protocol::schema::messages;

messages! {
    struct DescribeProducersRequest {
        topics: ByTopic<i32>,
    }

    struct DescribeProducersResponse {
        throttle_time_ms: i32,
        topics: ByTopic<PartitionProducers>,
    }

    struct PartitionProducers {
        partition: i32,
        error_code: i16,
        error_message: Option<String>,
        active_producers: Vec<ActiveProducer>,
    }

    struct ActiveProducer {
        producer_id: i64,
        producer_epoch: i32,
        last_sequence: i32,
        last_timestamp: i64,
        coordinator_epoch: i32,
        current_txn_start_offset: i64,
    }

    struct DescribeTransactionsRequest {
        transactional_ids: Vec<String>,
    }

    struct DescribeTransactionsResponse {
        throttle_time_ms: i32,
        transactions: Vec<DescribedTransaction>,
    }

    struct DescribedTransaction {
        error_code: i16,
        transactional_id: String,
        state: String,
        timeout_ms: i32,
        start_time_ms: i64 = -1,
        producer_id: i64 = -1,
        producer_epoch: i16 = -1,
        topics: ByTopic<i32>,
    }

    struct ListTransactionsRequest {
        /// An empty filter lets all pass.
        state_filters: Vec<String>,
        producer_id_filters: Vec<i64>,
        /// Asks for transactions that have lasted longer, in milliseconds.
        #[versions(1..)]
        duration_filter: i64 = -1,
        #[versions(2..)]
        transactional_id_pattern: Option<String>,
    }

    struct ListTransactionsResponse {
        throttle_time_ms: i32,
        error_code: i16,
        unknown_state_filters: Vec<String>,
        transactions: Vec<ListedTransaction>,
    }

    struct ListedTransaction {
        transactional_id: String,
        producer_id: i64,
        state: String,
    }
}
