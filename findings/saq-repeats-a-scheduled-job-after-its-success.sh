#!/usr/bin/env bash
# SAQ, a job queue in Redis, runs a job again after it has succeeded, if the job had a start time and was retried while the workers were busy.
# A retry without a delay puts the job at the end of the queue, but also puts its old start time back into the schedule. If it is still waiting
# at the scheduler's next look, which comes every second, it is queued a second time, and a worker runs whatever it takes, even a job that is
# complete. No worker dies and nothing times out. A test with an idle worker does not show this, and a `retry_delay` prevents it.
#
# Seen with saq 0.26.4, redis-py 6.4.0 and Redis 7.0.15 (Debian 12, amd64), for one worker with one slot and a job with `retries=2` that fails
# only at its first attempt. "Busy" is another job of three seconds, which is queued during that attempt:
#   no start time, busy: failure success
#   start time, idle: failure success
#   start time, busy: failure success success
#   start time, busy, retry_delay=0.1: failure success
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download redis-server=5:7.0.15-1~deb12u7 redis-tools=5:7.0.15-1~deb12u7 \
    libjemalloc2=5.3.0-1 liblzf1=3.6-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check saq==0.26.4 redis==6.4.0 typing-extensions==4.16.0
export PORT=23651
LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/redis-server --bind 127.0.0.1 --port "$PORT" --save "" >log &
server=$!
until grep --no-messages --quiet 'Ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - <<'PYTHON'
import asyncio
import logging
import os
import time

from saq import Queue, Worker

logging.disable(logging.CRITICAL)


async def run(name, timed, busy, options):
    queue = Queue.from_url(f"redis://127.0.0.1:{os.environ['PORT']}", name=name)
    runs = []

    async def other(context):
        await asyncio.sleep(3)

    async def work(context):
        if runs:
            runs.append("success")
            return
        runs.append("failure")
        if busy:
            await queue.enqueue("other")
        # This keeps the retry away from the moment at which the scheduler looks.
        await asyncio.sleep(0.3)
        raise ValueError("the first attempt fails")

    await queue.enqueue("work", retries=2, scheduled=int(time.time()) + 2 if timed else 0, **options)
    worker = Worker(queue, [("work", work), ("other", other)], concurrency=1)
    running = asyncio.create_task(worker.start())
    while sum([await queue.count(kind) for kind in ("incomplete", "queued", "active")]):
        await asyncio.sleep(0.1)
    await asyncio.sleep(2)
    await worker.stop()
    await running
    await queue.disconnect()
    return " ".join(runs)


for number, (name, timed, busy, options, expected) in enumerate((
    ("no start time, busy", False, True, {}, "failure success"),
    ("start time, idle", True, False, {}, "failure success"),
    ("start time, busy", True, True, {}, "failure success success"),
    ("start time, busy, retry_delay=0.1", True, True, {"retry_delay": 0.1}, "failure success"),
)):
    seen = asyncio.run(asyncio.wait_for(run(f"queue{number}", timed, busy, options), 60))
    print(f"{name}: {seen}")
    assert seen == expected, "this has changed"
PYTHON
