"""Removes from responses what two servers cannot have in common: their ids, addresses, clocks and wording."""

import time

from .batches import decode_batches, encode_batch
from .subscriptions import decode_assignment

ID_KINDS = {
    "TopicId": "topic",
    "MemberId": "member",
    "Leader": "member",
    "ProducerId": "producer",
    "SessionId": "session",
}
DROPPED = {"ErrorMessage", "AcknowledgeErrorMessage", "Documentation", "ClusterId", "Port"}
TIMES = {"LogAppendTimeMs", "TransactionStartTimeMs", "Timestamp", "LastTimestamp"}
# The first of these that an element has identifies it in its list. Clients do not rely on the order.
KEYS = [
    "Name",
    "Topic",
    "TopicName",
    "TopicId",
    "GroupId",
    "TransactionalId",
    "ResourceName",
    "Key",
    "MemberId",
    "PartitionIndex",
    "Partition",
    "Index",
    "FirstOffset",
    "ProducerId",
]
STARTED_MS = int(time.time() * 1000)
ABSENT = "absent"


class Alias(str):
    """Stands for an id that each server chooses itself."""


class Aliases:
    """Numbers the ids of one server in the order of their appearance."""

    def __init__(self):
        self.by_id, self.ids = {}, {}
        self.chosen_by_client = {None, "", 0, -1}

    def resolve(self, value, field=None):
        """Returns a request with this server's ids, and with encoded batches."""
        if isinstance(value, Alias):
            return self.ids[value]
        if isinstance(value, list):
            return [self.resolve(item) for item in value]
        if isinstance(value, dict):
            resolved = {name: self.resolve(item, name) for name, item in value.items()}
            return encode_batch(resolved) if field == "Records" else resolved
        if field in ID_KINDS:
            self.chosen_by_client.add(value)
        return value

    def normalise(self, value, field=None):
        if field == "Records":
            return [self.normalise(batch) for batch in decode_batches(value or b"")]
        if field in ("Assignment", "MemberAssignment") and value and isinstance(value, bytes):
            value = decode_assignment(value)
        if field == "AcquiredRecords":
            # The division into ranges means nothing.
            offsets = [(offset, it) for it in value for offset in range(it["FirstOffset"], it["LastOffset"] + 1)]
            return [{"FirstOffset": offset, "DeliveryCount": it["DeliveryCount"]} for offset, it in offsets]
        if field in ("AbortedTransactions", "UserData") and not value:
            return []
        if field == "Responses" and all("Partitions" in it for it in value):
            value = merge_topics(value)
        if isinstance(value, dict):
            return {name: self.normalise(item, name) for name, item in value.items() if name not in DROPPED}
        if isinstance(value, list):
            # The order decides the aliases, and the aliases decide the order.
            return sorted((self.normalise(item) for item in sorted(value, key=key_of)), key=key_of)
        if field in ID_KINDS and value not in self.chosen_by_client:
            return self.alias(ID_KINDS[field], value)
        return "clock" if field in TIMES and value >= STARTED_MS else value

    def alias(self, kind, value):
        known = self.by_id.setdefault(kind, {})
        alias = known.setdefault(value, Alias(f"{kind}#{len(known)}"))
        self.ids[alias] = value
        return alias


def key_of(element):
    if isinstance(element, dict):
        element = next((element[key] for key in KEYS if element.get(key) not in (None, "")), "")
    return f"{element:03}" if isinstance(element, int) else element


def merge_topics(topics):
    """Kafka may list a topic again, for its refused partitions."""
    merged = {}
    for topic in topics:
        merged.setdefault(key_of(topic), topic | {"Partitions": []})["Partitions"] += topic["Partitions"]
    return list(merged.values())


def by_key(elements):
    keyed = {}
    for element in elements:
        key = key_of(element)
        while key in keyed:
            key += "'"
        keyed[key] = element
    return keyed


def differences(ours, theirs, path="", parents=({}, {})):
    """Yields the path of each difference, both values, and both structures that have them."""
    if ours == theirs:
        return
    if isinstance(ours, dict) and isinstance(theirs, dict):
        # The other fields would only repeat that the outcomes differ.
        names = ["ErrorCode"] if ours.get("ErrorCode") != theirs.get("ErrorCode") else ours | theirs
        for name in names:
            yield from differences(ours.get(name, ABSENT), theirs.get(name, ABSENT), f"{path}/{name}", (ours, theirs))
    elif isinstance(ours, list) and isinstance(theirs, list) and isinstance((ours + theirs)[0], dict):
        ours, theirs = by_key(ours), by_key(theirs)
        for key in ours | theirs:
            yield from differences(ours.get(key, ABSENT), theirs.get(key, ABSENT), f"{path}[{key}]", parents)
    else:
        yield path, ours, theirs, parents


def values_of(message, suffix):
    """Yields the values of all fields, at any depth, whose names end in `suffix`."""
    if isinstance(message, list):
        for item in message:
            yield from values_of(item, suffix)
    elif isinstance(message, dict):
        for name, value in message.items():
            yield from [value] if name.endswith(suffix) else values_of(value, suffix)


def errors_of(response):
    return set(values_of(response, "ErrorCode")) - {0}
