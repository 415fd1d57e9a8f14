#!/usr/bin/env bash
# Taskiq's `ListRedisScheduleSource` never sends some timed tasks if its key prefix has a colon, as names in Redis usually do. Tasks are filed
# by their minute, and the scheduler reads the current minute and all earlier ones once a minute. But to find the earlier ones it splits their
# keys at the second colon, and skips those that then do not parse, with a message at debug level only. So a task that is added for the current
# minute after that minute's read stays in Redis unsent, also after a restart. Tasks that are there before their minute's read are sent.
#
# Seen with taskiq 0.13.0, taskiq-redis 1.2.4, redis-py 8.2.1 and Redis 7.0.15 (Debian 12, amd64). Task a is added before the scheduler starts
# and b while it runs, each for two seconds later. The scheduler runs for 65 seconds and is then restarted:
#   prefix shop-schedule: sent a b, 0 still stored, 0 warnings
#   prefix shop:schedule: sent a, 1 still stored, 0 warnings
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download redis-server=5:7.0.15-1~deb12u7 redis-tools=5:7.0.15-1~deb12u7 \
    libjemalloc2=5.3.0-1 liblzf1=3.6-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check taskiq==0.13.0 taskiq-redis==1.2.4 redis==8.2.1
export PORT=23652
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
from datetime import datetime, timedelta, timezone

from redis.asyncio import Redis
from taskiq import TaskiqScheduler
from taskiq.cli.scheduler.args import SchedulerArgs
from taskiq.cli.scheduler.run import run_scheduler
from taskiq_redis import ListQueueBroker, ListRedisScheduleSource

url = f"redis://127.0.0.1:{os.environ['PORT']}"
warnings = []
handler = logging.Handler(logging.WARNING)
handler.emit = warnings.append
logging.getLogger().addHandler(handler)


async def run(prefix, queue):
    broker = ListQueueBroker(url, queue_name=queue)
    source = ListRedisScheduleSource(url, prefix=prefix)

    @broker.task("work")
    async def work(name):
        pass

    async def add(name):
        await work.schedule_by_time(source, datetime.now(timezone.utc) + timedelta(seconds=2), name)

    async def schedule(seconds):
        arguments = SchedulerArgs(TaskiqScheduler(broker, [source]), modules=[], configure_logging=False)
        running = asyncio.create_task(run_scheduler(arguments))
        await asyncio.sleep(seconds)
        running.cancel()
        await running

    await add("a")
    first = asyncio.create_task(schedule(65))
    await asyncio.sleep(4)
    await add("b")
    await first
    await schedule(3)
    async with Redis.from_url(url) as redis:
        sent = [broker.formatter.loads(message).args[0] for message in reversed(await redis.lrange(queue, 0, -1))]
        stored = await redis.keys(f"{prefix}:data:*")
    return f"sent {' '.join(sent)}, {len(stored)} still stored, {len(warnings)} warnings"


async def main():
    # Both tasks are to be due within the minute in which the scheduler starts.
    while datetime.now(timezone.utc).second > 45:
        await asyncio.sleep(0.5)
    cases = {"shop-schedule": "sent a b, 0 still stored, 0 warnings", "shop:schedule": "sent a, 1 still stored, 0 warnings"}
    results = await asyncio.gather(*(run(prefix, f"queue{number}") for number, prefix in enumerate(cases)))
    for (prefix, expected), seen in zip(cases.items(), results):
        print(f"prefix {prefix}: {seen}")
        assert seen == expected, "this has changed"


asyncio.run(main())
PYTHON
