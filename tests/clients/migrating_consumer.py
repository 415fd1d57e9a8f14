"""Like MigratingConsumer.java, with librdkafka."""

import os
import signal
import sys
import threading

from confluent_kafka import Consumer, KafkaException, TopicPartition

topic, positions, stopping = sys.argv[1], {}, threading.Event()


def report(event):
    os.write(1, f"{os.getpid()} {event}\n".encode())


def note(event, partitions):
    for each in partitions:
        positions.pop(each.partition, None)
        report(f"{event} {each.partition}")


def revoke(consumer, partitions):
    try:
        if positions:
            consumer.commit(offsets=[TopicPartition(topic, *each) for each in positions.items()], asynchronous=False)
        note("committed", partitions)
    except KafkaException as refusal:
        print(refusal, file=sys.stderr)
        note("uncommitted", partitions)


signal.signal(signal.SIGTERM, lambda *_: stopping.set())
consumer = Consumer(dict(setting.split("=") for setting in sys.argv[2:]))
consumer.subscribe(
    [topic],
    on_assign=lambda _, partitions: note("assigned", partitions),
    on_revoke=revoke,
    on_lost=lambda _, partitions: note("lost", partitions),
)
while not stopping.is_set():
    if (record := consumer.poll(0.2)) is not None:
        assert not record.error(), record.error()
        report(f"read {record.partition()} {record.offset()}")
        positions[record.partition()] = record.offset() + 1
consumer.close()
