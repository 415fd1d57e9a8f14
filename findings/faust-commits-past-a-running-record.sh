#!/usr/bin/env bash
# Faust keeps track of acknowledgements so that an agent with `concurrency` commits no offset beyond a record that is still being worked on. But
# if only one record of a partition lags behind, it is committed with those after it, and a crash at that time loses it. The check for a gap
# allows a distance of 1 from the committed offset, which is already that of the next record. Two slow records in a row do hold the commit back.
#
# Seen with faust-streaming 0.15.3, aiokafka 0.14.0 and the mock cluster of librdkafka 2.16.0 (confluent-kafka 2.16.2 of PyPI), for five records:
#   one-slow: still running [2], committed 5
#   two-slow: still running [2, 3], committed 2
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check faust-streaming==0.15.3 mode-streaming==0.7.1 aiokafka==0.14.0 confluent-kafka==2.16.2

cat >agent.py <<'PYTHON'
import asyncio
import logging

import confluent_kafka
import faust

logging.basicConfig(level="ERROR")
producer = confluent_kafka.Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 1, "log_level": 0})
broker = next(iter(producer.list_topics(timeout=10).brokers.values()))
address = f"{broker.host}:{broker.port}"
observer = confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": "app", "log_level": 0})
running = {"one-slow": [], "two-slow": []}


def send(topic, *values):
    for value in values:
        producer.produce(topic, value, partition=0)
    assert producer.flush(10) == 0


def committed(topic):
    return observer.committed([confluent_kafka.TopicPartition(topic, 0)], timeout=10)[0].offset


async def until(condition):
    for _ in range(300):
        if condition():
            return
        await asyncio.sleep(0.2)
    raise TimeoutError("this has changed")


async def main():
    # The mock cluster makes topics on first use, and has no request to create them.
    app = faust.App("app", broker=f"kafka://{address}", value_serializer="raw", web_enabled=False, topic_allow_declare=False, topic_disable_leader=True)
    finish = asyncio.Event()

    @app.agent(app.topic(*running), concurrency=4)
    async def work(stream):
        async for event in stream.events():
            running[event.message.topic].append(event.message.offset)
            if event.value == b"slow":
                await finish.wait()
            running[event.message.topic].remove(event.message.offset)

    for topic in running:
        send(topic, b"quick", b"quick")
    await app.start()
    await until(lambda: all(committed(topic) == 2 for topic in running))
    send("one-slow", b"slow", b"quick", b"quick")
    send("two-slow", b"slow", b"slow", b"quick")
    await until(lambda: sum(map(len, running.values())) == 3)
    await asyncio.sleep(3 * app.conf.broker_commit_interval)
    seen = [(sorted(running[topic]), committed(topic)) for topic in running]
    for topic, (offsets, commit) in zip(running, seen):
        print(f"{topic}: still running {offsets}, committed {commit}")
    finish.set()
    await app.stop()
    return seen


result = asyncio.run(main())
observer.close()
assert result == [([2], 5), ([2, 3], 2)], "this has changed"
PYTHON
python/bin/python agent.py
