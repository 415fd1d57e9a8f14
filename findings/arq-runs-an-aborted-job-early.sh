#!/usr/bin/env bash
# In arq, a job queue in Redis, aborting a job that is deferred until tomorrow can make it run now. The manual says that `abort` has no effect
# unless the worker has `allow_abort_jobs`. But `abort` first moves the job to the front of the queue, so that a worker finds it and discards
# it. A worker without that option finds it too, and runs it. `abort` returns False, but only after the job has done its work a day early.
#
# Seen with arq 0.28.0, redis-py 5.3.1 and Redis 7.0.15 (Debian 12, amd64), for a job that is deferred by one day, after two seconds:
#   no abort: did not run, deferred
#   abort, worker with allow_abort_jobs: abort returns True, did not run, complete
#   abort, worker without it: abort returns False, ran, complete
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
export PORT=25663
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
from datetime import timedelta

from arq import Worker, create_pool, func
from arq.connections import RedisSettings

logging.disable(logging.CRITICAL)


async def run(database, abort, allowed):
    settings = RedisSettings("127.0.0.1", int(os.environ["PORT"]), database=database)
    runs = []

    async def work(context):
        runs.append(context["job_id"])

    worker = Worker([func(work, name="work")], redis_settings=settings, allow_abort_jobs=allowed, handle_signals=False)
    running = asyncio.create_task(worker.async_run())
    pool = await create_pool(settings)
    job = await pool.enqueue_job("work", _defer_by=timedelta(days=1))
    answer = f"abort returns {await job.abort(timeout=20)}, " if abort else ""
    await asyncio.sleep(2)
    seen = f"{answer}{'ran' if runs else 'did not run'}, {(await job.status()).value}"
    await worker.close()
    await asyncio.gather(running, return_exceptions=True)
    await pool.aclose()
    return seen


for database, (name, abort, allowed, expected) in enumerate((
    ("no abort", False, False, "did not run, deferred"),
    ("abort, worker with allow_abort_jobs", True, True, "abort returns True, did not run, complete"),
    ("abort, worker without it", True, False, "abort returns False, ran, complete"),
)):
    seen = asyncio.run(asyncio.wait_for(run(database, abort, allowed), 60))
    print(f"{name}: {seen}")
    assert seen == expected, "this has changed"
PYTHON
