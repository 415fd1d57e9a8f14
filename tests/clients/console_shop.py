"""The data of a small shop, for the console's test and for the picture in its documentation."""

import json

from confluent_kafka import TopicPartition
from harness import wait_until
from harness.etcd import Etcd
from harness.kafka import Kafka

MARKUP = '<img src=x onerror="window.injected=1"><script>window.injected=1</script>'
# Parsing and printing would change each of these numbers.
EXACT_JSON = '{"id":12345678901234567890,"price":1.10,"far":1e999,"tags":["a,b",{}]}'
# It is in every name and value for which the clerk has no grant.
PRIVATE = "payroll"


def compact(value):
    return json.dumps(value, separators=(",", ":"))


class Shop:
    def __init__(self, cluster):
        self.cluster = cluster
        self.etcd = Etcd(cluster.add_front_end("etcd")).wait_until_ready()
        self.kafka = Kafka(cluster.add_front_end("kafka"))
        self.producer = self.kafka.producer({"compression.type": "zstd"})
        for topic, partitions in {"orders": 3, "payments": 2, "oddities": 1, PRIVATE: 1}.items():
            self.kafka.create(topic, partitions)
        self.add_private_data()
        self.add_oddities()
        self.add_past()
        self.add_newest_orders()

    def produce(self, topic, records, **options):
        for key, value in records:
            self.producer.produce(topic, value, key, **options)
        assert self.producer.flush(60) == 0

    def transact(self, *steps):
        done = self.cluster.attempt("kv", "txn", "--map", "shop", "-f", "-", stdin=compact({"then": steps}))
        assert done.returncode == 0, done.stderr

    def commit(self, group, topic, offset):
        consumer = self.kafka.consumer({"group.id": group})
        consumer.commit(offsets=[TopicPartition(topic, 0, offset)], asynchronous=False)
        consumer.close()

    def add_private_data(self):
        self.etcd.put({b"/payroll/ann": b"payroll 1"}, self.etcd.grant(3600))
        self.transact(
            {"put": {"map": PRIVATE, "key": "payroll/bob", "value": "payroll 2"}},
            {"send": {"topic": PRIVATE, "key": "bob", "value": "payroll 3"}},
            {"send": {"topic": "orders", "key": "staff", "value": "a staff order"}},
        )
        self.commit(PRIVATE, PRIVATE, 1)
        self.cluster.run("log", "append", "--stream", "payroll-audit", "payroll 4")
        self.cluster.run("cursor", "set", "payroll-export", 0, "--stream", "payroll-audit")
        self.cluster.run("lock", "acquire", "payroll-run", "--lease", "1h", "--owner", "accounts-1")

    def add_oddities(self):
        values = [MARKUP, EXACT_JSON, b"\xff\x00\xfe", "gpj.\u202eexe\x1b[0m", "w" * 50_000 + "END", None]
        self.produce("oddities", [(MARKUP, value) for value in values], headers={MARKUP: MARKUP})
        self.etcd.put({MARKUP.encode(): MARKUP.encode(), b"\xff\xfe": b"of a binary key", b"k" * 200: b"&?#"})
        self.commit(MARKUP, "oddities", 1)

    def add_past(self):
        for number in range(900, 1020):
            order = {"order": number, "item": ["fan", "shawl", "hat"][number % 3], "total": 19.5 + number % 40}
            self.producer.produce("orders", compact(order), str(number), partition=number % 3)
        self.produce("payments", [(str(it), compact({"order": it})) for it in range(900, 940)], partition=0)
        self.commit("billing", "payments", 15)
        self.member = self.kafka.consumer(
            {"group.id": "billing", "client.id": "billing-1", "auto.offset.reset": "latest"}
        )
        self.member.subscribe(["payments"])
        wait_until(lambda: self.member.poll(1), 120, "the group")
        self.lease = self.etcd.grant(3600)
        self.etcd.put({b"/shop/leader/%x" % self.lease: b"checkout-1"}, self.lease)
        self.etcd.put({b"/shop/config/shipping": b'{"free_from":80}'})
        self.transact({"put": {"key": "stock/tango-shoes", "value": "13"}})

    def add_newest_orders(self):
        self.order(1041, "Carlos", stock=12)
        self.etcd.put({b"/shop/config/shipping": b'{"free_from":50}'})
        self.produce("payments", [("1041", '{"order":1041,"amount":129.00,"method":"card"}')], partition=0)
        self.member.commit(offsets=[TopicPartition("payments", 0, 24)], asynchronous=False)
        self.order(1042, "Malena", stock=11)

    def order(self, number, customer, stock):
        event = {"order": number, "item": "tango-shoes", "total": 129}
        self.transact(
            {"put": {"key": "stock/tango-shoes", "value": str(stock)}},
            {"put": {"key": f"order/{number}", "value": compact({"customer": customer, "state": "placed"})}},
            {"send": {"topic": "orders", "key": str(number), "value": compact(event)}},
        )
