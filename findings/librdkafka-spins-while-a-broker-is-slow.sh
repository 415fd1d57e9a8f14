#!/usr/bin/env bash
# An idempotent producer uses up to a whole core while it has records for a broker that does not answer: a thread of the
# library polls without any pause. Without idempotence, the same wait costs next to nothing.
#
# The broker is stopped for five seconds, while the producer gets a record each 50 ms. All are delivered afterwards.
#
# Seen with librdkafka 2.16.0 (confluent-kafka 2.16.2 of PyPI) and Kafka 4.4.0:
#   enable.idempotence=False: 0% of a core
#   enable.idempotence=True: 95% of a core
#
# Needs Linux, Java 25, Maven 3.10 and Python 3.15 with venv.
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
venv/bin/pip install --quiet --disable-pip-version-check --only-binary :all: confluent-kafka==2.16.2

port=$((17000 + RANDOM % 1000))
cat >broker.properties <<END
process.roles=broker,controller
node.id=0
controller.quorum.voters=0@127.0.0.1:$((port + 1))
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 1))
log.dirs=data
END
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*')
"${java[@]}" kafka.tools.StorageTool format -t ZmluZGluZ3MtY2x1c3RlcQ -c broker.properties >broker.log 2>&1
"${java[@]}" kafka.Kafka broker.properties >>broker.log 2>&1 &

timeout 300 venv/bin/python - "$port" $! <<'END'
import os, signal, sys, time
import confluent_kafka

PORT, BROKER = map(int, sys.argv[1:])

def share_of_a_core(is_idempotent):
    errors = []
    settings = {"bootstrap.servers": f"127.0.0.1:{PORT}", "log_level": 0, "enable.idempotence": is_idempotent}
    producer = confluent_kafka.Producer(settings | {"on_delivery": lambda error, _: errors.append(error)})
    producer.produce("topic", "opening", partition=0)
    assert producer.flush(120) == 0

    os.kill(BROKER, signal.SIGSTOP)
    began, used = time.monotonic(), time.process_time()
    for _ in range(100):
        producer.produce("topic", "record", partition=0)
        time.sleep(0.05)
    share = (time.process_time() - used) / (time.monotonic() - began)
    os.kill(BROKER, signal.SIGCONT)

    assert producer.flush(120) == 0 and errors == [None] * 101
    print(f"enable.idempotence={is_idempotent}: {share:.0%} of a core")
    return share

print("librdkafka", confluent_kafka.libversion()[0])
plain, idempotent = share_of_a_core(False), share_of_a_core(True)
assert idempotent > 10 * plain and idempotent > 0.3, "this has changed"
END
