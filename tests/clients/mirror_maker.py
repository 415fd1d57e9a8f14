"""Follows docs/moving-from-kafka.md from a real Kafka, while a machine is killed. Records that are 30 days old outlast a
cleanup, topics have the settings of their source, and groups go on where they were. Then both systems judge the same
values of all topic settings.

    machines.sh run python mirror_maker.py JARS_OF_KAFKA JARS_OF_MIRROR_MAKER JARS_OF_TOOLS
"""

import contextlib
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

from harness.apache_kafka import java, single_broker

KAFKA_JARS, MIRROR_JARS, TOOL_JARS = sys.argv[1:]
TOOLS = {
    "connect-mirror-maker": (MIRROR_JARS, "org.apache.kafka.connect.mirror.MirrorMaker"),
    "kafka-configs": (TOOL_JARS, "org.apache.kafka.tools.ConfigCommand"),
    "kafka-console-consumer": (TOOL_JARS, "org.apache.kafka.tools.consumer.ConsoleConsumer"),
    "kafka-consumer-groups": (TOOL_JARS, "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand"),
}
TLS = {
    "security.protocol": "ssl",
    "ssl.ca.location": "data/certs/ca.pem",
    "ssl.certificate.location": "data/certs/mover.pem",
    "ssl.key.location": "data/certs/mover.key",
}
LONG_AGO_MS = int(time.time() - 30 * 24 * 3600) * 1000
# Time, key and value. Keys repeat, so a compaction that comes too early is noticed.
RECORDS = [(LONG_AGO_MS + number, b"%d" % (number % 5), b"%d" % number) for number in range(10)]
DISTINCT = [(time_ms, value, value) for time_ms, _, value in RECORDS]
ORDERS = [(LONG_AGO_MS + number, b"order", b"%d" % number) for number in range(601)]
MOVED = {
    # It inherits its retention from the broker.
    "shop-orders": ({}, ORDERS[:200]),
    "shop-forever": ({"retention.ms": "-1", "compression.zstd.level": "6"}, RECORDS),
    "shop-compacted": ({"cleanup.policy": "compact", "remote.storage.enable": "false"}, DISTINCT),
    "shop-lagging": ({"cleanup.policy": "compact", "min.compaction.lag.ms": "31536000000"}, RECORDS),
}
VALUES = [
    "",
    "abc",
    "-131073",
    "-3",
    "-2",
    "-1",
    "0",
    "0.5",
    "1",
    " 2 ",
    "+3",
    "4",
    "9",
    "10",
    "17",
    "18",
    "22",
    "23",
    "1048575",
    "1048576",
    "2147483639",
    "2147483647",
    "2147483648",
    "9223372036854775807",
    "9223372036854775808",
    "TRUE",
    "false",
    "zstd",
    "ZSTD",
    "none",
    "compact, delete",
    "delete,delete",
    "delete,",
    "CreateTime",
    "LogAppendTime",
    "*",
    "0:1, 1:2",
    "*,0:1",
]
# Milonga refuses some values of these that Kafka accepts.
LIMITED = {"max.message.bytes", "min.insync.replicas"}


class System:
    def __init__(self, servers, options):
        self.options = {"bootstrap.servers": servers, "log_level": 2} | options
        self.admin = AdminClient(self.options)

    def create(self, topic, settings, records=()):
        self.admin.create_topics([NewTopic(topic, 1, 1, config=settings)], request_timeout=120)[topic].result()
        self.write(topic, records)

    def write(self, topic, records):
        producer = Producer(self.options | {"enable.idempotence": True})
        for time_ms, key, value in records:
            producer.produce(topic, value, key, timestamp=time_ms)
        assert producer.flush(60) == 0

    def write_aborted(self, topic):
        producer = Producer(self.options | {"transactional.id": "aborting"})
        producer.init_transactions(120)
        producer.begin_transaction()
        producer.produce(topic, "aborted")
        assert producer.flush(60) == 0
        producer.abort_transaction(60)

    def consumer(self, group):
        options = {
            "group.id": group,
            "enable.partition.eof": True,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
        }
        return contextlib.closing(Consumer(self.options | options))

    def commit(self, group, topic, offset):
        with self.consumer(group) as consumer:
            consumer.commit(offsets=[TopicPartition(topic, 0, offset)], asynchronous=False)

    def settings(self, topic):
        [found] = self.admin.describe_configs([ConfigResource("topic", topic)]).values()
        return {name: entry.value for name, entry in found.result().items()}

    def refusals(self, name):
        """The error for each of the values, or None."""
        topics = [NewTopic(f"dry-{number}", 1, 1, config={name: value}) for number, value in enumerate(VALUES)]
        answers = self.admin.create_topics(topics, validate_only=True)
        return [answers[topic.topic].exception() for topic in topics]

    def read(self, topic, group="new"):
        """The records behind the offset of the group, or None if there is no such topic."""
        if topic not in self.admin.list_topics(timeout=30).topics:
            return None
        with self.consumer(group) as consumer:
            consumer.assign([TopicPartition(topic, 0)])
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


