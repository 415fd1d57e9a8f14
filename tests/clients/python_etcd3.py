"""python-etcd3 against both front ends. It knows one endpoint, so after a loss the program goes on
at the other one, from the revision after the last event."""

import os
import subprocess
import threading
import time

import etcd3
import grpc


def connect(number):
    return etcd3.client(port=int(os.environ[f"PORT_{number}"]), timeout=10)


def wait_until(condition, seconds=30):
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "timeout"
        time.sleep(0.1)


def keys_and_transactions(client, other):
    for name, value in [("a", "1"), ("b", "2"), ("c", "3")]:
        client.put(f"py/{name}", value)
    assert other.get("py/b")[0] == b"2"
    pairs = [(meta.key, value) for value, meta in other.get_prefix("py/", sort_order="descend")]
    assert pairs == [(b"py/c", b"3"), (b"py/b", b"2"), (b"py/a", b"1")], pairs

    assert client.replace("py/a", "1", "one")
    assert not client.replace("py/a", "1", "uno")
    assert not client.put_if_not_exists("py/a", "again")
    parts = client.transactions
    done, answers = client.transaction(
        compare=[parts.value("py/a") == "one", parts.version("py/b") > 0],
        success=[parts.put("py/a", "two"), parts.get("py/a")],
        failure=[parts.delete("py/a")],
    )
    assert done and answers[1][0][0] == b"two", answers
    assert client.delete("py/a")
    assert client.delete_prefix("py/").deleted == 2
    assert other.get("py/b") == (None, None)


def leases(client, other):
    lease = client.lease(3)
    client.put("py/worker", "here", lease=lease)
    end = time.monotonic() + 6
    while time.monotonic() < end:  # Twice its TTL.
        assert lease.refresh()[0].TTL == 3
        assert other.get("py/worker")[0] == b"here"
        time.sleep(0.3)
    wait_until(lambda: other.get("py/worker")[0] is None)


def locks(client, other):
    first, second = client.lock("py", ttl=20), other.lock("py", ttl=20)
    assert first.acquire()
    assert not second.acquire(timeout=1)
    waiting = threading.Thread(target=second.acquire, args=(30,))
    waiting.start()
    assert first.is_acquired() and not second.is_acquired()
    first.release()
    waiting.join(30)
    assert second.is_acquired()
    second.release()


def watch_across_a_loss(client, other):
    """Puts go to the second front end, events come from the first one until it is killed."""
    total = 2000
    start = other.put("py/start", "").header.revision + 1
    numbers = range(total)
    writer = threading.Thread(target=lambda: [other.put("py/n", str(n)) for n in numbers])
    writer.start()

    seen = []

    def follow(source, until):
        events, cancel = source.watch("py/n", start_revision=start + len(seen))
        for event in events:
            assert event.mod_revision == start + len(seen), "a revision is missing"
            seen.append(int(event.value))
            if len(seen) == until:
                subprocess.run(["front_end.sh", "kill", "1"], check=True)
            if len(seen) == total:
                cancel()

    try:
        follow(client, until=200)
    except etcd3.exceptions.ConnectionFailedError:
        print("lost the first front end after", len(seen), "events")
    assert 200 <= len(seen) < total, len(seen)
    follow(connect(2), until=None)
    writer.join()
    assert seen == list(numbers)


def health_and_gzip(client, _):
    check = client.channel.unary_unary("/grpc.health.v1.Health/Check")
    assert check(b"") == b"\x08\x01"  # SERVING
    gzip = {"compression": grpc.Compression.Gzip, "timeout": 10}
    key = b"gzip/" + b"z" * 1000  # Messages that would not shrink are sent as they are.
    put = client.kvstub.Put(etcd3.etcdrpc.PutRequest(key=key, value=b"v"), **gzip)
    assert client.get(key)[0] == b"v"
    create = {"key": key, "start_revision": put.header.revision}
    request = etcd3.etcdrpc.WatchRequest(create_request=create)
    watch = etcd3.etcdrpc.WatchStub(client.channel).Watch(iter([request]), **gzip)
    assert next(watch).created and next(watch).events[0].kv.key == key
    watch.cancel()


def several_addresses(client, _):
    """As clients for C++ connect. The list is the `:authority` of each request."""
    addresses = ",".join(f"127.0.0.1:{os.environ[f'PORT_{number}']}" for number in (1, 2))
    with grpc.insecure_channel(f"ipv4:{addresses}") as channel:
        for value in (b"1", b"2"):
            request = etcd3.etcdrpc.PutRequest(key=b"addresses", value=value)
            etcd3.etcdrpc.KVStub(channel).Put(request, timeout=10)
    assert client.get("addresses")[0] == b"2"


def certificates(*_):
    """As from another machine, with an ordinary client certificate."""
    milonga, cluster = os.environ["MILONGA"], os.environ["WORK"] + "/cluster"
    issue = "certs issue --role trusted --name python --host 127.0.0.1".split()
    subprocess.run([milonga, *issue, "--dir", f"{cluster}/certs"], check=True)
    with open(f"{cluster}/milonga.toml") as admin, open(f"{cluster}/python.toml", "w") as own:
        own.write(admin.read().replace("admin.", "python."))
    serve = "etcd --tls --keyspace tls --listen 127.0.0.1:0".split()
    with subprocess.Popen([milonga, "--cluster", own.name, *serve], stdout=subprocess.PIPE) as front:
        try:
            port = int(front.stdout.readline().rsplit(b":")[-1])
            files = [f"{cluster}/certs/{name}" for name in ("ca.pem", "writer.key", "writer.pem")]
            assert etcd3.client("127.0.0.1", port, *files, timeout=10).put("k", "v").header.revision == 2
        finally:
            front.terminate()


first, second = connect(1), connect(2)
print(first.status().version, [member.name for member in first.members])
for check in [
    health_and_gzip,
    several_addresses,
    certificates,
    keys_and_transactions,
    leases,
    locks,
    watch_across_a_loss,
]:
    print(check.__name__, flush=True)
    check(first, second)
