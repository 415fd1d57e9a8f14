#!/usr/bin/env bash
# An RQ job with `depends_on` is described as running only after its dependencies have finished successfully. But when one of them finishes,
# the check of the others skips those whose record is no longer in Redis. A job that was discarded unrun because its `ttl` ended, or that
# failed and whose `failure_ttl` ended, so counts as a success. The job that depends on it runs, without an error.
#
# Seen with rq 3.1.0, redis-py 6.4.0 and Redis 7.0.15 (Debian 12, amd64). Job c depends on a and b, and b is run two seconds after a's turn:
#   a is still waiting: ran b, c is deferred
#   a was discarded with ttl=1: ran b c, c is finished
#   a failed: ran a b, c is deferred
#   a failed with failure_ttl=1: ran a b c, c is finished
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download redis-server=5:7.0.15-1~deb12u7 redis-tools=5:7.0.15-1~deb12u7 \
    libjemalloc2=5.3.0-1 liblzf1=3.6-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
# With redis-py 8.2.1, a worker sometimes takes a minute to stop.
python/bin/pip install --quiet --disable-pip-version-check rq==3.1.0 redis==6.4.0
export PORT=31875
LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/redis-server --bind 127.0.0.1 --port "$PORT" --save "" >log &
server=$!
until grep --no-messages --quiet 'Ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

cat >tasks.py <<'PYTHON'
runs = []


def work(name):
    runs.append(name)
    if name == "a":
        raise ValueError("this job fails")
PYTHON

python/bin/python - <<'PYTHON'
import logging
import os
import time

import tasks
from redis import Redis
from rq import Queue, SimpleWorker

logging.disable(logging.CRITICAL)
redis = Redis(host="127.0.0.1", port=int(os.environ["PORT"]))
first, second = Queue("first", connection=redis), Queue("second", connection=redis)

for name, attempted, options, expected in (
    ("a is still waiting", False, {}, "ran b, c is deferred"),
    ("a was discarded with ttl=1", False, {"ttl": 1}, "ran b c, c is finished"),
    ("a failed", True, {}, "ran a b, c is deferred"),
    ("a failed with failure_ttl=1", True, {"failure_ttl": 1}, "ran a b c, c is finished"),
):
    redis.flushall()
    tasks.runs.clear()
    a = first.enqueue(tasks.work, "a", **options)
    b = second.enqueue(tasks.work, "b")
    c = second.enqueue(tasks.work, "c", depends_on=[a, b])
    if attempted:
        SimpleWorker([first], connection=redis).work(burst=True)
    time.sleep(2)
    SimpleWorker([second], connection=redis).work(burst=True)
    seen = f"ran {' '.join(tasks.runs)}, c is {c.get_status().value}"
    print(f"{name}: {seen}")
    assert seen == expected, "this has changed"
PYTHON
