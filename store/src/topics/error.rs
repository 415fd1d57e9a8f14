//! Errors with Kafka's codes. Clients act on the codes alone.

use milonga_client::Unavailable;
use milonga_objects::limits::{Limit, LimitError};
use milonga_objects::{DecideError, PlayError, TransactError, UpdateError};
use milonga_wire::Refusal;
use serde::{Deserialize, Serialize};

/// A refused request, or a part of one, with its error code.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
#[repr(i16)]
pub enum KafkaError {
    /// The offset lies below the log start offset, or above the high watermark.
    OffsetOutOfRange = 1,
    /// The checksum of a batch is wrong, or it has another form, or the archive has lost it.
    CorruptBatch = 2,
    /// The topic or the partition does not exist.
    UnknownTopic = 3,
    /// The outcome is unknown. Clients repeat the request.
    TimedOut = 7,
    /// A batch, or another update, exceeds its size limit.
    BatchTooLarge = 10,
    /// The group is coordinated by another front end.
    NotCoordinator = 16,
    /// The name of the topic is invalid, or the topic cannot be used in this way.
    InvalidTopic = 17,
    /// Nothing was written, since the log did not take it, or the producer's batch before it.
    /// Clients repeat the request.
    NotWritten = 6,
    /// The group has a newer generation, or another one.
    IllegalGeneration = 22,
    /// The member's protocols do not fit those of its group.
    InconsistentProtocol = 23,
    /// The name of the group is empty or too long.
    InvalidGroup = 24,
    /// The group has no such member.
    UnknownMember = 25,
    /// The session timeout is outside of its bounds.
    InvalidSessionTimeout = 26,
    /// The member must join again.
    RebalanceInProgress = 27,
    /// The client lacks a right to the topic.
    TopicForbidden = 29,
    /// The client lacks a right to the group.
    GroupForbidden = 30,
    /// The client, or its front end, lacks a right to the cluster.
    ClusterForbidden = 31,
    /// The version of the request is not served, or does not allow what it asks for.
    UnsupportedVersion = 35,
    /// A topic already has this name.
    TopicExists = 36,
    /// The topic cannot have this number of partitions.
    InvalidPartitions = 37,
    /// A setting is unknown, or its value is refused.
    InvalidConfig = 40,
    /// The request can be decoded, but breaks a rule of the protocol.
    InvalidRequest = 42,
    /// A batch of the producer is missing, and will not come (KAFKA-10).
    OutOfOrderSequence = 45,
    /// A later producer has fenced this one.
    InvalidProducerEpoch = 47,
    /// The group is still in use.
    NonEmptyGroup = 68,
    /// No group of the expected kind has this name.
    GroupNotFound = 69,
    /// The client joins again with the id that it gets.
    MemberIdRequired = 79,
    /// Another member with the same instance id has fenced this one.
    FencedInstance = 82,
    /// The log cannot be read now. Clients repeat the request.
    NotReadable,
    /// The producer has no transaction, or another one.
    InvalidTransactionState = 48,
    /// No producer with this transactional id has this producer id.
    UnknownProducer = 49,
    /// The metadata of an offset exceeds its size limit.
    MetadataTooLarge = 12,
    /// A transaction is about to change the offset.
    UnstableOffset = 88,
    /// `acks` must be -1, 0 or 1.
    InvalidAcks = 21,
    /// A record of a compacted topic has no key, a compressed one is too large for its topic, or a
    /// request has several batches for a partition.
    InvalidRecord = 87,
    /// The topic's `cleanup.policy` does not allow it, or a limit would be exceeded.
    PolicyViolation = 44,
    /// The transaction timeout is outside of its bounds.
    InvalidTransactionTimeout = 50,
    /// Nothing was written, since the disk of a log unit is full. Clients repeat the request.
    DiskFull = 56,
    /// Nothing was written, since the log makes fewer copies than the topic demands.
    NotEnoughReplicas = 19,
    /// The time of a record is further from the present than its topic allows.
    InvalidTimestamp = 32,
    /// No topic has this id, or it was deleted.
    UnknownTopicId = 100,
    /// The client has asked for Kafka's controllers.
    MismatchedEndpointType = 114,
    /// A member of the group subscribes to the topic, so its offsets cannot be deleted.
    SubscribedToTopic = 86,
    /// The client's leader epoch is below the partition's.
    FencedLeaderEpoch = 74,
    /// The client's leader epoch is above the partition's.
    UnknownLeaderEpoch = 75,
    /// This front end does not have the fetch session. Clients begin another.
    UnknownFetchSession = 70,
    /// A request of the fetch session was lost or repeated. Clients begin another.
    InvalidFetchSessionEpoch = 71,
    /// A fetch session names its topics either by name or by id.
    FetchSessionTopicId = 106,
    /// The replication factor is invalid, or exceeds the copies that the log keeps.
    InvalidReplicationFactor = 38,
    /// The assignment of replicas is invalid, or would move copies.
    InvalidReplicaAssignment = 39,
    /// The name, password or token is wrong.
    LoginFailed = 58,
    /// The partition already has its preferred leader.
    ElectionNotNeeded = 84,
    /// The partition has no reassignment to cancel.
    NoReassignmentInProgress = 85,
    /// The user has no password.
    ResourceNotFound = 91,
    /// The client has reached another cluster or front end than it expects.
    RebootstrapRequired = 129,
    /// Nothing was done for this part of a request, since another part was refused.
    NotAttempted = 55,
    /// The client may not use transactions.
    TransactionForbidden = 53,
    /// Like [`Self::InvalidProducerEpoch`], from a coordinator to a client that knows this code.
    ProducerFenced = 90,
    /// The producer must abort its transaction, and may then go on.
    TransactionAbortable = 120,
    /// The transactional id is unknown.
    TransactionNotFound = 105,
    /// The pattern is malformed or too large.
    InvalidRegularExpression = 128,
    /// The group would exceed a limit on its members or their subscriptions.
    GroupTooLarge = 81,
    /// The member must give up its partitions, and join again.
    FencedMemberEpoch = 110,
    /// Another member with the same instance id has not left yet.
    UnreleasedInstance = 111,
    /// No assignor has this name.
    UnsupportedAssignor = 112,
    /// The member's epoch is not valid for its offsets. It repeats the request with its next one.
    StaleMemberEpoch = 113,
    /// The member of a share group does not hold a record that it acknowledges.
    InvalidRecordState = 121,
    /// This front end does not have the share session. Clients begin another.
    UnknownShareSession = 122,
    /// A request of the share session was lost or repeated. Clients begin another.
    InvalidShareSessionEpoch = 123,
    /// This front end has reached its limit of share sessions.
    TooManyShareSessions = 133,
    /// The SASL mechanism is not offered.
    UnsupportedMechanism = 33,
    /// A request of SASL is out of its order.
    IllegalSaslState = 34,
    /// The request names a user or a credential twice.
    DuplicateResource = 92,
    /// The SCRAM credential is invalid.
    UnacceptableCredential = 93,
    /// Kafka's `UNKNOWN_PRODUCER_ID`. A client that does not know [`Self::TransactionAbortable`]
    /// aborts after this error of a commit, and goes on with its next epoch.
    ProducerStateLost = 59,
    /// The batch was written, but has fewer copies than its topic demands. Clients repeat it.
    NotEnoughReplicasAfterAppend = 20,
    /// The offsets would take the user beyond its limit for groups.
    CommitTooLarge = 28,
    /// The user has lately changed too much. Clients repeat the request after a pause.
    CoordinatorBusy = 14,
    /// The records are in the archive, whose store fails. Clients repeat the request.
    ArchiveFailed = -2,
    /// The records are in the archive, which has not answered in time. It goes on, and keeps them.
    ArchiveLate = -3,
}

