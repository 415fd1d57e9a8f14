"""An idempotent producer of confluent-kafka stores each record once, though all log units pause for longer than a
front end waits for them. It also goes on after its topic was created again."""

import os
import signal
import subprocess
import time

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

SERVERS = {"bootstrap.servers": f"{os.environ['KAFKA_1']},{os.environ['KAFKA_2']}", "log_level": 2}
ADMIN = AdminClient(SERVERS)


def signal_units(number):
    found = subprocess.check_output(["pgrep", "-f", f"{os.environ['RUNNER_DIR']}/cluster/.*unit-"])
    for pid in found.split():
        os.kill(int(pid), number)


def send(producer, topic, value, partition):
    def check(error, _):
        assert not error, error

    producer.produce(topic, value, partition=partition, on_delivery=check)


def read(topic, partition):
    consumer = Consumer(SERVERS | {"group.id": "outage", "enable.partition.eof": True, "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, partition, 0)])
    values = ""
    while not (record := consumer.poll(60)).error():
        values += record.value().decode()
    assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
    consumer.close()
    return values


def create(topic):
    ADMIN.create_topics([NewTopic(topic, 2, 1)])[topic].result(30)


def begin(topic):
    create(topic)
    producer = Producer(SERVERS | {"enable.idempotence": True})
    for partition in 0, 1:
        send(producer, topic, "w", partition)
    assert producer.flush(30) == 0
    return producer


def across_a_pause(topic):
    """`a` times out but is written, `b` is refused, and `c` reaches the log without `b`."""
    producer = begin(topic)
    signal_units(signal.SIGSTOP)
    try:
        for value, partition in ("a", 1), ("b", 0), ("c", 0):
            send(producer, topic, value, partition)
            time.sleep(1)
        time.sleep(10)
    finally:
        signal_units(signal.SIGCONT)
    assert producer.flush(120) == 0
    stored = [read(topic, partition) for partition in (0, 1)]
    assert stored == ["wbc", "wa"], stored


def across_a_deletion(topic):
    producer = begin(topic)
    ADMIN.delete_topics([topic])[topic].result(30)
    create(topic)
    send(producer, topic, "a", 0)
    assert producer.flush(60) == 0
    assert read(topic, 0) == "a"


# The names decide which front ends lead the partitions.
for attempt in range(4):
    across_a_pause(f"outage-{attempt}")
across_a_deletion("outage-deleted")
