#!/usr/bin/env bash
# A sink of Quix Streams can ask for a pause with `SinkBackpressureError`, after which the records are to be read again. With `concat`, the
# application reads ahead into buffers, to merge its topics by time. On backpressure it empties all these buffers, but goes back only in the
# partitions from which it has processed a record since the last checkpoint. What was buffered of another topic never reaches the sink, and
# the next record of that topic commits an offset beyond it. There is no error, although the guarantee is at-least-once.
#
# Seen with quixstreams 3.28.1 and the mock cluster of confluent-kafka 2.12.2, with a checkpoint every three records. Topic a has a1 to a3,
# topic b has the later records b1 to b3, and b4 is sent once the sink has stored its first batch:
#   no backpressure: stored a1 a2 a3 b1 b2 b3 b4, committed offset 4 of b
#   backpressure at the first batch: stored a1 a2 a3 b4, committed offset 4 of b
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: quixstreams==3.28.1 confluent-kafka==2.12.2

python/bin/python - <<'PYTHON'
import time

import confluent_kafka
from quixstreams import Application
from quixstreams.models.topics import TopicAdmin, TopicConfig, TopicManager
from quixstreams.sinks import BatchingSink, SinkBackpressureError

producer = confluent_kafka.Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 1, "log_level": 0})
broker = next(iter(producer.list_topics(timeout=10).brokers.values()))
address = f"{broker.host}:{broker.port}"


class Admin(TopicAdmin):
    """The mock cluster does not describe the settings of topics, which play no part here."""

    def inspect_topics(self, topic_names, timeout=30):
        topics = self.list_topics(timeout)
        return {name: TopicConfig(num_partitions=len(topics[name].partitions), replication_factor=1) for name in topic_names}


def run(group, refusals):
    stored = []

    def send(*records):
        for record in records:
            producer.produce(f"{group}-{record[0]}", record, partition=0)
            assert producer.flush(10) == 0
            time.sleep(0.01)

    class Sink(BatchingSink):
        def write(self, batch):
            nonlocal refusals
            if refusals:
                refusals -= 1
                raise SinkBackpressureError(retry_after=0.5)
            if not stored:
                send("b4")
            stored.extend(item.value for item in batch)

    send("a1", "a2", "a3", "b1", "b2", "b3")
    app = Application(
        address,
        consumer_group=group,
        auto_offset_reset="earliest",
        commit_every=3,
        commit_interval=600,
        loglevel="ERROR",
        topic_manager=TopicManager(Admin(address), group),
    )
    a, b = (app.dataframe(app.topic(f"{group}-{name}", value_deserializer="str")) for name in "ab")
    a.concat(b).update(lambda record: record == "b4" and app.stop()).sink(Sink())
    app.run(timeout=60)
    observer = confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": group, "log_level": 0})
    [committed] = observer.committed([confluent_kafka.TopicPartition(f"{group}-b", 0)], timeout=10)
    observer.close()
    return f"stored {' '.join(stored)}, committed offset {committed.offset} of b"


for name, group, refusals, expected in (
    ("no backpressure", "one", 0, "stored a1 a2 a3 b1 b2 b3 b4, committed offset 4 of b"),
    ("backpressure at the first batch", "two", 1, "stored a1 a2 a3 b4, committed offset 4 of b"),
):
    seen = run(group, refusals)
    print(f"{name}: {seen}")
    assert seen == expected, "this has changed"
PYTHON