/// A refusal with a message, which clients and admin tools show.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AdminError {
    /// The error whose code the client gets.
    pub error: KafkaError,
    /// An explanation for people.
    pub message: Option<String>,
}

impl From<KafkaError> for AdminError {
    fn from(error: KafkaError) -> Self {
        let message = None;
        Self { error, message }
    }
}

impl From<LimitError> for AdminError {
    fn from(refusal: LimitError) -> Self {
        // Recent updates fade by themselves, so the client should try again.
        let error = if refusal.limit == Limit::UpdateBytes {
            KafkaError::NotWritten
        } else {
            KafkaError::PolicyViolation
        };
        error.because(refusal.to_string())
    }
}

impl AdminError {
    /// The error code of an outcome, 0 for success, and its message.
    pub fn code_and_message(outcome: Result<(), Self>) -> (i16, Option<String>) {
        match outcome {
            Ok(()) => (0, None),
            Err(refusal) => (refusal.error.code(), refusal.message),
        }
    }
}

impl KafkaError {
    /// This error with a message.
    pub fn because(self, message: String) -> AdminError {
        AdminError {
            error: self,
            message: Some(message),
        }
    }

    /// The error code in responses.
    pub fn code(self) -> i16 {
        match self {
            // Clients look for another front end, and repeat the request there.
            Self::NotReadable | Self::DiskFull => Self::NotWritten as i16,
            Self::ArchiveFailed | Self::ArchiveLate => Self::DiskFull as i16,
            other => other as i16,
        }
    }

