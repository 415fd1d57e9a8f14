#!/usr/bin/env bash
# Kafka converts a running classic group to the `consumer` protocol unless it has a custom assignor. It takes
# librdkafka's built-in `cooperative-sticky` for one, but only from the group's second generation on: members then send
# their last partitions as user data, and the leader copies that into their assignments.
#
# Seen with Kafka 4.4.0 and confluent-kafka 2.16.2:
#   range, generations: 2, converted
#   cooperative-sticky, generations: 1, converted
#   cooperative-sticky, generations: 2, refused
#
# Needs Java 25, Maven 3.10 and Python 3.15 with venv.
set -euo pipefail
work=$(mktemp -d)
trap 'jobs -p | xargs -r kill -9; wait 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
cat >pom.xml <<POM
<project>
  <modelVersion>4.0.0</modelVersion><groupId>a</groupId><artifactId>a</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.4.0</version></dependency>
  </dependencies>
</project>
POM
mvn -q -B dependency:copy-dependencies -DoutputDirectory=jars
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check confluent-kafka==2.16.2

port=$((17000 + RANDOM % 1000))
cat >broker.properties <<END
process.roles=broker,controller
node.id=0
controller.quorum.voters=0@127.0.0.1:$((port + 1))
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 1))
log.dirs=data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
END
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*')
"${java[@]}" kafka.tools.StorageTool format -t ZmluZGluZ3MtY2x1c3RlcQ -c broker.properties >broker.log 2>&1
"${java[@]}" kafka.Kafka broker.properties >>broker.log 2>&1 &

timeout 240 venv/bin/python - "127.0.0.1:$port" <<'END'
import sys
from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient, NewTopic

common = {"bootstrap.servers": sys.argv[1], "log_level": 0}
admin = AdminClient(common | {"socket.timeout.ms": 180_000})
for created in admin.create_topics([NewTopic(name, 2) for name in "ab"]).values():
    created.result()

for assignor, generations, expected in [
    ("range", 2, "converted"),
    ("cooperative-sticky", 1, "converted"),
    ("cooperative-sticky", 2, "refused"),
]:
    group = common | {"group.id": f"{assignor}-{generations}"}
    old = Consumer(group | {"partition.assignment.strategy": assignor})
    for topics in [["a"], ["a", "b"]][:generations]:
        old.subscribe(topics)
        while len(old.assignment()) != 2 * len(topics):
            old.poll(0.1)
    new, event = Consumer(group | {"group.protocol": "consumer"}), None
    new.subscribe(["a"])
    while event is None and not new.assignment():
        old.poll(0.1)
        event = new.poll(0.1)
    outcome = "converted" if event is None else "refused"
    print(f"{assignor}, generations: {generations}, {outcome}", flush=True)
    assert outcome == expected
    assert event is None or "group id does not exist" in event.error().str(), event.error()
    new.close()
    old.close()
END
