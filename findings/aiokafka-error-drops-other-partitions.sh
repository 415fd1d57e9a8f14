#!/usr/bin/env bash
# If a deserializer raises an error in `getmany` of aiokafka, for instance because a schema could not be fetched, the records of the failing
# partition come again with the next call. But those that the same call had already taken from other partitions are lost: their position has
# moved on, and the next commit covers them. So trying again looks right in a test with one partition. `getone` loses nothing.
#
# Seen with aiokafka 0.15.0 and the mock cluster of librdkafka 2.16.0 (confluent-kafka 2.16.2 of PyPI), for two partitions of three records
# and a deserializer that fails once, at its fifth call:
#   getmany: 1 error, 3 records received, 6 committed
#   getone: 1 error, 6 records received, 6 committed
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: aiokafka==0.15.0 confluent-kafka==2.16.2

python/bin/python - <<'PYTHON'
import asyncio
import itertools

import aiokafka
import confluent_kafka

producer = confluent_kafka.Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 1, "log_level": 0, "linger.ms": 500})
broker = next(iter(producer.list_topics(timeout=10).brokers.values()))
partitions = [aiokafka.TopicPartition("topic", number) for number in (0, 1)]
for partition in partitions * 3:
    producer.produce("topic", b"record", partition=partition.partition)
assert producer.flush(10) == 0


async def getmany(consumer):
    return sum(map(len, (await consumer.getmany(timeout_ms=1000)).values()))


async def getone(consumer):
    try:
        await asyncio.wait_for(consumer.getone(), 1)
        return 1
    except asyncio.TimeoutError:
        return 0


async def run(read):
    calls = itertools.count(1)

    def deserialize(value):
        if next(calls) == 5:
            raise LookupError("the schema is not available yet")
        return value

    consumer = aiokafka.AIOKafkaConsumer(
        bootstrap_servers=f"{broker.host}:{broker.port}", group_id=read.__name__, enable_auto_commit=False, value_deserializer=deserialize
    )
    await consumer.start()
    consumer.assign(partitions)
    for partition in partitions:
        consumer.seek(partition, 0)
    # Both partitions are fetched in the background.
    await asyncio.sleep(2)
    errors = received = 0
    for _ in range(9):
        try:
            received += await read(consumer)
        except LookupError:
            errors += 1
    await consumer.commit()
    committed = sum([await consumer.committed(partition) for partition in partitions])
    await consumer.stop()
    print(f"{read.__name__}: {errors} error, {received} records received, {committed} committed")
    return errors, received, committed


assert [asyncio.run(run(read)) for read in (getmany, getone)] == [(1, 3, 6), (1, 6, 6)], "this has changed"
PYTHON
