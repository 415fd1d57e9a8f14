"""Transactions of confluent-kafka: fencing, and a program that copies every record once while each front end
dies once."""

import faulthandler
import os
import subprocess
import time

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

SERVERS = {"bootstrap.servers": f"{os.environ['KAFKA_1']},{os.environ['KAFKA_2']}", "log_level": 2}


def begin(name):
    # With the default strategy, librdkafka 2.16 sometimes hangs in a transaction, beyond its timeout.
    producer = Producer(SERVERS | {"transactional.id": name, "metadata.recovery.strategy": "none"})
    producer.init_transactions(60)
    return producer


def consume(topic, group, **settings):
    settings = {name.replace("_", "."): value for name, value in settings.items()}
    defaults = {"group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    consumer = Consumer(SERVERS | defaults | settings)
    consumer.subscribe([topic])
    return consumer


def read_all(topic, level):
    consumer = consume(topic, f"{topic}-{time.time()}", isolation_level=level, enable_partition_eof=True)
    values = []
    while not (record := consumer.poll(60)).error():
        values.append(int(record.value()))
    assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
    consumer.close()
    return values


def fencing():
    first = begin("t-first")
    for number, ends in enumerate([first.commit_transaction, first.abort_transaction, first.flush]):
        first.begin_transaction()
        first.produce("t-first", str(number))
        first.flush(60)
        ends(60)
    assert read_all("t-first", "read_committed") == [0]
    assert read_all("t-first", "read_uncommitted") == [0, 1, 2]
    second = begin("t-first")
    try:
        first.commit_transaction(60)
        raise AssertionError("two producers with one name")
    except KafkaException as error:
        assert error.args[0].code() == KafkaError._FENCED, error
    second.begin_transaction()
    second.produce("t-first", "3")
    second.commit_transaction(60)
    assert read_all("t-first", "read_committed") == [0, 3]


def groups_of_a_lost_front_end():
    """The producer knows the coordinators of ten groups; then one front end leaves."""
    producer, topic = begin("t-lost"), "t-lost-many"
    admin = AdminClient(SERVERS)
    admin.create_topics([NewTopic(topic, 10)])[topic].result(60)
    groups = [consume(topic, f"t-lost-{number}").consumer_group_metadata() for number in range(10)]

    def commit_to_all():
        for group in groups:
            producer.begin_transaction()
            producer.send_offsets_to_transaction([TopicPartition(topic, 0, 0)], group, 60)
            producer.commit_transaction(60)

    def leaders():
        listed = producer.list_topics(topic, 60).topics[topic].partitions.values()
        return {partition.leader for partition in listed}

    commit_to_all()
    before = leaders()
    assert len(before) >= 2
    subprocess.run(["front_end.sh", "kill", "3"], check=True)
    while before <= leaders():
        time.sleep(0.2)
    commit_to_all()
    subprocess.run(["front_end.sh", "start", "3"], check=True)


def copies_across_losses():
    source, producer = Producer(SERVERS | {"enable.idempotence": True}), begin("t-copy")
    consumer, total, copied = consume("t-source", "t-copy"), 0, 0
    losses = subprocess.Popen(["kafka_losses.sh"])
    while copied < total or losses.poll() is None:
        if losses.poll() is None:
            for total in range(total + 1, total + 11):
                source.produce("t-source", str(total))
        records = [record for record in consumer.consume(100, 0.1) if not record.error()]
        if not records:
            continue
        try:
            producer.begin_transaction()
            for record in records:
                producer.produce("t-copy", record.value())
            next_one = TopicPartition("t-source", 0, records[-1].offset() + 1)
            producer.send_offsets_to_transaction([next_one], consumer.consumer_group_metadata(), 60)
            producer.commit_transaction(60)
            copied = next_one.offset
        except KafkaException as error:
            print("again after", error, flush=True)
            assert error.args[0].txn_requires_abort(), error
            producer.abort_transaction(60)
            consumer.seek(TopicPartition("t-source", 0, records[0].offset()))
    assert losses.returncode == 0
    assert consumer.committed([TopicPartition("t-source", 0)], 60)[0].offset == total
    assert read_all("t-copy", "read_committed") == list(range(1, total + 1))
    print(total, "records")


faulthandler.dump_traceback_later(250, exit=True)
for check in [fencing, groups_of_a_lost_front_end, copies_across_losses]:
    print(check.__name__, flush=True)
    check()
