"""The bank of `bank.py`: its keys, topics and groups.

A transfer makes an *entry* for each of two accounts. An entry is both the new value of the account's key and a record
with that key. For each partition, each group keeps a *total* of the records below its offset.
"""

import collections
import contextlib
import json

from confluent_kafka import OFFSET_INVALID, IsolationLevel, KafkaException, TopicPartition
from confluent_kafka.admin import OffsetSpec
from harness.etcd import prefix_range, rpc

PREFIX = b"/bank/"
ACCOUNTS = [f"/bank/accounts/{number}" for number in range(24)]
OPENING_ENTRY = {"balance": 1000, "number": 0}
EMPTY_TOTAL = {"offset": 0, "records": 0, "sum": 0}

TOPIC, PARTITIONS, FEED = "transfers", 4, "bank-keys"
WAYS = ["etcd", "kafka", "http", "command", "rust"]
GROUPS = ["by-steps", "by-feed"]

Change = collections.namedtuple("Change", "revision key value")


def total_key(group, partition):
    return f"/bank/totals/{group}/{partition}"


def offset_key(group, partition):
    return f"milonga:offset/{TOPIC}/{partition}/{group}"


def read_state(etcd):
    """Reads all keys and offsets in one transaction. Returns its revision, the keys' last changes, and the offsets."""
    ranges = [{"key": offset_key(group, it).encode()} for group in GROUPS for it in range(PARTITIONS)]
    gets = [{"request_range": it} for it in [prefix_range(PREFIX), *ranges]]
    answer = etcd.kv.Txn(rpc.TxnRequest(success=gets), etcd.timeout)

    keys, *found = (it.response_range.kvs for it in answer.responses)
    offsets = {pair.key.decode(): int(pair.value) for pairs in found for pair in pairs}
    return answer.header.revision, [as_change(pair) for pair in keys], offsets


def as_change(pair):
    return Change(pair.mod_revision, pair.key.decode(), json.loads(pair.value))


def read_ends(kafka, isolation="READ_UNCOMMITTED"):
    """Returns the end of each partition, or None during an outage."""
    asked = {TopicPartition(TOPIC, it): OffsetSpec.latest() for it in range(PARTITIONS)}
    answers = kafka.admin.list_offsets(asked, isolation_level=IsolationLevel[isolation], request_timeout=3)
    with contextlib.suppress(KafkaException):
        ends = [answers[it].result().offset for it in asked]
        # librdkafka can return this for some partitions instead of an error.
        return None if OFFSET_INVALID in ends else ends
