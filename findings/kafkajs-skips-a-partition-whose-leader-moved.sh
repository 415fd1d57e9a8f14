#!/usr/bin/env bash
# KafkaJS reports success for a call of `send` although one of its records was never written. It keeps track of which brokers have answered,
# not of which partitions. If a partition has moved to a broker that has already answered for another one, the retry leaves it out. An ordinary
# change of a leader is enough, here by a reassignment, and neither `idempotent` nor `acks=-1` helps. A call for one partition is safe.
#
# Seen with KafkaJS 2.2.4 and Apache Kafka 4.4.0, after partition 0 has moved to the leader of partition 1:
#   one call for each partition: no error; records in the partitions: 1 and 1
#   one call for both: no error; records in the partitions: 0 and 1
set -euo pipefail

folder=$(mktemp -d)
brokers=()
trap 'kill -KILL "${brokers[@]}" 2>/dev/null; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
cat >pom.xml <<'POM'
<project>
  <modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.4.0</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-nop</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
POM
mvn -q -B dependency:copy-dependencies -DoutputDirectory=jars
npm install --silent --no-audit --no-fund --prefix . kafkajs@2.2.4

port=$((20000 + RANDOM % 10000))
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*')
for id in 0 1; do
    {
        echo "node.id=$id"
        echo "log.dirs=$folder/data-$id"
        echo "controller.quorum.voters=0@127.0.0.1:$((port + 2))"
        echo "controller.listener.names=CONTROLLER"
        if [ $id = 0 ]; then
            echo "process.roles=broker,controller"
            echo "listeners=PLAINTEXT://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 2))"
        else
            echo "process.roles=broker"
            echo "listeners=PLAINTEXT://127.0.0.1:$((port + 1))"
        fi
    } >$id.properties
    "${java[@]}" kafka.tools.StorageTool format -t ZmluZGluZy1vZi1rYWZrYQ -c $id.properties >/dev/null
    "${java[@]}" kafka.Kafka $id.properties >$id.log 2>&1 &
    brokers+=($!)
done

cat >finding.js <<'JS'
const { Kafka, logLevel } = require('kafkajs');

const kafka = new Kafka({ brokers: [process.argv[2]], logLevel: logLevel.NOTHING, retry: { retries: 100, maxRetryTime: 1000 } });
const admin = kafka.admin();
const pause = time => new Promise(resolve => setTimeout(resolve, time));
const ends = async topic => (await admin.fetchTopicOffsets(topic)).sort((a, b) => a.partition - b.partition).map(it => it.high);

async function show(title, topic, calls) {
  const replicaAssignment = [0, 1].map(partition => ({ partition, replicas: [partition] }));
  await admin.createTopics({ topics: [{ topic, replicaAssignment }], waitForLeaders: false });
  await pause(3000);
  const producer = kafka.producer({ idempotent: true, maxInFlightRequests: 1 });
  await producer.connect();
  const send = partitions => producer.send({ topic, acks: -1, messages: partitions.map(partition => ({ partition, value: 'sold' })) });
  await send([0, 1]);

  await admin.alterPartitionReassignments({ topics: [{ topic, partitionAssignment: [{ partition: 0, replicas: [1] }] }] });
  while ((await admin.listPartitionReassignments({})).topics.length) await pause(200);
  await pause(3000);

  const before = await ends(topic);
  for (const partitions of calls) await send(partitions);
  await pause(1000);
  const added = (await ends(topic)).map((end, partition) => end - before[partition]);
  console.log(`${title}: no error; records in the partitions: ${added.join(' and ')}`);
}

(async () => {
  await admin.connect();
  while ((await admin.describeCluster()).brokers.length < 2) await pause(500);
  await show('one call for each partition', 'apart', [[0], [1]]);
  await show('one call for both', 'together', [[0, 1]]);
  process.exit(0);
})();
JS
timeout 300 node finding.js "127.0.0.1:$port" | tee seen
diff - seen <<'SEEN' || { echo "this has changed"; exit 1; }
one call for each partition: no error; records in the partitions: 1 and 1
one call for both: no error; records in the partitions: 0 and 1
SEEN
