"""confluent-kafka. `confluent_kafka_client.py member` joins the group until it is killed or told to leave."""

import os
import signal
import subprocess
import sys
import threading
import time

from confluent_kafka import (
    OFFSET_END,
    Consumer,
    ConsumerGroupState,
    KafkaError,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic

SERVERS = {"bootstrap.servers": f"{os.environ['KAFKA_1']},{os.environ['KAFKA_2']}", "log_level": 2}
ADMIN = AdminClient(SERVERS)


def done(futures):
    return [future.result(30) for future in futures.values()]


def consume(topic=None, **settings):
    defaults = {
        "auto.offset.reset": "earliest",
        "session.timeout.ms": 6000,
        "heartbeat.interval.ms": 500,
        "partition.assignment.strategy": "cooperative-sticky",
        "enable.partition.eof": True,
        "group.id": "c",
    }
    settings = {name.replace("_", "."): value for name, value in settings.items()}
    consumer = Consumer(SERVERS | defaults | settings)
    if topic:
        consumer.subscribe([topic])
    return consumer


def read_until(consumer, condition):
    """Returns the records up to then by their places. `condition` gets the partitions that came to their end."""
    records, ended, end = {}, set(), time.monotonic() + 120
    while not condition(ended):
        assert time.monotonic() < end, "timeout"
        for record in consumer.consume(100, 0.1):
            if record.error():
                assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
                ended.add(record.partition())
            else:
                records[record.partition(), record.offset()] = record
    return records


def administration():
    done(ADMIN.create_topics([NewTopic(name, 1, 1, config={"retention.ms": "50000"}) for name in ["c-group", "c-x"]]))
    done(ADMIN.create_partitions([NewPartitions("c-group", 4)]))
    assert len(ADMIN.list_topics("c-group", timeout=10).topics["c-group"].partitions) == 4

    def resource(**changes):
        return [ConfigResource(ConfigResource.Type.TOPIC, "c-group", **changes)]

    def kept():
        [settings] = done(ADMIN.describe_configs(resource()))
        return settings["retention.ms"].value, settings["retention.bytes"].value

    assert kept() == ("50000", "-1")
    more = ConfigEntry("retention.bytes", "1000000", incremental_operation=AlterConfigOpType.SET)
    done(ADMIN.incremental_alter_configs(resource(incremental_configs=[more])))
    assert kept() == ("50000", "1000000")
    # The others get their usual values.
    done(ADMIN.alter_configs(resource(set_config={"retention.ms": "3600000"})))
    assert kept() == ("3600000", "-1")
    done(ADMIN.delete_topics(["c-x"]))
    assert "c-x" not in ADMIN.list_topics(timeout=10).topics


def groups():
    """A second member dies, a third one leaves. The offsets outlive the first one."""
    sent = set()
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"]:
        producer = Producer(SERVERS | {"compression.type": codec, "linger.ms": 20})
        for number in range(100):
            sent.add((b"%d" % number, codec.encode() * 100))
            producer.produce("c-group", codec * 100, str(number), headers=[("codec", codec), ("none", None)])
        assert producer.flush(30) == 0
    first = consume("c-group")
    records = read_until(first, lambda ended: len(ended) == 4)
    assert {(record.key(), record.value()) for record in records.values()} == sent and len(records) == 500
    assert all(dict(record.headers())["codec"] in record.value() for record in records.values())
    for farewell, code in [(signal.SIGKILL, -9), (signal.SIGTERM, 0)]:
        other = subprocess.Popen([sys.executable, __file__, "member"])
        read_until(first, lambda _: len(first.assignment()) == 2)
        other.send_signal(farewell)
        assert other.wait(30) == code
        read_until(first, lambda _: len(first.assignment()) == 4)
    [(partition, offset), some] = list(records.items())[333]
    [found] = first.offsets_for_times([TopicPartition("c-group", partition, some.timestamp()[1])], 30)
    assert 0 <= found.offset <= offset, found
    first.close()
    assert not read_until(consume("c-group"), lambda ended: len(ended) == 4), "the group began again"


def removal():
    """Of records, and of the offsets of a group. A group with members stays."""

    def listed():
        return "c" in [group.group_id for group in ADMIN.list_consumer_groups().result(30).valid]

    consumer = consume("c-group")
    read_until(consumer, lambda ended: len(ended) == 4)
    [group] = done(ADMIN.describe_consumer_groups(["c"]))
    [member] = group.members
    assert group.state == ConsumerGroupState.STABLE and len(member.assignment.topic_partitions) == 4, group.state
    try:
        done(ADMIN.delete_consumer_groups(["c"]))
        raise AssertionError("a group with members is gone")
    except KafkaException as error:
        assert error.args[0].code() == KafkaError.NON_EMPTY_GROUP, error
    consumer.close()
    assert listed()
    done(ADMIN.delete_consumer_groups(["c"]))
    assert not listed()
    # The end stands for all records.
    done(ADMIN.delete_records([TopicPartition("c-group", number, OFFSET_END) for number in range(3)]))
    left = read_until(consume("c-group"), lambda ended: len(ended) == 4)
    assert {partition for partition, _ in left} == {3}, "the group went on, or records are left"


def acknowledgements():
    """Records are there, whether their producer waits for one replica, or for nothing."""
    for acks in [0, 1]:
        producer = Producer(SERVERS | {"acks": acks})
        producer.produce("c-acks", str(acks))
        assert producer.flush(30) == 0
    consumer = consume("c-acks", group_id="c-acks")
    records = read_until(consumer, lambda _: sum(at.offset for at in consumer.position(consumer.assignment())) == 2)
    assert sorted(record.value() for record in records.values()) == [b"0", b"1"]


def across_losses():
    """An idempotent producer writes while each front end dies once. No offset may be out of range."""
    done(ADMIN.create_topics([NewTopic("c-losses", 2, 1)]))
    consumer = consume(auto_offset_reset="error")
    partitions = [TopicPartition("c-losses", number, 0) for number in range(2)]
    consumer.assign(partitions)
    producer, count, places = Producer(SERVERS | {"enable.idempotence": True}), 0, {}

    def note(error, record):
        assert not error, error
        places[int(record.value())] = record.partition(), record.offset()

    def write(_):
        nonlocal count
        for count in range(count + 1, count + 11):
            producer.produce("c-losses", str(count), partition=count % 2, on_delivery=note)
        producer.poll(0)
        return losses.poll() is not None

    losses = subprocess.Popen(["kafka_losses.sh"])
    records = read_until(consumer, write)
    assert producer.flush(60) == 0 and losses.returncode == 0
    records |= read_until(consumer, lambda _: sum(at.offset for at in consumer.position(partitions)) == count)
    # Offsets are dense, so nothing came twice or out of order.
    expected = {number: (number % 2, (number - 1) // 2) for number in range(1, count + 1)}
    assert {int(record.value()): place for place, record in records.items()} == expected
    # A delivery may lack its offset: see "Particular clients" in docs/compatibility.md.
    assert all(places[number] in (place, (place[0], None)) for number, place in expected.items()), places
    unplaced = sum(offset is None for _, offset in places.values())
    assert unplaced < count / 2, f"{unplaced} of {count} deliveries had no offset"


def member():
    leaves = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: leaves.set())
    consumer = consume("c-group")
    read_until(consumer, lambda _: leaves.is_set())
    consumer.close()


for check in [member] if sys.argv[1:] else [administration, groups, removal, acknowledgements, across_losses]:
    print(check.__name__, flush=True)
    check()
