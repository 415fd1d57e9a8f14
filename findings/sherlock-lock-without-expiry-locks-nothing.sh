#!/usr/bin/env bash
# Sherlock documents `expire=None` for a lock that does not expire. With Redis such a lock is gone as soon as it is taken, and every caller
# acquires it. None is sent as -1, the Lua script compares that argument, a string, with the number -1, and so runs EXPIRE with -1, which deletes
# the key. A fraction, also of the documented type, has the opposite effect: EXPIRE refuses it after SETNX has succeeded, and Redis undoes nothing
# of a failed script. So `acquire` raises an error and leaves a lock that has no holder and never expires.
#
# Seen with sherlock 0.4.1, redis-py 8.2.1 and Redis 7.0.15 (Debian 12, amd64), for two callers of `acquire` and no release:
#   expire=60: first True, second False, key expires
#   expire=None: first True, second True, key is absent
#   expire=1.5: first ResponseError, second False, key never expires
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download redis-server=5:7.0.15-1~deb12u7 redis-tools=5:7.0.15-1~deb12u7 \
    libjemalloc2=5.3.0-1 liblzf1=3.6-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: sherlock==0.4.1 redis==8.2.1
LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/redis-server --bind 127.0.0.1 --port 36474 --save "" >log &
server=$!
until grep --no-messages --quiet 'Ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - <<'PYTHON'
import redis
import sherlock

client = redis.Redis("127.0.0.1", 36474)


def acquire(lock):
    try:
        return lock.acquire(blocking=False)
    except redis.ResponseError:
        return "ResponseError"


def run(expire):
    name = f"lock-{expire}"
    locks = [sherlock.RedisLock(name, client=client, expire=expire) for _ in range(2)]
    first, second = map(acquire, locks)
    key = {-2: "is absent", -1: "never expires"}.get(client.ttl(name), "expires")
    print(f"expire={expire}: first {first}, second {second}, key {key}")
    return first, second, key


seen = [run(60), run(None), run(1.5)]
assert seen == [(True, False, "expires"), (True, True, "is absent"), ("ResponseError", False, "never expires")], "this has changed"
PYTHON
