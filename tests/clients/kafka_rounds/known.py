"""The differences that stay. tests/clients/README.md lists each of them, with its reason.

A rule gets the `request` and its `version`, the `path` of a field, the values `ours` and `theirs`, the two structures that
have them (`parents`), both `responses`, and the `facts` that the round has noted.

Not drawn, since Kafka's response depends on chance or time: the assignor `uniform`, subscriptions by pattern, topics
created on first use, retention and compaction. The rounds say where they avoid a documented difference.
"""

import dataclasses
import re
from collections.abc import Callable

from . import codes
from .normal import ABSENT, errors_of, values_of

# Sources of a setting.
CLUSTER_DEFAULT, STATIC, DEFAULT = 3, 4, 5
KAFKA_SETTINGS = {
    # Milonga's values.
    "group.min.session.timeout.ms": 1000,
    "group.initial.rebalance.delay.ms": 300,
    # Kafka would otherwise assign partitions and abort transactions at some later time.
    "group.consumer.assignment.interval.ms": 0,
    "group.share.assignment.interval.ms": 0,
    "group.consumer.assignor.offload.enable": "false",
    "group.share.assignor.offload.enable": "false",
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": 500,
}


@dataclasses.dataclass
class Known:
    """`fields` is a pattern for the API and the path; without one, the difference is noted where it is evened out."""

    name: str
    fields: str = ""
    applies: Callable = None
    ends_round: bool = False

    def explains(self, field, difference):
        return re.fullmatch(self.fields, field) and self.applies(difference)


def values(ours, *theirs):
    return lambda it: it.ours == ours and it.theirs in theirs


def is_page_longer(it):
    ours, theirs = it.responses
    missing = [topic["Name"] for topic in ours["Topics"] if topic["ErrorCode"]]
    return theirs["NextCursor"] and theirs["NextCursor"]["TopicName"] in missing


def is_surplus_batch(it):
    acquired = values_of(it.parents[1]["AcquiredRecords"], "FirstOffset")
    return it.ours == ABSENT and not any(
        it.theirs["FirstOffset"] <= offset <= it.theirs["LastOffset"] for offset in acquired
    )


def is_late_retry(it):
    ours, theirs = it.responses
    is_fenced = ours["ErrorCode"] in (codes.INVALID_PRODUCER_EPOCH, codes.PRODUCER_FENCED)
    return (
        is_fenced
        and "ProducerEpoch" in it.request
        and theirs["ProducerEpoch"] == it.request["ProducerEpoch"] + 1 == it.facts["used epoch"]
    )


def has_error(it):
    return all(parent.get("ErrorCode") for parent in it.parents)


BESIDE_AN_ERROR = [
    ".*AuthorizedOperations",
    "CreateTopics/Topics/Configs",
    "DescribeTransactions/TransactionStates/(ProducerId|ProducerEpoch|TransactionStartTimeMs)",
    "JoinGroup/ProtocolName",
    "ListTransactions/UnknownStateFilters",
    "OffsetFetch/Groups/Topics",
    "Produce/.*/LogStartOffset",
]

