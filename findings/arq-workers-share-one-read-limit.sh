#!/usr/bin/env bash
# With arq, a job queue in Redis, more workers stop helping at 100 running jobs, while further jobs wait and slots are free. A job stays at the
# front of the queue while it runs, and each worker looks only at the first `queue_read_limit` entries, where it skips those that run elsewhere.
# The option is described as how many jobs one poll takes, but it so limits the running jobs of all workers together. It is 100 for workers
# with up to 20 slots, and five times the slots of one worker above that. A test with a few workers does not show this.
#
# Seen with arq 0.28.0, redis-py 5.3.1 and Redis 7.0.15 (Debian 12, amd64), for 200 long jobs and workers with 10 slots each:
#   5 workers: 50 jobs run at once
#   10 workers: 100 jobs run at once
#   15 workers: 100 jobs run at once
#   15 workers with queue_read_limit=200: 150 jobs run at once
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download redis-server=5:7.0.15-1~deb12u7 redis-tools=5:7.0.15-1~deb12u7 \
    libjemalloc2=5.3.0-1 liblzf1=3.6-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check arq==0.28.0 redis==5.3.1 hiredis==3.5.0 PyJWT==2.15.1
export PORT=25664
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

from arq import Worker, create_pool, func
from arq.connections import RedisSettings

logging.disable(logging.CRITICAL)


async def run(database, count, options):
    settings = RedisSettings("127.0.0.1", int(os.environ["PORT"]), database=database, conn_timeout=20)
    started = set()
    end = asyncio.Event()

    async def work(context):
        started.add(context["job_id"])
        await end.wait()

    pool = await create_pool(settings)
    for _ in range(200):
        await pool.enqueue_job("work")
    workers = [Worker([func(work, name="work")], redis_settings=settings, max_jobs=10, handle_signals=False, **options) for _ in range(count)]
    running = [asyncio.create_task(worker.async_run()) for worker in workers]
    # Wait until no job has started for four seconds. A worker polls twice a second.
    seen = None
    while not seen or seen != len(started):
        seen = len(started)
        await asyncio.sleep(4)
    assert not any(task.done() for task in running), "a worker has stopped"
    end.set()
    while await pool.zcard(pool.default_queue_name):
        await asyncio.sleep(0.1)
    assert len(started) == 200, "this has changed"
    for worker in workers:
        await worker.close()
    await asyncio.gather(*running, return_exceptions=True)
    await pool.aclose()
    return seen


for database, (name, count, options, expected) in enumerate((
    ("5 workers", 5, {}, 50),
    ("10 workers", 10, {}, 100),
    ("15 workers", 15, {}, 100),
    ("15 workers with queue_read_limit=200", 15, {"queue_read_limit": 200}, 150),
)):
    seen = asyncio.run(asyncio.wait_for(run(database, count, options), 120))
    print(f"{name}: {seen} jobs run at once")
    assert seen == expected, "this has changed"
PYTHON
