#!/usr/bin/env bash
# After its session has expired, a worker of kazoo's `LockingQueue` never gets rid of the entry that it had. The documentation says to ask
# `holds_lock`, but that raises an error instead of returning False unless another worker holds the entry just then. `consume` and `release` do the
# same, and none of them forgets the entry. So every `get` returns it again, without a lock, even after another worker has finished and removed it,
# and the entries behind it are not seen. Only a new `LockingQueue` object goes on.
#
# Seen with kazoo 2.11.0 and ZooKeeper 3.8.0 (Debian 12), for the entries "first" and "second":
#   no worker has it: get first, holds_lock NoNodeError, consume NoNodeError, release NoNodeError
#   another worker has it: get first, holds_lock False, consume False, release False
#   the other has consumed it: get first, holds_lock NoNodeError, consume NoNodeError, release NoNodeError
#   a new object: get second
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download libzookeeper-java=3.8.0-11+deb12u2 libdropwizard-metrics-java=3.2.6-1 libslf4j-java=1.7.32-1 \
    libsnappy-java=1.1.8.3-1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: kazoo==2.11.0
printf '%s\n' "dataDir=$folder/data" clientPort=32153 clientPortAddress=127.0.0.1 admin.enableServer=false >config
java -Xmx256m -cp "$(printf 'usr/share/java/%s.jar:' zookeeper zookeeper-jute metrics-core slf4j-api slf4j-nop snappy-java)" \
    org.apache.zookeeper.server.ZooKeeperServerMain config >log 2>&1 &
server=$!
until curl --silent --max-time 5 telnet://127.0.0.1:32153 <<<srvr | grep '^Zookeeper version' >version; do
    kill -0 "$server"
    sleep 0.5
done
cut -d - -f 1 version

python/bin/python - <<'PYTHON'
import logging
import queue

from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import NoNodeError

logging.disable(logging.WARNING)


def connect(**options):
    client = KazooClient("127.0.0.1:32153", **options)
    client.start()
    return client


def outcome(call):
    try:
        return call()
    except NoNodeError:
        return "NoNodeError"


def look(when):
    seen = jobs.get(5).decode(), outcome(jobs.holds_lock), outcome(jobs.consume), outcome(jobs.release)
    print("{}: get {}, holds_lock {}, consume {}, release {}".format(when, *seen))
    return seen


# The wait before reconnecting lets the session be ended from outside.
worker, other = connect(connection_retry={"max_tries": -1, "delay": 2}), connect()
jobs = worker.LockingQueue("/jobs")
jobs.put_all([b"first", b"second"])
assert jobs.get(5) == b"first" and jobs.holds_lock()

states = queue.SimpleQueue()
worker.add_listener(states.put)
connect(client_id=worker.client_id).stop()
while states.get(timeout=30) != KazooState.LOST:
    pass
assert states.get(timeout=30) == KazooState.CONNECTED

seen = [look("no worker has it")]
others = other.LockingQueue("/jobs")
assert others.get(5) == b"first"
seen.append(look("another worker has it"))
assert others.consume()
seen.append(look("the other has consumed it"))
seen.append(worker.LockingQueue("/jobs").get(5).decode())
print("a new object: get", seen[-1])
worker.stop()
other.stop()
errors = ("first", "NoNodeError", "NoNodeError", "NoNodeError")
assert seen == [errors, ("first", False, False, False), errors, "second"], "this has changed"
PYTHON