KNOWN = [
    Known("fields beside an error", "|".join(BESIDE_AN_ERROR), has_error),
    # Topics and settings.
    Known(
        "source of min.insync.replicas",
        ".*/Configs/(ConfigSource|Synonyms.*)",
        lambda it: "[min.insync.replicas]" in it.path and CLUSTER_DEFAULT in values_of(it.parents[1], "Source"),
    ),
    Known(
        "defaults among the synonyms",
        "DescribeConfigs/.*/Synonyms",
        lambda it: set(values_of([it.ours, it.theirs], "Source")) <= {STATIC, DEFAULT},
    ),
    Known(
        "settings of a missing topic",
        ".*AlterConfigs/Responses/ErrorCode",
        values(codes.UNKNOWN_TOPIC_OR_PARTITION, codes.INVALID_TOPIC, codes.INVALID_CONFIG),
    ),
    Known("missing topic behind a full page", "DescribeTopicPartitions/(Topics|NextCursor.*)", is_page_longer),
    Known(
        "spelling of a new topic's setting",
        "CreateTopics/Topics/Configs/Value",
        lambda it: (
            it.theirs in values_of(it.request, "Value") and it.ours.lstrip("0") == it.theirs.lower().replace(" ", "")
        ),
    ),
    Known(
        "KAFKA_SETTINGS",
        "DescribeConfigs/Results/Configs.*",
        lambda it: any(f"[{name.removeprefix('group.')}]" in it.path for name in KAFKA_SETTINGS),
    ),
    # Records and transactions.
    Known("gap in the sequence"),
    Known("records at fault", "Produce/.*/RecordErrors", lambda it: it.ours == ABSENT),
    Known("append time of a retry", "Produce/.*/LogAppendTimeMs", lambda it: it.ours == -1 and it.theirs != "clock"),
    Known("time of a marker", "DescribeProducers/.*/LastTimestamp", lambda it: it.theirs == "clock"),
    Known("new producer over an open transaction"),
    Known(
        "abort behind the fetched records",
        "Fetch/.*/AbortedTransactions",
        lambda it: it.ours == ABSENT and it.theirs["FirstOffset"] >= it.parents[1]["LastStableOffset"],
    ),
    Known(
        "fenced batch outside a transaction",
        "Produce/.*/ErrorCode",
        lambda it: (
            it.ours in (codes.INVALID_TXN_STATE, codes.TRANSACTION_ABORTABLE)
            and it.theirs == codes.INVALID_PRODUCER_EPOCH
            and it.version < 12
        ),
    ),
    Known(
        "new error code for an old version",
        "Produce/.*/ErrorCode",
        lambda it: values(codes.INVALID_TXN_STATE, codes.TRANSACTION_ABORTABLE)(it) and it.version < 11,
    ),
    Known("late retry of a producer's new epoch", "InitProducerId/.*", is_late_retry, ends_round=True),
    Known(
        "abort with nothing begun",
        "EndTxn/ErrorCode",
        lambda it: values(0, codes.INVALID_TXN_STATE)(it) and it.version < 5 and not it.request["Committed"],
    ),
    Known(
        "commit after an abort",
        "EndTxn/ErrorCode",
        lambda it: (
            values(codes.PRODUCER_FENCED, codes.INVALID_TXN_STATE)(it) and it.version >= 5 and it.request["Committed"]
        ),
    ),
    Known(
        "topic of the offsets", "DescribeTransactions/.*/Topics", lambda it: it.path.endswith("[__consumer_offsets]")
    ),
    Known(
        "start of an empty transaction",
        "DescribeTransactions/.*/TransactionStartTimeMs",
        lambda it: it.ours == -1 and it.parents[0]["TransactionState"] == "CompleteAbort",
    ),
    # Groups.
    Known(
        "assignment after an interrupted rebalance",
        "DescribeGroups/.*/MemberAssignment",
        lambda it: it.theirs == b"" and it.responses[1]["Groups"][0]["GroupState"] != "Stable",
    ),
    Known(
        "generation after an empty group changed its protocol",
        "JoinGroup/GenerationId",
        lambda it: it.theirs < it.ours and it.facts.get("kept while empty"),
        ends_round=True,
    ),
    Known(
        "leader for a restarted leader",
        "JoinGroup/Leader",
        lambda it: it.ours == "" and it.version < 9 and it.theirs == it.facts.get("replaced member"),
    ),
    Known(
        "assignment after a conversion",
        "DescribeGroups/.*/MemberAssignment/.*",
        lambda it: it.facts.get("was converted") and it.responses[1]["Groups"][0]["GroupState"] != "Stable",
    ),
    Known(
        "rack after joining without one",
        "ConsumerGroupDescribe/.*/RackId",
        lambda it: it.ours == it.facts["racks"][it.parents[0]["MemberId"]],
    ),
    Known(
        "heartbeat to a missing group",
        "ConsumerGroupHeartbeat/ErrorCode",
        values(codes.UNKNOWN_MEMBER_ID, codes.GROUP_ID_NOT_FOUND),
    ),
    Known(
        "commit of a replaced static member",
        "(Txn)?OffsetCommit/.*/ErrorCode",
        values(codes.FENCED_INSTANCE_ID, codes.UNKNOWN_MEMBER_ID),
    ),
    Known(
        "repeated assignment",
        ".*GroupHeartbeat/Assignment",
        lambda it: it.theirs is None and it.ours["TopicPartitions"] == it.facts.get("assigned"),
    ),
    Known("interval after leaving", ".*GroupHeartbeat/HeartbeatIntervalMs", lambda it: it.request["MemberEpoch"] < 0),
    Known(
        "static member joins again",
        "ConsumerGroupHeartbeat/ErrorCode",
        lambda it: values(0, codes.UNRELEASED_INSTANCE_ID)(it) and it.facts["is member"],
        ends_round=True,
    ),
    # Share groups.
    Known("leader without a change", "Share.*/CurrentLeader/.*", values(-1, 0)),
    Known(
        "partition without news",
        "ShareFetch/Responses",
        lambda it: it.theirs == ABSENT and not errors_of(it.ours) and not any(values_of(it.ours, "Records")),
    ),
    Known("batch without an acquired record", "ShareFetch/.*/Records", is_surplus_batch),
    Known(
        "late start offset",
        "DescribeShareGroupOffsets/.*/StartOffset",
        lambda it: it.facts["has fetched"] and it.theirs < it.ours,
    ),
    Known(
        "lag before the first acknowledgement",
        "DescribeShareGroupOffsets/.*/Lag",
        lambda it: it.facts["has fetched"] and it.theirs == -1,
    ),
    Known(
        "parts of records that failed often",
        "ShareFetch/.*Records",
        lambda it: max(values_of(list(it.parents), "DeliveryCount"), default=0) > it.facts["whole deliveries"],
        ends_round=True,
    ),
    Known("epochs of a share group", "ShareGroup.*Epoch", lambda it: it.ours > 0 and it.theirs > 0),
    Known(
        "acknowledgement of a record that is not held",
        "ShareAcknowledge/Responses/Partitions/ErrorCode",
        lambda it: values(codes.INVALID_RECORD_STATE, 0, codes.INVALID_REQUEST)(it) and it.facts.get("is not held"),
    ),
]
