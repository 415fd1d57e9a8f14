#!/usr/bin/env bash
# A `put` into a NATS object store that times out should leave either the old object or the new one. With nats-py it can leave neither. The client
# sends the chunks and then the description, which replaces the old one. If the answer to that is late, it takes the write for failed and purges the
# new chunks, and the server carries out both requests. The store then lists the new version with its full size, but has none of its data.
# The old chunks stay in the stream, where no name leads to them.
#
# Seen with nats-py 2.17.0 and nats-server 2.9.10 (Debian 12, amd64), where 300000 bytes replace 1000, with a timeout of three seconds and a
# server that is paused after the last chunk:
#   pause of 1 s: put succeeded, listed with 300000 bytes, 3 of its 3 chunks stored, other chunks 0
#   pause of 4 s: put timed out, listed with 300000 bytes, 0 of its 3 chunks stored, other chunks 1
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill -CONT "$server"; kill "$server"; }; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download nats-server=2.9.10-1+b3 >/dev/null
dpkg -x nats-server*.deb .
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check nats-py==2.17.0
usr/sbin/nats-server --jetstream --store_dir data --addr 127.0.0.1 --port 31282 >log 2>&1 &
server=$!
until grep --no-messages --quiet 'Server is ready' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - "$server" <<'PYTHON'
import asyncio
import io
import os
import signal
import sys
import threading
import time

import nats

server = int(sys.argv[1])


async def run(pause, expected):
    class Source(io.BytesIO):
        def readinto(self, buffer):
            count = super().readinto(buffer)
            if count == 0:
                os.kill(server, signal.SIGSTOP)
                threading.Timer(pause, os.kill, (server, signal.SIGCONT)).start()
                time.sleep(0.2)
            return count

    client = await nats.connect("nats://127.0.0.1:31282")
    jetstream = client.jetstream(timeout=3)
    bucket = f"pause{pause}"
    store = await jetstream.create_object_store(bucket)
    await store.put("snapshot", b"o" * 1000)
    try:
        await store.put("snapshot", Source(b"n" * 300000))
        put = "succeeded"
    except nats.errors.TimeoutError:
        put = "timed out"
    await asyncio.sleep(1)

    [info] = await store.list(ignore_deletes=True)
    chunks = (await jetstream.stream_info(f"OBJ_{bucket}", subjects_filter=f"$O.{bucket}.C.*")).state.subjects
    stored = chunks.pop(f"$O.{bucket}.C.{info.nuid}", 0)
    others = sum(chunks.values())
    await client.close()
    print(f"pause of {pause} s: put {put}, listed with {info.size} bytes, {stored} of its {info.chunks} chunks stored, other chunks {others}")
    assert (put, info.size, stored, others) == expected, "this has changed"


asyncio.run(run(1, ("succeeded", 300000, 3, 0)))
asyncio.run(run(4, ("timed out", 300000, 0, 1)))
PYTHON
