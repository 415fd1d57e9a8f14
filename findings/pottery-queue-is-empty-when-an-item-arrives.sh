#!/usr/bin/env bash
# `get()` of Pottery's `RedisSimpleQueue` is described as waiting until there is an item. It does wait, but raises QueueEmptyError at the moment
# when the item arrives. It watches the key (WATCH) before its blocking read, so the awaited `put` itself aborts the transaction that removes the
# item, and without a timeout there is no second try. A worker that loops over `get()` thus fails on the first item after it has caught up.
# The item stays in the queue. With a timeout, or with the item there beforehand, it is returned.
#
# Seen with pottery 3.0.1, redis-py 8.2.1 and Redis 7.0.15 (Debian 12, amd64), for one producer and one consumer:
#   put before get(): job, 0 in the queue
#   put during get(): QueueEmptyError, 1 in the queue
#   put during get(timeout=60): job, 0 in the queue
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download redis-server=5:7.0.15-1~deb12u7 redis-tools=5:7.0.15-1~deb12u7 \
    libjemalloc2=5.3.0-1 liblzf1=3.6-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: pottery==3.0.1 redis==8.2.1
LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/redis-server --bind 127.0.0.1 --port 36473 --save "" >log &
server=$!
until grep --no-messages --quiet 'Ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - <<'PYTHON'
import time
from concurrent.futures import ThreadPoolExecutor

import pottery
import redis

client = redis.Redis("127.0.0.1", 36473)


def run(name, early, **options):
    producer = pottery.RedisSimpleQueue(redis=client, key=name)
    consumer = pottery.RedisSimpleQueue(redis=redis.Redis("127.0.0.1", 36473), key=name)
    if early:
        producer.put("job")
    with ThreadPoolExecutor() as threads:
        result = threads.submit(consumer.get, **options)
        if not early:
            while not client.info("clients")["blocked_clients"]:
                assert not result.done(), "this has changed"
                time.sleep(0.01)
            producer.put("job")
        outcome = type(result.exception()).__name__ if result.exception() else result.result()
    print(f"{name}: {outcome}, {producer.qsize()} in the queue")
    return outcome, producer.qsize()


seen = [run("put before get()", True), run("put during get()", False), run("put during get(timeout=60)", False, timeout=60)]
assert seen == [("job", 0), ("QueueEmptyError", 1), ("job", 0)], "this has changed"
PYTHON