class Guide:
    """A shell that runs the steps of the page."""

    def __init__(self, kafka_address):
        for name, (jars, main_class) in TOOLS.items():
            Path("bin", name).write_text(f'#!/bin/sh\nexec {shlex.join(java(jars, main_class))} "$@"\n')
            Path("bin", name).chmod(0o755)
        self.kafka_address = kafka_address
        with open("guide.log", "w") as log:
            self.shell = subprocess.Popen(
                ["bash", "-euo", "pipefail"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True
            )

    def step(self, heading):
        print(heading, flush=True)
        commands = subprocess.check_output(["guide.sh", "moving-from-kafka", heading], text=True)
        return self.run(commands.replace("10.0.1.1:9092", self.kafka_address))

    def run(self, commands):
        print(f"{{ {commands}\n}} >step.out </dev/null; echo done", file=self.shell.stdin, flush=True)
        is_done = self.shell.stdout.readline()
        output = Path("step.out").read_text()
        assert is_done, output + Path("guide.log").read_text()[-2000:]
        return output


def copy():
    for topic, (settings, records) in MOVED.items():
        source.create(topic, settings, records)
    source.create("shop-refused", {"max.message.bytes": "50000000"}, RECORDS)
    for group in "finished", "behind":
        source.commit(group, "shop-orders", 150)
    guide.step("Give each topic its own retention")
    guide.step("Start MirrorMaker")
    for topic, (_, records) in MOVED.items():
        wait_for(f"the copy of {topic}", lambda: target.read(topic) == records)

    assert target.read("shop-refused") is None, "it was created with the defaults"
    guide.run("at_kafka kafka-configs --alter --topic shop-refused --delete-config max.message.bytes")
    target.create("shop-refused", {"retention.ms": source.settings("shop-refused")["retention.ms"]})
    wait_for("the copy of the refused topic", lambda: target.read("shop-refused") == RECORDS)


def copy_during_a_kill():
    source.write_aborted("shop-orders")
    source.write("shop-orders", ORDERS[200:400])
    subprocess.run(["machines.sh", "kill", "2"], check=True)
    source.write("shop-orders", ORDERS[400:600])
    subprocess.run(["machines.sh", "start", "2"], check=True)
    wait_for("the later orders", lambda: target.read("shop-orders") == ORDERS[:600])


def cut_over():
    # The aborted record and its marker have offsets, too.
    source.commit("finished", "shop-orders", 602)
    wait_for("the offset of a group", lambda: target.read("shop-orders", "finished") == [])
    groups = guide.step("Stop the applications")
    assert len(re.findall(r"^finished +shop-orders +0 +\d+ +\d+ +[01] ", groups, re.MULTILINE)) == 2, groups
    theirs, ours = guide.step("Compare the records").splitlines()
    assert theirs == ours and not ours.endswith(" 0"), (theirs, ours)
    guide.step("Switch over")
    guide.run("wait")

    target.write("shop-orders", ORDERS[600:])
    assert target.read("shop-orders", "finished") == ORDERS[600:]
    unread = target.read("shop-orders", "behind")
    assert unread[-451:] == ORDERS[150:], unread
    print(f"the group that was behind reads {len(unread) - 451} records again")


def check_after_a_cleanup():
    # Topics with the default retention show that a cleanup has run. Each front end leads some of them.
    expiring = [f"old-{number}" for number in range(9)]
    for topic in expiring:
        target.create(topic, {}, RECORDS)
    wait_for("a cleanup", lambda: not any(map(target.read, expiring)))
    for topic, (_, records) in MOVED.items():
        assert target.read(topic) == (ORDERS if topic == "shop-orders" else records), topic
        assert target.settings(topic) == source.settings(topic), (topic, target.settings(topic))


def compare_validation():
    differences = []
    for name in source.settings("shop-forever"):
        for value, theirs, ours in zip(VALUES, source.refusals(name), target.refusals(name)):
            assert not ours or name in str(ours), ours
            if bool(theirs) != bool(ours) and not (ours and name in LIMITED):
                differences.append(f"{name}={value}: Kafka: {theirs}; Milonga: {ours}")
    assert not differences, "\n".join(differences)


with single_broker(KAFKA_JARS, Path.cwd(), {"log.retention.hours": 365 * 24}) as address:
    guide = Guide(address)
    guide.step("Prepare")
    source, target = System(address, {}), System(guide.run('echo -n "$MILONGA"'), TLS)
    copy()
    guide.step("Compare the settings")
    copy_during_a_kill()
    cut_over()
    check_after_a_cleanup()
    compare_validation()
