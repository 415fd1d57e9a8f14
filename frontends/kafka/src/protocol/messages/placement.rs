//! Messages about the disks, leaders and replicas of partitions. Pure.

use milonga_store::topics::names::ByTopic;

use crate::protocol::schema::messages;

messages! {
    struct DescribeLogDirsRequest {
        /// Null asks for all partitions.
        topics: Option<ByTopic<i32>>,
    }

    struct DescribeLogDirsResponse {
        throttle_time_ms: i32,
        #[versions(3..)]
        error_code: i16,
        results: Vec<DescribedLogDir>,
    }

    struct DescribedLogDir {
        error_code: i16,
        log_dir: String,
        topics: ByTopic<PartitionSize>,
        #[versions(4..)]
        total_bytes: i64 = -1,
        #[versions(4..)]
        usable_bytes: i64 = -1,
        #[versions(5..)]
        is_cordoned: bool,
    }

    struct PartitionSize {
        partition: i32,
        size_bytes: i64,
        offset_lag: i64,
        is_future: bool,
    }

    struct ElectLeadersRequest {
        #[versions(1..)]
        election_type: i8,
        /// Null asks for all partitions that need an election.
        topics: Option<ByTopic<i32>>,
        timeout_ms: i32,
    }

    struct ElectLeadersResponse {
        throttle_time_ms: i32,
        #[versions(1..)]
        error_code: i16,
        topics: ByTopic<PlacementOutcome>,
    }

    struct PlacementOutcome {
        partition: i32,
        error_code: i16,
        error_message: Option<String>,
    }

    struct AlterPartitionReassignmentsRequest {
        timeout_ms: i32,
        #[versions(1..)]
        allow_replication_factor_change: bool = true,
        topics: ByTopic<Reassignment>,
    }

    struct Reassignment {
        partition: i32,
        /// Null cancels a reassignment.
        replicas: Option<Vec<i32>>,
    }

    struct AlterPartitionReassignmentsResponse {
        throttle_time_ms: i32,
        #[versions(1..)]
        allow_replication_factor_change: bool = true,
        error_code: i16,
        error_message: Option<String>,
        topics: ByTopic<PlacementOutcome>,
    }

    struct ListPartitionReassignmentsRequest {
        timeout_ms: i32,
        topics: Option<ByTopic<i32>>,
    }

    struct ListPartitionReassignmentsResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        topics: ByTopic<OngoingReassignment>,
    }

    struct OngoingReassignment {
        partition: i32,
        replicas: Vec<i32>,
        adding_replicas: Vec<i32>,
        removing_replicas: Vec<i32>,
    }
}
