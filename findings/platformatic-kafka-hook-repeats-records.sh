#!/usr/bin/env bash
# A consumer of @platformatic/kafka delivers the same records many times if its `beforeDeserialization` hook has to wait, as for a schema, and its
# partitions have more than one leader. The hook is experimental, and meant for asynchronous work. A broker counts as free once it has answered,
# but the position advances only after the hook. Meanwhile each answer of another broker, even an empty one, starts a new fetch from the old
# position. There is no error, retry or rebalance, and the same test with one leader passes.
#
# Seen with @platformatic/kafka 2.15.0 and the mock cluster of confluent-kafka 2.16.2, for three records in one partition and none in the other.
# The number of repeats varies with the timing:
#   leaders 1, lookup of 2000 ms: offsets 0 1 2
#   leaders 2, lookup of 0 ms: offsets 0 1 2
#   leaders 2, lookup of 2000 ms: offsets 0 1 2 0 1 2 0 1 2 ...
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/node" --channel conda-forge nodejs=24.16.0 >installed
PATH=$folder/node/bin:$PATH
npm install --silent --ignore-scripts --prefix . @platformatic/kafka@2.15.0
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: confluent-kafka==2.16.2

cat >read.mjs <<'JAVASCRIPT'
import { setTimeout as sleep } from "node:timers/promises";
import { Consumer } from "@platformatic/kafka";

const [address, delay] = [process.argv[2], Number(process.argv[3])];
const consumer = new Consumer({ clientId: "reader", groupId: "readers", bootstrapBrokers: [address] });
// Like a schema: looked up once, and known from then on.
let lookup;
const stream = await consumer.consume({
  topics: ["orders"],
  mode: "earliest",
  maxWaitTime: 200,
  beforeDeserialization: async () => {
    if (delay) await (lookup ??= sleep(delay));
  },
});
const offsets = [];
for await (const message of stream) {
  if (offsets.push(message.offset) === 1) sleep(2000).then(() => stream.close());
}
await consumer.close(true);
console.log(offsets.join(" "));
JAVASCRIPT

python/bin/python - <<'PYTHON'
import ctypes
import glob
import subprocess

import confluent_kafka

# Only the C interface of the mock cluster lets us choose the leaders.
library = ctypes.CDLL(*glob.glob(f"{confluent_kafka.__path__[0]}.libs/librdkafka*"))
for function in library.rd_kafka_conf_new, library.rd_kafka_new, library.rd_kafka_mock_cluster_new:
    function.restype = ctypes.c_void_p
library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
config = ctypes.c_void_p(library.rd_kafka_conf_new())
library.rd_kafka_conf_set(config, b"log_level", b"0", None, 0)
handle = ctypes.c_void_p(library.rd_kafka_new(0, config, None, 0))

for leaders, delay, expected in (1, 2000, "0 1 2"), (2, 0, "0 1 2"), (2, 2000, "0 1 2 0 1 2 0 1 2 ..."):
    cluster = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(handle, 2))
    # JoinGroup, LeaveGroup and SyncGroup are kept to older versions, which the mock can read.
    for request, version in (11, 5), (13, 1), (14, 3):
        library.rd_kafka_mock_set_apiversion(cluster, request, 0, version)
    library.rd_kafka_mock_topic_create(cluster, b"orders", 2, 2)
    for partition, leader in enumerate([1, leaders]):
        library.rd_kafka_mock_partition_set_leader(cluster, b"orders", partition, leader)
    address = library.rd_kafka_mock_cluster_bootstraps(cluster).decode().split(",")[0]
    producer = confluent_kafka.Producer({"bootstrap.servers": address, "log_level": 0, "linger.ms": 1000})
    producer.list_topics("orders", timeout=10)
    for value in "abc":
        producer.produce("orders", value, partition=0)
    producer.poll(5)
    assert producer.flush(10) == 0

    offsets = subprocess.check_output(["node", "--no-warnings", "read.mjs", address, str(delay)], text=True, timeout=60).split()
    seen = " ".join(offsets[:9]) + (" ..." if offsets[9:] else "")
    print(f"leaders {leaders}, lookup of {delay} ms: offsets {seen}")
    assert seen == expected, "this has changed"
PYTHON
