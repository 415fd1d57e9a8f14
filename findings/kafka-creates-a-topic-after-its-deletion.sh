#!/usr/bin/env bash
# A deleted topic comes back, empty. A broker that is cut off from the controller keeps a CreateTopics request, and passes it
# on when the link is back: after the request's own timeout, and after the client has closed its connection. Meanwhile the
# client has created the topic through another broker, and deleted it.
#
# Seen with Kafka 4.4.0:
#   cut off broker, CreateTopics with a timeout of 5 s: no answer in 10 s
#   other broker, CreateTopics: error 0
#   other broker, DeleteTopics: error 0
#   topics: ['opening']
#   topics after the link is back: ['opening', 'passing']
#
# Needs Java 25, Maven 3.10 and Python 3.15.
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

# Node 0 is the controller. Broker 1 reaches it through a relay, at the port of a node 3.
port=$((17000 + RANDOM % 1000))
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*')
for node in 0 1 2; do
    role=broker listener=PLAINTEXT
    [ $node != 0 ] || role=controller listener=CONTROLLER
    cat >$node.properties <<END
process.roles=$role
node.id=$node
controller.quorum.voters=0@127.0.0.1:$((node == 1 ? port + 3 : port))
controller.listener.names=CONTROLLER
listeners=$listener://127.0.0.1:$((port + node))
log.dirs=data-$node
END
    "${java[@]}" kafka.tools.StorageTool format -t ZmluZGluZ3MtY2x1c3RlcQ -c $node.properties >$node.log 2>&1
done
for node in 0 1 2; do
    "${java[@]}" kafka.Kafka $node.properties >>$node.log 2>&1 &
done

timeout 300 python3 - "$port" <<'END'
import contextlib, socket, struct, sys, threading, time

CONTROLLER, CUT_OFF, OTHER, RELAY = (("127.0.0.1", int(sys.argv[1]) + node) for node in range(4))
is_linked, relayed = True, []

def copy(source, target):
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)

def relay(listener):
    while True:
        near = listener.accept()[0]
        try:
            if not is_linked:
                raise ConnectionRefusedError
            far = socket.create_connection(CONTROLLER)
        except OSError:
            near.close()
            continue
        relayed.append(near)
        for ends in [(near, far), (far, near)]:
            threading.Thread(target=copy, args=ends, daemon=True).start()

def text(value):
    return struct.pack(">h", len(value)) + value.encode()

def call(broker, api, version, body):
    with socket.create_connection(broker, timeout=10) as connection, connection.makefile("rb") as answers:
        request = struct.pack(">hhi", api, version, 1) + text("finding") + body
        connection.sendall(struct.pack(">i", len(request)) + request)
        return answers.read(struct.unpack(">i", answers.read(4))[0])

def error_of(answer, name):
    return struct.unpack(">h", answer.split(text(name))[1][:2])[0]

def create(broker, name):
    one_partition = struct.pack(">i", 1) + text(name) + struct.pack(">ihii", 1, 1, 0, 0)
    return error_of(call(broker, 19, 2, one_partition + struct.pack(">i?", 5000, False)), name)

def delete(broker, name):
    return error_of(call(broker, 20, 1, struct.pack(">i", 1) + text(name) + struct.pack(">i", 5000)), name)

def topics():
    metadata = call(OTHER, 3, 1, struct.pack(">i", -1))
    return [name for name in ["opening", "passing"] if text(name) in metadata]

def wait_for(condition, seconds):
    for _ in range(seconds * 5):
        with contextlib.suppress(OSError):
            if condition():
                return
        time.sleep(0.2)
    sys.exit("this has changed")

threading.Thread(target=relay, args=[socket.create_server(RELAY)], daemon=True).start()
wait_for(lambda: create(CUT_OFF, "opening") in (0, 36) and topics(), 120)

is_linked = False
for connection in relayed:
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
try:
    sys.exit(f"this has changed: error {create(CUT_OFF, 'passing')}")
except TimeoutError:
    print("cut off broker, CreateTopics with a timeout of 5 s: no answer in 10 s")

created = create(OTHER, "passing")
wait_for(lambda: "passing" in topics(), 5)
deleted = delete(OTHER, "passing")
print(f"other broker, CreateTopics: error {created}\nother broker, DeleteTopics: error {deleted}")
assert created == deleted == 0, "this has changed"
wait_for(lambda: "passing" not in topics(), 5)
print("topics:", topics())

is_linked = True
wait_for(lambda: "passing" in topics(), 30)
print("topics after the link is back:", topics())
END
