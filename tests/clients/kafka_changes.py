"""Change feeds: of keys that etcd's clients write, and of a stock, by `store/examples/outbox.rs`."""

import base64
import json
import os
import subprocess
import urllib.request

from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient, NewTopic

SERVERS = {"bootstrap.servers": f"{os.environ['KAFKA_1']},{os.environ['KAFKA_2']}", "log_level": 2}
CLUSTER = os.path.join(os.environ["WORK"], "cluster", "milonga.toml")
ADMIN = AdminClient(SERVERS)
SOURCE = os.path.join(os.path.dirname(__file__), "..", "..", "Cargo.toml")
EXAMPLE = ["cargo", "run", "--manifest-path", SOURCE, "-p", "milonga-store", "--example", "outbox", "--"]


def create(topic, **config):
    config = {name.replace("_", "."): value for name, value in config.items()}
    ADMIN.create_topics([NewTopic(topic, 1, 1, config=config)])[topic].result(30)


def read(topic, count):
    """Keys and values of the next records for the group, which goes on there."""
    consumer = Consumer(SERVERS | {"group.id": "changes", "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    records = []
    while len(records) < count:
        record = consumer.poll(60)
        assert record is not None and not record.error(), "no record"
        records.append((record.key(), record.value()))
    consumer.close()
    return records


def etcd(method, **request):
    """Calls a front end for etcd's clients. Returns the revision."""
    request = {name: base64.b64encode(it).decode() if isinstance(it, bytes) else it for name, it in request.items()}
    url = f"http://127.0.0.1:{os.environ['PORT_1']}/v3/kv/{method}"
    with urllib.request.urlopen(url, json.dumps(request).encode(), timeout=60) as answer:
        return int(json.load(answer)["header"]["revision"])


def front_ends(verb):
    for number in ["3", "4"]:
        subprocess.run(["front_end.sh", verb, number], check=True)


def changes_of_keys():
    etcd("put", key=b"sales/1", value=b"shoes")
    create("etcd-sales", milonga_changes="etcd:sales/")
    assert read("etcd-sales", 1) == [(b"sales/1", b"shoes")]
    etcd("put", key=b"other", value=b"shoes")
    etcd("put", key=b"sales/2", value=b"hats")
    etcd("deleterange", key=b"sales/1")
    assert read("etcd-sales", 2) == [(b"sales/2", b"hats"), (b"sales/1", None)]
    front_ends("kill")
    for left in [b"3", b"2", b"1"]:
        etcd("compaction", revision=etcd("put", key=b"sales/left", value=left))
    front_ends("start")
    assert read("etcd-sales", 3) == [(b"sales/left", left) for left in [b"3", b"2", b"1"]]


def outbox():
    create("sales")
    stock = [os.environ["MILONGA"], "--cluster", CLUSTER, "kv", "--map", "stock"]
    subprocess.run([*stock, "put", "shoes", "1"], check=True)
    for _ in range(2):
        subprocess.run([*EXAMPLE, CLUSTER, "shoes"], check=True)
    assert subprocess.check_output([*stock, "get", "shoes"]) == b"0\n"
    assert read("sales", 1) == [(b"shoes", b"0 left")]


for check in [changes_of_keys, outbox]:
    print(check.__name__, flush=True)
    check()
