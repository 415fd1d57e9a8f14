#!/usr/bin/env bash
# A FastStream subscriber in a Redis consumer group gets its messages one by one, but takes the whole backlog from Redis in one read. A graceful
# stop waits for the running handler and drops the rest without a warning. They stay pending under the consumer's name, and after a restart under
# that same name it asks for new messages only. So an ordinary restart skips the backlog, with no crash or error, while the group's lag is 0.
# Only a reader that looks for pending messages finds them. With `max_records=1` nothing is left behind here.
#
# Seen with faststream 0.7.8, redis-py 8.2.1 and Redis 7.0.15 (Debian 12, amd64), for 100 messages, a stop during the second, and one more message:
#   max_records=None: 2 handled before the stop, 1 after the restart, 98 pending, lag 0, 0 warnings
#   max_records=1: 2 handled before the stop, 99 after the restart, 0 pending, lag 0, 0 warnings
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download redis-server=5:7.0.15-1~deb12u7 redis-tools=5:7.0.15-1~deb12u7 \
    libjemalloc2=5.3.0-1 liblzf1=3.6-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: faststream==0.7.8 redis==8.2.1
LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/redis-server --bind 127.0.0.1 --port 36453 --save "" >log &
server=$!
until grep --no-messages --quiet 'Ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - <<'PYTHON'
import asyncio
import logging
import queue
from logging.handlers import QueueHandler

import redis
from faststream.redis import RedisBroker, StreamSub

client = redis.Redis("127.0.0.1", 36453)
warnings = queue.SimpleQueue()
logger = logging.Logger("worker", logging.WARNING)
logger.addHandler(QueueHandler(warnings))


async def work(stream, max_records, last):
    """Runs a worker, and stops it while it handles the message `last`."""
    broker = RedisBroker("redis://127.0.0.1:36453", logger=logger, graceful_timeout=30)
    reached = asyncio.Event()
    handled = []

    @broker.subscriber(stream=StreamSub(stream, group="workers", consumer="worker", max_records=max_records))
    async def handle(message: dict):
        if int(message["number"]) == last:
            reached.set()
            await asyncio.sleep(1)
        handled.append(message)

    await broker.start()
    await asyncio.wait_for(reached.wait(), 30)
    await broker.stop()
    return len(handled)


def run(max_records):
    stream = f"jobs-{max_records}"
    client.xgroup_create(stream, "workers", mkstream=True)
    for number in range(1, 101):
        client.xadd(stream, {"number": number})
    before = asyncio.run(work(stream, max_records, last=2))
    client.xadd(stream, {"number": 101})
    after = asyncio.run(work(stream, max_records, last=101))
    group = client.xinfo_groups(stream)[0]
    seen = before, after, group["pending"], group["lag"], warnings.qsize()
    print("max_records={}: {} handled before the stop, {} after the restart, {} pending, lag {}, {} warnings".format(max_records, *seen))
    return seen


assert [run(None), run(1)] == [(2, 1, 98, 0, 0), (2, 99, 0, 0, 0)], "this has changed"
PYTHON
