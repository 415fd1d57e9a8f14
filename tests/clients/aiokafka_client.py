"""aiokafka. `aiokafka_client.py member` joins the group until it is killed or told to leave."""

import asyncio
import os
import signal
import sys

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

SERVERS = {"bootstrap_servers": [os.environ["KAFKA_1"], os.environ["KAFKA_2"]]}


async def create(topic, count):
    admin = AIOKafkaAdminClient(**SERVERS)
    await admin.start()
    await admin.create_topics([NewTopic(topic, count, 1)])
    await admin.close()


def consume(*topics, **settings):
    settings = {"auto_offset_reset": "earliest", "session_timeout_ms": 6000, "heartbeat_interval_ms": 500} | settings
    return AIOKafkaConsumer(*topics, **SERVERS, **settings)


async def read(consumer):
    some = await consumer.getmany(timeout_ms=100)
    return {(partition, record.offset): record for partition, records in some.items() for record in records}


async def read_until(consumer, condition):
    records = {}
    while not condition():
        records |= await read(consumer)
    return records


async def read_all(consumer):
    records, ends = {}, await consumer.end_offsets(consumer.assignment())
    while any([await consumer.position(partition) < end for partition, end in ends.items()]):
        records |= await read(consumer)
    return records


async def records_and_transactions():
    sent = {}
    await create("aio", 3)
    for codec in [None, "gzip", "snappy", "lz4", "zstd"]:
        async with AIOKafkaProducer(**SERVERS, compression_type=codec, transactional_id="aio") as producer:
            for ends in [producer.commit_transaction, producer.abort_transaction]:
                await producer.begin_transaction()
                headers = [("codec", str(codec).encode()), ("empty", b"")]
                records = [(b"k%d" % (number % 10), b"%d" % number * 100, headers) for number in range(100)]
                answers = [await producer.send("aio", value, key, headers=headers) for key, value, headers in records]
                places = [await answer for answer in answers]
                source = TopicPartition("aio", 0)
                await producer.send_offsets_to_transaction({source: len(sent) + len(places)}, "aio-copies")
                await ends()
                if ends == producer.commit_transaction:
                    sent |= {(place.topic_partition, place.offset): record for place, record in zip(places, records)}
    async with consume(group_id="aio-copies") as consumer:
        assert await consumer.committed(TopicPartition("aio", 0)) == len(sent)
    async with consume(isolation_level="read_committed") as consumer:
        consumer.assign([TopicPartition("aio", number) for number in range(3)])
        records = await read_all(consumer)
        assert {place: (one.key, one.value, list(one.headers)) for place, one in records.items()} == sent
        (partition, offset), some = list(records.items())[333]
        consumer.seek(partition, offset)
        assert (await read_all(consumer))[partition, offset] == some
        assert (await consumer.offsets_for_times({partition: some.timestamp}))[partition].offset <= offset


async def groups():
    """A second member dies, a third one leaves. The offsets outlive the first one."""
    async with consume("aio", group_id="aio") as first:
        for farewell, code in [(signal.SIGKILL, -9), (signal.SIGTERM, 0)]:
            await read_until(first, lambda: len(first.assignment()) == 3)
            other = await asyncio.create_subprocess_exec(sys.executable, __file__, "member")
            await read_until(first, lambda: 0 < len(first.assignment()) < 3)
            other.send_signal(farewell)
            assert await other.wait() == code
        await read_until(first, lambda: len(first.assignment()) == 3)
        await read_all(first)
        ends = {partition: await first.position(partition) for partition in first.assignment()}
    async with consume("aio", group_id="aio") as again:
        assert {partition: await again.committed(partition) for partition in ends} == ends


async def member():
    leaves = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, leaves.set)
    async with consume("aio", group_id="aio") as consumer:
        await read_until(consumer, leaves.is_set)


async def across_losses():
    """An idempotent producer writes and a group reads while each front end dies once."""
    await create("aio-losses", 2)
    losses, answers = await asyncio.create_subprocess_exec("kafka_losses.sh"), []
    async with (
        AIOKafkaProducer(**SERVERS, enable_idempotence=True) as producer,
        consume("aio-losses", group_id="aio-losses") as consumer,
    ):

        async def write():
            while losses.returncode is None:
                answers.append(await producer.send("aio-losses", b"%d" % len(answers), partition=len(answers) % 2))
                await asyncio.sleep(0.003)
            return [await answer for answer in answers]

        writer = asyncio.create_task(write())
        records = await read_until(consumer, writer.done) | await read_all(consumer)
    # Offsets are dense, so nothing came twice or out of order.
    places = [(place.partition, place.offset) for place in await writer]
    assert places == [(number % 2, number // 2) for number in range(len(places))]
    read_places = sorted(records, key=lambda place: int(records[place].value))
    assert [(partition.partition, offset) for partition, offset in read_places] == places


async def main():
    for check in [member] if sys.argv[1:] else [records_and_transactions, groups, across_losses]:
        print(check.__name__, flush=True)
        await check()


asyncio.run(asyncio.wait_for(main(), 200))
