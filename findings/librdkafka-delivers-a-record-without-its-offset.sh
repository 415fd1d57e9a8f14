#!/usr/bin/env bash
# An idempotent producer can report a record as delivered, and have no offset for it. That happens if the record's
# request fails with an unknown outcome, and the next one, which was already under way, succeeds. The client concludes
# from the sequence numbers that both were stored. It does not repeat the first, so it never learns its offset.
#
# A relay passes Kafka's bytes on, and changes one code to REQUEST_TIMED_OUT. That is how a leader answers if it has
# stored a batch, and its followers are late.
#
# Seen with librdkafka 2.16.0 (confluent-kafka 2.16.2 of PyPI) and Kafka 4.4.0:
#   delivered: [('opening', None, 0), ('first', None, None), ('second', None, 2)]
#   stored: [('opening', 0), ('first', 1), ('second', 2)]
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
advertised.listeners=PLAINTEXT://127.0.0.1:$((port + 2))
log.dirs=data
END
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*')
"${java[@]}" kafka.tools.StorageTool format -t ZmluZGluZ3MtY2x1c3RlcQ -c broker.properties >broker.log 2>&1
"${java[@]}" kafka.Kafka broker.properties >>broker.log 2>&1 &

timeout 300 venv/bin/python - "$port" <<'END'
import contextlib, socket, socketserver, sys, threading, time
import confluent_kafka
from confluent_kafka import Consumer, Producer, TopicPartition

PORT, REQUEST_TIMED_OUT = int(sys.argv[1]), b"\0\7"
# In a response: the topic's name, the length of its list, and partition 0. The error code follows.
PARTITION = b"topic\2\0\0\0\0"

def frame(source):
    size = source.recv(4, socket.MSG_WAITALL)
    return size and size + source.recv(int.from_bytes(size, "big"), socket.MSG_WAITALL)

class Relay(socketserver.BaseRequestHandler):
    def handle(self):
        with contextlib.suppress(ConnectionError), socket.create_connection(("127.0.0.1", PORT)) as broker:
            while request := frame(self.request):
                broker.sendall(request)
                response = frame(broker)
                if b"first" in request:
                    # Answers once the next request is under way.
                    self.request.recv(1, socket.MSG_PEEK)
                    assert PARTITION + b"\0\0" in response
                    response = response.replace(PARTITION + b"\0\0", PARTITION + REQUEST_TIMED_OUT)
                self.request.sendall(response)

relay = socketserver.ThreadingTCPServer(("127.0.0.1", PORT + 2), Relay)
relay.daemon_threads = True
while socket.socket().connect_ex(("127.0.0.1", PORT)):
    time.sleep(0.2)
threading.Thread(target=relay.serve_forever, daemon=True).start()

print("librdkafka", confluent_kafka.libversion()[0])
settings, delivered = {"bootstrap.servers": f"127.0.0.1:{PORT + 2}", "log_level": 0}, []
producer = Producer(settings | {"enable.idempotence": True, "batch.num.messages": 1})
for values in ["opening"], ["first", "second"]:
    for value in values:
        note = lambda error, record: delivered.append((record.value().decode(), error, record.offset()))
        producer.produce("topic", value, partition=0, on_delivery=note)
    assert producer.flush(120) == 0

consumer = Consumer(settings | {"group.id": "group", "enable.auto.commit": False})
consumer.assign([TopicPartition("topic", 0, 0)])
stored = [(record.value().decode(), record.offset()) for record in consumer.consume(3, 60)]

print("delivered:", delivered)
print("stored:", stored)
assert delivered == [("opening", None, 0), ("first", None, None), ("second", None, 2)], "this has changed"
assert stored == [("opening", 0), ("first", 1), ("second", 2)]
END
