#!/usr/bin/env bash
# Locks of etcd with different names are not independent if one name is a path below the other. A lock "jobs" waits for every older key that begins
# with "jobs/", so also for the holder of the lock "jobs/1". It is no hierarchy of locks either: "jobs/1" is granted while "jobs" is held. And
# an ordinary key such as "jobs/config" counts as a holder, without a lease that would ever end.
#
# Seen with etcd 3.4.23 (Debian 12, amd64; 3.5.1 does the same for the two locks), for clients with a lease each:
#   lock a/1 is held, lock a: waits until that is gone
#   lock b is held, lock b/1: granted at once
#   key c/config exists, lock c: waits until that is gone
set -euo pipefail

folder=$(mktemp -d)
servers=()
trap '[ ${#servers[@]} = 0 ] || kill "${servers[@]}"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download etcd-server=3.4.23-4+b4 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
PATH=$folder/usr/bin:$PATH
etcd --version | sed --quiet 1p

url=http://127.0.0.1:32379
etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:32380 >log 2>&1 &
servers+=($!)
curl --silent --fail --output health --retry 20 --retry-all-errors --retry-delay 1 $url/health

python3 - <<'PYTHON'
import base64
import json
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor


def call(path, **fields):
    fields = {name: base64.b64encode(value).decode() if isinstance(value, bytes) else value for name, value in fields.items()}
    try:
        return json.load(urllib.request.urlopen("http://127.0.0.1:32379/v3/" + path, json.dumps(fields).encode(), timeout=30))
    except urllib.error.HTTPError as error:
        return {"error": json.load(error)["message"]}


def lease(seconds=60):
    return call("lease/grant", TTL=seconds)["ID"]


def lock_beside(key, name):
    with ThreadPoolExecutor() as pool:
        locking = pool.submit(call, "lock/lock", name=name, lease=lease())
        time.sleep(3)
        early = locking.done()
        assert call("kv/deleterange", key=key)["deleted"] == "1"
        assert "key" in locking.result()
        return "granted at once" if early else "waits until that is gone"


seen = {
    "lock a/1 is held, lock a": lock_beside(call("lock/lock", name=b"a/1", lease=lease())["key"], b"a"),
    "lock b is held, lock b/1": lock_beside(call("lock/lock", name=b"b", lease=lease())["key"], b"b/1"),
}
call("kv/put", key=b"c/config", value=b"x")
seen["key c/config exists, lock c"] = lock_beside(b"c/config", b"c")
for name, result in seen.items():
    print(f"{name}: {result}")
assert list(seen.values()) == ["waits until that is gone", "granted at once", "waits until that is gone"], "this has changed"
PYTHON
