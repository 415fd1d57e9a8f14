"""The order services of examples/ share one shop. They compete for the last articles, and each consumer is killed and
started again while the others go on. Stock, records, shipped counts and the group's offsets must agree.

examples.py MILONGA FOLDER, a copy of examples/ in which `run.sh` has built them
"""

import collections
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import TopicPartition

from harness import wait_until
from harness.cluster import Cluster, spawn
from harness.etcd import Etcd, prefix_range, rpc
from harness.kafka import Kafka

FOLDER = sys.argv[2]
PROGRAMS = {
    "python": [sys.executable, f"{FOLDER}/python/orders.py"],
    "go": [f"{FOLDER}/go/orders"],
    "java": ["java", "-cp", f"{FOLDER}/java/target/classes:{FOLDER}/java/target/dependency/*", "Orders"],
    "rust": [f"{FOLDER}/rust/orders"],
}
PARTITIONS = 3
BULK_ARTICLES = [b"article-%d" % number for number in range(30)]
STOCK = collections.Counter({b"shoes": 10} | dict.fromkeys(BULK_ARTICLES, 1_000_000))


class Shop:
    def __init__(self, cluster):
        self.cluster, self.consumers, self.ordered = cluster, {}, collections.Counter()
        self.etcd, self.kafka = Etcd(cluster.serving("etcd")[0]), Kafka(*cluster.serving("kafka"))
        self.kafka.create("orders", PARTITIONS)
        self.etcd.put({b"/stock/" + article: b"%d" % count for article, count in STOCK.items()})

    def environment(self, language):
        """Spreads the languages over the machines."""
        machine = list(PROGRAMS).index(language) % 3
        addresses = {f"{it.upper()}_ADDRESS": self.cluster.serving(it)[machine].address for it in ("etcd", "kafka")}
        return os.environ | addresses | {"MILONGA_CLUSTER": str(self.cluster.cluster_file())}

    def place(self, language):
        """Orders shoes, and returns false if they are sold out."""
        command = [*PROGRAMS[language], "place", "shoes"]
        done = subprocess.run(command, env=self.environment(language), capture_output=True, text=True, timeout=120)
        assert "ordered shoes" in done.stdout if done.returncode == 0 else "sold out" in done.stderr, done
        return done.returncode == 0

    def place_bulk(self):
        """Orders one of each article, much faster than a program for each could."""
        self.ordered.update(BULK_ARTICLES)
        stock = {b"/stock/" + it: b"%d" % (STOCK[it] - self.ordered[it]) for it in BULK_ARTICLES}
        self.etcd.put(stock | {b"milonga:send/orders/" + it: b"1" for it in BULK_ARTICLES})

    def start_consumer(self, language):
        """Returns once it has shipped an order, and more are waiting. Rust takes a process for each partition."""
        path = self.cluster.home / f"{language}.log"
        arguments = [["ship", it] for it in range(PARTITIONS)] if language == "rust" else [["ship"]]
        with open(path, "w") as log:
            options = {"env": self.environment(language), "stdout": log}
            self.consumers[language] = [spawn(PROGRAMS[language] + it, **options) for it in arguments]
        wait_until(lambda: self.keep_busy() or "shipped" in path.read_text(), 120, f"a shipment in {language}")

    def kill_consumer(self, language):
        for process in self.consumers.pop(language):
            process.kill()
            process.wait()

    def keep_busy(self):
        for _ in range(self.backlog(), 600, len(BULK_ARTICLES)):
            self.place_bulk()

    def backlog(self):
        """Returns the number of waiting orders. Counts and offsets must agree at any moment."""
        for language, processes in self.consumers.items():
            assert all(it.poll() is None for it in processes), f"the consumer in {language} has failed"

        keys = [{"key": b"milonga:offset/orders/%d/shipping" % it} for it in range(PARTITIONS)]
        reads = [{"request_range": it} for it in [prefix_range(b"/shipped/"), *keys]]
        answers = self.etcd.kv.Txn(rpc.TxnRequest(success=reads), 120).responses
        shipped, *offsets = [sum(int(pair.value) for pair in it.response_range.kvs) for it in answers]
        assert shipped == sum(offsets), f"{shipped} orders are shipped at the offsets {offsets}"
        return self.ordered.total() - shipped

    def numbers(self, prefix):
        return collections.Counter({key.removeprefix(prefix): int(value) for key, value in self.etcd.scan(prefix)})

    def audit(self):
        records = list(self.kafka.read("orders", PARTITIONS))
        recorded = collections.Counter(it.key() for it in records)
        sold, shipped = STOCK - self.numbers(b"/stock/"), self.numbers(b"/shipped/")
        assert self.ordered == sold == recorded == shipped, (self.ordered, sold, recorded, shipped)

        with self.kafka.consumer({"group.id": "shipping"}) as consumer:
            committed = consumer.committed([TopicPartition("orders", it) for it in range(PARTITIONS)], 120)
        ends = {it.partition(): it.offset() + 1 for it in records}
        assert {it.partition: it.offset for it in committed} == ends, (committed, ends)


with Cluster(sys.argv[1], etcd=3, kafka=3) as cluster, ThreadPoolExecutor(12) as pool:
    shop = Shop(cluster)
    assert all(pool.map(shop.place, PROGRAMS))
    shop.ordered[b"shoes"] = len(PROGRAMS) + sum(pool.map(shop.place, ["java", *["python", "go", "rust"] * 3]))
    assert not any(pool.map(shop.place, PROGRAMS))

    for language in PROGRAMS:
        shop.start_consumer(language)
        shop.kill_consumer(language)
        print(f"killed the consumer in {language}, with {shop.backlog()} orders waiting", flush=True)
        shop.start_consumer(language)

    # Rust's consumers are no members, so each partition now has two that race, as it may after a rebalance.
    for _ in range(30):
        shop.place_bulk()
        wait_until(lambda: shop.backlog() == 0, 120, "the last shipments")

    for language in PROGRAMS:
        shop.kill_consumer(language)
    shop.audit()
    print(f"sound: {shop.ordered.total()} orders")
