#!/usr/bin/env bash
# `purge_deletes` of nats-py looks like harmless upkeep of a key-value bucket: it removes the markers of keys that were deleted long ago. But it
# first lists the markers and then purges each key's whole subject, with no limit on the revision. A key that is written again in between loses
# its new, acknowledged value, and watchers are told of no deletion. If the key is a lock taken with `create`, a second `create` succeeds too.
# For markers younger than `olderthan` (30 minutes by default) the purge keeps the last message, and the value survives.
#
# Seen with nats-py 2.17.0 and nats-server 2.9.10 (Debian 12, amd64), for 1000 deleted keys, of which the last is created during the cleanup:
#   young markers: value b'first', second create refused, watcher saw [b'first', b'end']
#   old markers: value None, second create succeeded, watcher saw [b'first', b'second', b'end']
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download nats-server=2.9.10-1+b3 >/dev/null
dpkg -x nats-server*.deb .
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check nats-py==2.17.0
usr/sbin/nats-server --jetstream --store_dir data --addr 127.0.0.1 --port 36475 >log 2>&1 &
server=$!
until grep --no-messages --quiet 'Server is ready' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - <<'PYTHON'
import asyncio

import nats
from nats.js.errors import KeyNotFoundError, KeyWrongLastSequenceError


async def run(name, olderthan):
    client = await nats.connect("nats://127.0.0.1:36475")
    bucket = await client.jetstream().create_key_value(bucket=name)
    for key in [f"key-{number}" for number in range(999)] + ["lock"]:
        await bucket.put(key, b"old")
        await bucket.delete(key)
    await asyncio.sleep(1.5)
    watcher = await bucket.watch("lock")
    while await watcher.updates() is not None:
        pass

    # The first purge request shows that the markers are listed. The one for the lock comes 999 requests later.
    purges = await client.subscribe("$JS.API.STREAM.PURGE.*")
    cleanup = asyncio.create_task(bucket.purge_deletes(olderthan))
    await purges.next_msg(timeout=30)
    await bucket.create("lock", b"first")
    await cleanup

    try:
        value = (await bucket.get("lock")).value
    except KeyNotFoundError:
        value = None
    try:
        await bucket.create("lock", b"second")
        second = "succeeded"
    except KeyWrongLastSequenceError:
        second = "refused"
    # A bucket keeps one revision, so the watcher gets time to read it before it is replaced.
    await asyncio.sleep(1)
    await bucket.put("lock", b"end")
    events = []
    while b"end" not in events:
        entry = await watcher.updates()
        events.append(entry.operation or entry.value)
    await client.close()
    print(f"{name} markers: value {value}, second create {second}, watcher saw {events}")
    return value, second, events


seen = [asyncio.run(run("young", olderthan=1800)), asyncio.run(run("old", olderthan=1))]
assert seen == [(b"first", "refused", [b"first", b"end"]), (None, "succeeded", [b"first", b"second", b"end"])], "this has changed"
PYTHON
