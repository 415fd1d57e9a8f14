#!/usr/bin/env bash
# A candidate of aiozk's `LeaderElection` that resigns and volunteers again can lead beside its successor. `wait_for_leadership` waits on a future
# that was completed in the first term, and `resign` does not replace it, so from then on the wait returns at once, whoever leads. The sessions
# are healthy, and the nodes in ZooKeeper are in the right order. Only `has_leadership` tells the truth. A new object for each term avoids it.
#
# Seen with aiozk 0.32.0 and ZooKeeper 3.8.0 (Debian 12), where A leads, resigns in favour of B, volunteers again and waits for two seconds:
#   new object: the wait of A timed out, has_leadership of A False, of B True
#   same object: the wait of A succeeded, has_leadership of A False, of B True
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download libzookeeper-java=3.8.0-11+deb12u2 libdropwizard-metrics-java=3.2.6-1 libslf4j-java=1.7.32-1 \
    libsnappy-java=1.1.8.3-1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: aiozk==0.32.0
printf '%s\n' "dataDir=$folder/data" clientPort=31281 clientPortAddress=127.0.0.1 admin.enableServer=false >config
java -Xmx256m -cp "$(printf 'usr/share/java/%s.jar:' zookeeper zookeeper-jute metrics-core slf4j-api slf4j-nop snappy-java)" \
    org.apache.zookeeper.server.ZooKeeperServerMain config >log 2>&1 &
server=$!
until curl --silent --max-time 5 telnet://127.0.0.1:31281 <<<srvr | grep '^Zookeeper version' >version; do
    kill -0 "$server"
    sleep 0.5
done
cut -d - -f 1 version

python/bin/python - <<'PYTHON'
import asyncio

from aiozk import ZKClient, exc


async def run(name, expected):
    clients = [ZKClient("127.0.0.1:31281") for _ in "ab"]
    for client in clients:
        await client.start()
    a, b = (client.recipes.LeaderElection(f"/{name}") for client in clients)
    await a.volunteer()
    await a.wait_for_leadership(timeout=10)
    await b.volunteer()
    await a.resign()
    await b.wait_for_leadership(timeout=10)

    if name == "new":
        a = clients[0].recipes.LeaderElection(f"/{name}")
    await a.volunteer()
    try:
        await a.wait_for_leadership(timeout=2)
        wait = "succeeded"
    except exc.TimeoutError:
        wait = "timed out"
    await asyncio.sleep(0.5)
    print(f"{name} object: the wait of A {wait}, has_leadership of A {a.has_leadership}, of B {b.has_leadership}")
    assert (wait, a.has_leadership, b.has_leadership) == (expected, False, True), "this has changed"
    await a.resign()
    for client in clients:
        await client.close()


asyncio.run(run("new", "timed out"))
asyncio.run(run("same", "succeeded"))
PYTHON