    /// The code of a result for a producer, which may be too old to know storage errors.
    pub fn produce_code_of<T>(result: &Result<T, Self>, knows_storage_errors: bool) -> i16 {
        match result {
            Err(Self::DiskFull) if knows_storage_errors => Self::DiskFull as i16,
            other => Self::code_of(other),
        }
    }

    /// The code of a result for requests about groups and transactions. Their clients retry only on
    /// coordinator errors.
    pub fn group_code_of<T>(result: &Result<T, Self>) -> i16 {
        match result {
            Err(
                Self::NotReadable
                | Self::NotWritten
                | Self::DiskFull
                | Self::TimedOut
                | Self::ArchiveFailed
                | Self::ArchiveLate,
            ) => 15,
            other => Self::code_of(other),
        }
    }

    /// The code of a result for reads of committed offsets, which clients retry on even fewer
    /// codes.
    pub fn offsets_code_of<T>(result: &Result<T, Self>) -> i16 {
        match result {
            Err(Self::NotReadable) => 14,
            other => Self::group_code_of(other),
        }
    }

    /// The code of a result, 0 for success.
    pub fn code_of<T>(result: &Result<T, Self>) -> i16 {
        result.as_ref().err().map_or(0, |error| error.code())
    }
}

impl From<PlayError> for KafkaError {
    fn from(error: PlayError) -> Self {
        tracing::debug!(%error, "the log cannot be read");
        match error {
            PlayError::Unavailable(Unavailable::Archive(_)) => Self::ArchiveFailed,
            _ => Self::NotReadable,
        }
    }
}

impl From<TransactError<Self>> for KafkaError {
    fn from(error: TransactError<Self>) -> Self {
        match error {
            TransactError::Body(error) => error,
            TransactError::Play(error) => error.into(),
            TransactError::Update(error) => DecideError::from(error).into(),
            TransactError::Conflict(_) => Self::NotWritten,
            TransactError::Undecided { .. } => Self::TimedOut,
        }
    }
}

impl From<DecideError> for KafkaError {
    fn from(error: DecideError) -> Self {
        match error {
            DecideError::Update(UpdateError::TooLarge { .. } | UpdateError::TooMany { .. }) => {
                Self::BatchTooLarge
            }
            DecideError::Update(UpdateError::NotAppended(Unavailable::Refused(
                _,
                Refusal::WrongRole { .. },
            ))) => Self::ClusterForbidden,
            DecideError::Update(
                UpdateError::NotAppended(Unavailable::Refused(_, Refusal::DiskFull))
                | UpdateError::TableFull { .. },
            ) => Self::DiskFull,
            DecideError::Update(UpdateError::Removed) => Self::NotWritten,
            DecideError::Update(UpdateError::NotAppended(why)) => {
                tracing::debug!(%why, "a write was refused");
                Self::NotWritten
            }
            DecideError::Update(UpdateError::Unknown { .. } | UpdateError::Unresolved(_))
            | DecideError::Undecided { .. } => {
                tracing::debug!(%error, "an outcome is unknown");
                Self::TimedOut
            }
        }
    }
}
