"""`max.message.bytes` works up to 16 MiB, and its default admits the full batches of a client whose limit is 1 MiB.

large_messages.py MILONGA
"""

import asyncio
import random
import sys
import time

from aiokafka import AIOKafkaProducer
from confluent_kafka import KafkaError

from harness import MIB
from harness.cluster import Cluster
from harness.kafka import TIMEOUT_SECONDS, Kafka, check_delivery, flush

# The client's own limit must not be the one that refuses.
CLIENT = {"message.max.bytes": 32 * MIB, "queue.buffering.max.kbytes": 256 * 1024}
# A batch of one large record without a key has this many bytes beside the value.
BATCH_OVERHEAD = 74
LARGEST = 16 * MIB - BATCH_OVERHEAD


def check_values(front_end, topic, expected):
    """Reads from the front end that took the records, and from one that has to find them in the log."""
    for restart in False, True:
        if restart:
            front_end.restart()
        found = [record.value() for record in Kafka(front_end).read(topic, 1)]
        assert found == expected, f"{topic} has {len(found)} values, of {[len(it) for it in found[:20]]} bytes"


def full_batches(front_end, kafka):
    async def produce():
        settings = {"bootstrap_servers": front_end.address, "max_batch_size": MIB, "linger_ms": 2000}
        async with AIOKafkaProducer(**settings) as producer:
            await asyncio.gather(*[await producer.send("full", value) for value in values])

    values = [b"%020d" % number for number in range(40_000)]
    kafka.create("full", 1)
    asyncio.run(produce())
    check_values(front_end, "full", values)


def limits(front_end, kafka):
    def error_of(topic, value):
        errors, producer = [], kafka.producer(CLIENT)
        producer.produce(topic, value, on_delivery=lambda error, _: errors.append(error and error.code()))
        flush(producer)
        return errors[0]

    kafka.create("usual", 1)
    assert error_of("usual", bytes(2 * MIB)) == KafkaError.MSG_SIZE_TOO_LARGE
    kafka.create("large", 1, {"max.message.bytes": 16 * MIB})
    assert error_of("large", bytes(LARGEST + 1)) == KafkaError.MSG_SIZE_TOO_LARGE
    values = [random.randbytes(size) for size in [10, MIB, LARGEST, 10, 3 * MIB]]
    for value in values:
        assert error_of("large", value) is None, len(value)
    check_values(front_end, "large", values)


def transactions(front_end, kafka):
    kafka.create("transactions", 1, {"max.message.bytes": 16 * MIB})
    producer = kafka.transactional_producer("large", CLIENT)
    values = [random.randbytes(LARGEST) for _ in range(2)]
    for value, end in zip(values, [producer.abort_transaction, producer.commit_transaction]):
        producer.begin_transaction()
        producer.produce("transactions", value, on_delivery=check_delivery)
        flush(producer)
        end(TIMEOUT_SECONDS)
    check_values(front_end, "transactions", values[1:])


def kills(front_end, kafka):
    """The front end dies when a part of a batch is in the log. The producer sends it again."""
    kafka.create("kills", 1, {"max.message.bytes": 16 * MIB})
    producer, values = kafka.producer(CLIENT), []
    for stored in MIB, 8 * MIB, LARGEST:
        values.append(random.randbytes(LARGEST))
        # Copies for a machine that has returned must not count.
        cluster.wait_until_healthy()
        goal, deadline = cluster.counter("write_bytes") + cluster.replicas * stored, time.monotonic() + TIMEOUT_SECONDS
        producer.produce("kills", values[-1], on_delivery=check_delivery)
        while cluster.counter("write_bytes") < goal:
            assert time.monotonic() < deadline, "the batch is not written"
            producer.poll(0.005)
        front_end.restart()
        flush(producer)
    check_values(front_end, "kills", values)


# Four machines have more than one chain.
with Cluster(sys.argv[1], machines=4, kafka=1) as cluster:
    [started] = cluster.front_ends
    for check in full_batches, limits, transactions, kills:
        print(check.__name__, flush=True)
        check(started, Kafka(started))
