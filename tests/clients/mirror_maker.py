"""MirrorMaker 2 moves topics with records that are 30 days old from a real Kafka. After a cleanup they are whole, and have
the settings of their source. Then both systems judge the same values of all topic settings.

    mirror_maker.py JARS_OF_KAFKA JARS_OF_MIRROR_MAKER
"""

import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from harness.apache_kafka import java, single_broker

FOLDER = Path(os.environ["WORK"]) / "mirror_maker"
LONG_AGO_MS = int(time.time() - 30 * 24 * 3600) * 1000
# Time, key and value. Keys repeat, so a compaction that comes too early is noticed.
RECORDS = [(LONG_AGO_MS + number, b"%d" % (number % 5), b"%d" % number) for number in range(10)]
DISTINCT = [(time_ms, value, value) for time_ms, _, value in RECORDS]
MOVED = {
    "move-forever": ({"retention.ms": "-1", "compression.zstd.level": "6"}, RECORDS),
    "move-compacted": ({"cleanup.policy": "compact", "remote.storage.enable": "false"}, DISTINCT),
    "move-lagging": ({"cleanup.policy": "compact", "min.compaction.lag.ms": "31536000000"}, RECORDS),
}
VALUES = ["", "abc", "-131073", "-3", "-2", "-1", "0", "0.5", "1", " 2 ", "+3", "4", "9", "10", "17", "18", "22", "23",
          "1048575", "1048576", "2147483639", "2147483647", "2147483648", "9223372036854775807", "9223372036854775808",
          "TRUE", "false", "zstd", "ZSTD", "none", "compact, delete", "delete,delete", "delete,", "CreateTime",
          "LogAppendTime", "*", "0:1, 1:2", "*,0:1"]
# Milonga refuses some values of these that Kafka accepts.
LIMITED = {"max.message.bytes", "min.insync.replicas"}


class System:
    def __init__(self, servers):
        self.servers = servers
        self.options = {"bootstrap.servers": servers, "log_level": 2}
        self.admin = AdminClient(self.options)

    def create(self, topic, settings, records=()):
        self.admin.create_topics([NewTopic(topic, 1, 1, config=settings)], request_timeout=120)[topic].result()
        producer = Producer(self.options | {"enable.idempotence": True})
        for time_ms, key, value in records:
            producer.produce(topic, value, key, timestamp=time_ms)
        assert producer.flush(60) == 0

    def settings(self, topic):
        [found] = self.admin.describe_configs([ConfigResource("topic", topic)]).values()
        return {name: entry.value for name, entry in found.result().items()}

    def refusals(self, name):
        """The error for each of the values, or None."""
        topics = [NewTopic(f"dry-{number}", 1, 1, config={name: value}) for number, value in enumerate(VALUES)]
        answers = self.admin.create_topics(topics, validate_only=True)
        return [answers[topic.topic].exception() for topic in topics]

    def read(self, topic):
        """The records, or None if there is no such topic."""
        if topic not in self.admin.list_topics(timeout=30).topics:
            return None
        options = {"group.id": "move", "enable.partition.eof": True, "enable.auto.commit": False,
                   "auto.offset.reset": "earliest"}
        with contextlib.closing(Consumer(self.options | options)) as consumer:
            consumer.assign([TopicPartition(topic, 0, 0)])
            records = []
            while not (record := consumer.poll(60)).error():
                records.append((record.timestamp()[1], record.key(), record.value()))
            assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
        return records


def wait_for(what, condition):
    print(what, flush=True)
    end = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < end, f"timeout: {what}"
        time.sleep(1)


@contextlib.contextmanager
def running(jars, main_class, config):
    with config.with_suffix(".log").open("w") as log:
        with subprocess.Popen(java(jars, main_class, config), stdout=log, stderr=log) as process:
            try:
                yield
            finally:
                process.kill()


def mirror_maker(jars):
    """The refused topic gets a task of its own, since its task waits for it."""
    config = FOLDER / "mirror.properties"
    config.write_text(f"""
        clusters=kafka,milonga
        kafka.bootstrap.servers={source.servers}
        milonga.bootstrap.servers={target.servers}
        kafka->milonga.enabled=true
        kafka->milonga.topics=move-.*
        replication.policy.class=org.apache.kafka.connect.mirror.IdentityReplicationPolicy
        tasks.max={len(MOVED) + 1}
        emit.heartbeats.enabled=false
        sync.topic.acls.enabled=false
        sync.topic.configs.interval.seconds=10
        offset-syncs.topic.replication.factor=1""")
    return running(jars, "org.apache.kafka.connect.mirror.MirrorMaker", config)


def move():
    for topic, (settings, records) in MOVED.items():
        source.create(topic, settings, records)
    source.create("move-refused", {"retention.ms": "-1", "max.message.bytes": "50000000"}, RECORDS)
    with mirror_maker(sys.argv[2]):
        for topic, (_, records) in MOVED.items():
            wait_for(f"the copy of {topic}", lambda: target.read(topic) == records)
        # Topics with the default retention show that a cleanup has run. Each front end leads some of them.
        expiring = [f"old-{number}" for number in range(8)]
        for topic in expiring:
            target.create(topic, {}, RECORDS)
        time.sleep(60)
        wait_for("a cleanup", lambda: not any(map(target.read, expiring)))

        for topic, (_, records) in MOVED.items():
            assert target.read(topic) == records, (topic, target.read(topic))
            assert target.settings(topic) == source.settings(topic), (topic, target.settings(topic))
        assert target.read("move-refused") is None, "it was created with the defaults"
        target.create("move-refused", {"retention.ms": "-1"})
        wait_for("the copy of the refused topic", lambda: target.read("move-refused") == RECORDS)


def compare_validation():
    differences = []
    for name in source.settings("move-forever"):
        for value, theirs, ours in zip(VALUES, source.refusals(name), target.refusals(name)):
            assert not ours or name in str(ours), ours
            if bool(theirs) != bool(ours) and not (ours and name in LIMITED):
                differences.append(f"{name}={value}: Kafka: {theirs}; Milonga: {ours}")
    assert not differences, "\n".join(differences)


FOLDER.mkdir()
with single_broker(sys.argv[1], FOLDER) as address:
    source = System(address)
    target = System(f"{os.environ['KAFKA_1']},{os.environ['KAFKA_2']}")
    move()
    compare_validation()
