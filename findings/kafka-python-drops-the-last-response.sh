#!/usr/bin/env bash
# kafka-python discards a complete response if it reads the end of the connection in the same pass. Kafka closes a
# connection right after it has refused a login, so timing decides whether the client's log names the reason. A relay
# passes Kafka's bytes on unchanged, and fixes the timing: the end comes later than the last response, or with it.
#
# Seen with kafka-python 3.0.12 and Kafka 4.4.0:
#   the end comes later: the log has the reason
#   the end comes together: the log has only a lost connection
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
venv/bin/pip install --quiet --disable-pip-version-check kafka-python==3.0.12

port=$((17000 + RANDOM % 1000))
cat >broker.properties <<END
process.roles=broker,controller
node.id=0
controller.quorum.voters=0@127.0.0.1:$((port + 1))
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 1)),LOGIN://127.0.0.1:$((port + 2))
log.dirs=data
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,LOGIN:SASL_PLAINTEXT
sasl.enabled.mechanisms=PLAIN
listener.name.login.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required user_ann="new";
END
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*')
"${java[@]}" kafka.tools.StorageTool format -t ZmluZGluZ3MtY2x1c3RlcQ -c broker.properties >broker.log 2>&1
"${java[@]}" kafka.Kafka broker.properties >>broker.log 2>&1 &

timeout 240 venv/bin/python - $((port + 2)) <<'END'
import contextlib, io, logging, socket, socketserver, sys, threading, time
import kafka

BROKER, REASON = ("127.0.0.1", int(sys.argv[1])), "Invalid username or password"

def frame(source):
    size = source.recv(4, socket.MSG_WAITALL)
    return size and size + source.recv(int.from_bytes(size, "big"), socket.MSG_WAITALL)

class Relay(socketserver.BaseRequestHandler):
    def handle(self):
        with contextlib.suppress(ConnectionError), socket.create_connection(BROKER) as broker:
            while request := frame(self.request):
                broker.sendall(request)
                response = frame(broker)
                if REASON.encode() in response and not frame(broker):
                    # With MSG_MORE, the response and the end share one segment.
                    self.request.sendall(response, socket.MSG_MORE if end == "together" else 0)
                    refused.add(end)
                    return end == "later" and frame(self.request)
                self.request.sendall(response)

while socket.socket().connect_ex(BROKER):
    time.sleep(0.2)
relay, refused = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay), set()
relay.daemon_threads = True
threading.Thread(target=relay.serve_forever, daemon=True).start()
for end in "later", "together":
    log = io.StringIO()
    logging.getLogger("kafka").handlers = [logging.StreamHandler(log)]
    try:
        kafka.KafkaProducer(bootstrap_servers="%s:%d" % relay.server_address, bootstrap_timeout_ms=8000,
                            security_protocol="SASL_PLAINTEXT", sasl_mechanism="PLAIN",
                            sasl_plain_username="ann", sasl_plain_password="old")
    except kafka.errors.KafkaError as error:
        log.write(repr(error))
    has_reason = REASON in log.getvalue()
    print(f"the end comes {end}: the log has", "the reason" if has_reason else "only a lost connection")
    assert end in refused and has_reason == (end == "later"), log.getvalue()
    assert has_reason or "socket disconnected" in log.getvalue()
END
