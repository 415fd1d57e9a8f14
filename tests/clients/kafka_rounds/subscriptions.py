"""The subscriptions and assignments that classic consumers exchange, in version 0."""

import io

from harness.kafka_wire import Codec

CODEC = Codec({"fields": []}, 0)


def field(name, kind, **more):
    return {"name": name, "type": kind, "versions": "0+"} | more


VERSION, USER_DATA = field("Version", "int16"), field("UserData", "bytes", nullableVersions="0+", default="null")
SUBSCRIPTION = [VERSION, field("Topics", "[]string"), USER_DATA]
ASSIGNMENT = [
    VERSION,
    field("Topics", "[]Topic", fields=[field("Name", "string"), field("Partitions", "[]int32")]),
    USER_DATA,
]


def subscription(topics):
    return CODEC.encode(SUBSCRIPTION, {"Topics": topics})


def assignment(partitions):
    return CODEC.encode(ASSIGNMENT, {"Topics": [{"Name": name, "Partitions": it} for name, it in partitions.items()]})


def decode_assignment(data):
    return CODEC.decode(ASSIGNMENT, io.BytesIO(data))
