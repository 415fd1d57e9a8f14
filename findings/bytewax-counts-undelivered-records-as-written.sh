#!/usr/bin/env bash
# The Kafka sink of Bytewax is described as fit for at-least-once processing, and it waits for `flush` after every batch. But it asks for no
# delivery reports, and `flush` also returns when librdkafka has given the records up. So after an outage longer than `message.timeout.ms` (five
# minutes, here one second) the dataflow goes on without an error, its recovery state moves past the records, and no later run sends them.
#
# Seen with bytewax 0.21.1 and librdkafka 2.16.0 with its mock cluster (confluent-kafka 2.16.2 of PyPI), copying three records between topics:
#   destination down: ended normally, 3 read, 0 in the destination
#   destination up, resumed: ended normally, 0 read, 0 in the destination
#   destination up, new recovery state: ended normally, 3 read, 3 in the destination
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: bytewax==0.21.1 confluent-kafka==2.16.2

python/bin/python - <<'PYTHON'
import pathlib
import socket

import bytewax.operators as operators
import confluent_kafka
from bytewax.connectors.kafka import KafkaSink, KafkaSinkMessage, KafkaSource
from bytewax.dataflow import Dataflow
from bytewax.recovery import RecoveryConfig, init_db_dir
from bytewax.testing import run_main

producer = confluent_kafka.Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 1, "log_level": 0})
broker = next(iter(producer.list_topics(timeout=10).brokers.values()))
up = f"{broker.host}:{broker.port}"
# A port that is taken, but on which nothing listens.
closed = socket.socket()
closed.bind(("127.0.0.1", 0))
down = f"127.0.0.1:{closed.getsockname()[1]}"
for _ in range(3):
    producer.produce("source", b"record", partition=0)
assert producer.flush(10) == 0
partitions = producer.list_topics("destination", timeout=10).topics["destination"].partitions
observer = confluent_kafka.Consumer({"bootstrap.servers": up, "group.id": "observer", "log_level": 0})


def run(name, address, state):
    state = pathlib.Path(state)
    if not state.exists():
        state.mkdir()
        init_db_dir(state, 1)
    read = []

    def copy(record):
        read.append(record)
        return KafkaSinkMessage(record.key, record.value)

    flow = Dataflow("copy")
    records = operators.input("read", flow, KafkaSource([up], ["source"], tail=False, add_config={"log_level": "0"}))
    settings = {"log_level": "0", "message.timeout.ms": "1000" if address == down else "300000"}
    operators.output("write", operators.map("copy", records, copy), KafkaSink([address], "destination", settings))
    run_main(flow, recovery_config=RecoveryConfig(state))
    stored = sum(observer.get_watermark_offsets(confluent_kafka.TopicPartition("destination", number), timeout=10)[1] for number in partitions)
    print(f"{name}: ended normally, {len(read)} read, {stored} in the destination")
    return len(read), stored


seen = [run("destination down", down, "old"), run("destination up, resumed", up, "old"), run("destination up, new recovery state", up, "new")]
observer.close()
assert seen == [(3, 0), (0, 0), (3, 3)], "this has changed"
PYTHON
