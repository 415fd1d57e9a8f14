"""Real applications, each with a login of its own, and with a check that it has lost and repeated nothing."""

import collections
import contextlib
import http.client
import itertools
import json
import random
import subprocess
import sys
import threading
from pathlib import Path

from confluent_kafka import TopicPartition

from harness import MB, payload, wait_until
from harness.cluster import spawn
from harness.etcd import grpc, prefix_range, rpc
from harness.kafka import NumberedTopic, check_delivery, flush, send
from harness.kubernetes import ApiServer
from harness.tiering import stream_of, tiered
from kafka_streams import note_count, start_word_count
from workers import OUTAGE_SECONDS_MAX, retry

# Each writer tries this often, so that a second without a write is one of an outage.
WRITE_SECONDS = 0.25


class PutProbe:
    """A client of etcd's API that goes on to the next machine when one is slow."""

    EVENTS = ["etcd: puts"]

    def __init__(self, site):
        self.workers, self.clients = site.workers, itertools.cycle(site.etcd_clients("probe", timeout=0.5))
        self.client, self.numbers = next(self.clients), itertools.count(1)
        self.acknowledged = 0
        retry(lambda: self.client.put({b"/probe": b"%09d" % 0}), grpc.RpcError)

    def start(self):
        self.workers.repeat(WRITE_SECONDS / 2, self.put)

    def put(self):
        """Each put must replace the last acknowledged one, or a later one whose answer was lost."""
        number = next(self.numbers)
        unless_overtaken = {"key": b"/probe", "target": "VALUE", "result": "LESS", "value": b"%09d" % number}
        put = {"request_put": {"key": b"/probe", "value": b"%09d" % number, "prev_kv": True}}
        try:
            request = rpc.TxnRequest(compare=[unless_overtaken], success=[put])
            answer = self.client.kv.Txn(request, self.client.timeout)
        except grpc.RpcError:
            self.client = next(self.clients)
            return

        assert answer.succeeded, f"put {number} has found itself, or a later one"
        replaced = int(answer.responses[0].response_put.prev_kv.value)
        assert replaced >= self.acknowledged, f"put {number} has replaced {replaced}, after {self.acknowledged}"
        self.acknowledged = number
        self.workers.count_write("etcd: puts")

    def check(self):
        """Each put has checked that the one before is there."""
        before = self.acknowledged
        wait_until(lambda: self.put() or self.acknowledged > before, 60, "a last put")


class History:
    """A topic that is kept forever, and outgrows the disks. A reader samples its old records."""

    EVENTS = ["history: records acknowledged", "history: old records read"]
    PARTITIONS, RECORD_BYTES = 4, 10_000

    def __init__(self, site, bytes_per_second):
        self.cluster, self.workers, self.kafka = site.cluster, site.workers, site.kafka("history")
        self.topic = NumberedTopic(self.kafka, "history", self.PARTITIONS, self.RECORD_BYTES, tiered(MB))
        self.producer, self.records = self.kafka.producer(), round(bytes_per_second * WRITE_SECONDS / self.RECORD_BYTES)

    def start(self):
        self.workers.repeat(WRITE_SECONDS, self.produce)
        self.workers.repeat(20, self.read_sample)

    def produce(self):
        def delivered(error, record):
            check_delivery(error, record)
            self.workers.count_write("history: records acknowledged")
            self.workers.count("bytes", self.RECORD_BYTES)

        self.topic.produce(self.producer, self.records, delivered)
        self.producer.flush(WRITE_SECONDS)

    def read_sample(self):
        if self.topic.sent < 1000:
            return
        number = random.randrange(self.topic.sent // 2)
        offset, partition = divmod(number, self.PARTITIONS)
        with self.kafka.consumer() as consumer:
            consumer.assign([TopicPartition("history", partition, offset)])
            found = wait_until(lambda: (it := consumer.poll(1)) and it.value(), OUTAGE_SECONDS_MAX, f"record {number}")
        assert found == payload("history", number, self.RECORD_BYTES), f"record {number} is {found[:40]}"
        self.workers.count("history: old records read")

    def check(self):
        flush(self.producer)
        self.topic.check(self.kafka)
        offloaded = stream_of(self.cluster, "history")["offloaded_bytes"]
        assert offloaded > self.topic.sent_bytes / 2, f"only {offloaded} bytes have left the disks"


class Kubernetes:
    """The API server, with a writer that counts in a ConfigMap, and a watch that must see each number once."""

    EVENTS = ["kubernetes: updates", "kubernetes: events watched"]
    MAPS = "/api/v1/namespaces/default/configmaps"
    OUTAGE = (OSError, http.client.HTTPException)

    def __init__(self, site):
        self.workers = site.workers
        authority, certificate, key = site.certificate("apiserver")
        flags = [f"--etcd-servers={','.join(f'https://{it}' for it in site.addresses('etcd'))}"]
        flags += [f"--etcd-cafile={authority}", f"--etcd-certfile={certificate}", f"--etcd-keyfile={key}"]
        self.server = ApiServer(site.client, site.programs, site.folder("kubernetes"))
        self.server.serve(*flags, "--etcd-compaction-interval=2m")

        first = {"metadata": {"name": "counter"}, "data": {"count": "0"}}
        self.written = self.watched = retry(lambda: self.server.call("POST", self.MAPS, first), self.OUTAGE)

    def start(self):
        self.workers.repeat(WRITE_SECONDS, self.update)
        self.workers.repeat(1, self.watch)

    def update(self):
        """The version in the object makes a repeated request fail."""
        count, path = self.count(self.written) + 1, f"{self.MAPS}/counter"
        changed = self.written | {"data": {"count": str(count), "padding": random.randbytes(2000).hex()}}
        try:
            self.written = self.server.call("PUT", path, changed)
            self.workers.count_write("kubernetes: updates")
        except self.OUTAGE:
            found = retry(lambda: self.server.call("GET", path), self.OUTAGE)
            assert self.count(found) in (count - 1, count), f"the count is {self.count(found)} instead of {count}"
            self.written = found

    def watch(self):
        def follow(answer):
            for event in map(json.loads, answer):
                if event["type"] == "ERROR":
                    return event["object"]["code"]
                expected = self.count(self.watched) + 1
                assert self.count(event["object"]) == expected, f"the watch got {event} instead of {expected}"
                self.watched = event["object"]
                self.workers.count("kubernetes: events watched")

        version = self.watched["metadata"]["resourceVersion"]
        query = f"watch=1&timeoutSeconds=10&fieldSelector=metadata.name=counter&resourceVersion={version}"
        with contextlib.suppress(*self.OUTAGE):
            # Like a controller, it starts again when the server's cache no longer has its version.
            if follow(self.server.open("GET", f"{self.MAPS}?{query}")) == http.HTTPStatus.GONE:
                self.watched = self.server.call("GET", f"{self.MAPS}/counter")
                self.workers.count("kubernetes: watches begun again")

    def check(self):
        found = retry(lambda: self.server.call("GET", f"{self.MAPS}/counter"), self.OUTAGE)
        assert self.count(found) - self.count(self.written) in (0, 1), f"the count is {self.count(found)}"
        wait_until(lambda: self.count(self.watched) >= self.count(found) or self.watch(), 120, "the last events")

    @staticmethod
    def count(described):
        return int(described["data"]["count"])


class WordCount:
    """Kafka Streams counts words exactly once. A reader must see the counts 1, 2, 3, … of each word."""

    EVENTS = ["streams: counts read"]
    PARTITIONS = 8

    def __init__(self, site):
        self.workers, kafka = site.workers, site.kafka("streams")
        for topic in "words", "counts":
            kafka.create(topic, self.PARTITIONS, {"retention.ms": 600_000})
        self.sent, self.counted = collections.Counter(), collections.Counter()
        self.last_count = 0
        self.producer, self.consumer = kafka.producer(), kafka.consumer()
        self.consumer.assign([TopicPartition("counts", it, 0) for it in range(self.PARTITIONS)])

        login = f'org.apache.kafka.common.security.scram.ScramLoginModule required username="streams" password="{site.password}";'
        settings = ["security.protocol=SASL_SSL", "sasl.mechanism=SCRAM-SHA-256", f"sasl.jaas.config={login}"]
        settings += ["ssl.truststore.type=PEM", f"ssl.truststore.location={site.authority}"]
        self.application = start_word_count(site.jars, kafka, site.folder("streams"), "classic", *settings)

    def start(self):
        self.workers.repeat(WRITE_SECONDS, self.send)
        self.workers.repeat(0, self.read)

    def send(self):
        for partition in range(self.PARTITIONS):
            word = b"word-%d" % random.randrange(500)
            send(self.producer, "words", word, partition=partition, on_delivery=check_delivery)
            self.sent[word] += 1
        self.producer.poll(0)

    def read(self):
        assert self.application.poll() is None, "the application of Kafka Streams has failed"
        assert self.workers.elapsed() - self.last_count < OUTAGE_SECONDS_MAX, "Kafka Streams counts nothing"
        for record in self.consumer.consume(10_000, 0.5):
            if record.error():
                self.workers.count(f"streams: errors of the reader, {record.error().name()}")
            else:
                note_count(self.counted, record)
                self.last_count = self.workers.elapsed()
                self.workers.count("streams: counts read")

    def check(self):
        flush(self.producer)
        wait_until(lambda: self.read() or self.counted >= self.sent, OUTAGE_SECONDS_MAX, "the last counts")
        assert self.counted == self.sent, f"counted too often: {self.counted - self.sent}"


class Orders:
    """The order service of examples/. Its consumers end at an error, and are started again at any machine."""

    EVENTS = ["orders: placed", "orders: audits"]
    PARTITIONS, STOCK = 3, 1_000_000
    ARTICLES = [b"article-%d" % number for number in range(10)]

    def __init__(self, site):
        self.site, self.workers, self.kafka = site, site.workers, site.kafka("shop")
        self.clients, self.home = site.etcd_clients("shop", timeout=5), site.folder("orders")
        self.kafka.create("orders", self.PARTITIONS)
        self.clients[0].put({b"/stock/" + it: b"%d" % self.STOCK for it in self.ARTICLES})
        self.placed, self.unknown, self.lock = set(), 0, threading.Lock()
        self.consumers = [self.run("ship") for _ in range(2)]

    def run(self, command, **options):
        site, program = self.site, Path(__file__).parent / "order_service.py"
        servers = {
            "ETCD_ADDRESS": random.choice(site.addresses("etcd")),
            "KAFKA_ADDRESS": ",".join(site.addresses("kafka")),
        }
        with open(self.home / f"{command}.log", "a") as log:
            options = {"stdout": subprocess.DEVNULL, "stderr": log, "env": site.environment | servers} | options
            return spawn([sys.executable, program, site.authority, site.password, command], **options)

    def start(self):
        # One at each machine, as behind a load balancer: the example waits 30 s for a silent one.
        addresses = self.site.addresses("etcd")
        for address in addresses:
            placer = self.run("place", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self.workers.repeat(0.9, lambda placer=placer, address=address: self.place(placer, address))
        self.workers.repeat(2, self.audit)

    def place(self, placer, address):
        print(address, random.choice(self.ARTICLES).decode(), file=placer.stdin, flush=True)
        answer = placer.stdout.readline()
        assert answer.startswith(("ordered", "failed")), f"the order service has printed {answer!r}"
        with self.lock:
            if answer.startswith("ordered"):
                # It names the article and the stock that is left, which only a lost order can repeat.
                assert answer not in self.placed, f"the order service has printed {answer!r} twice"
                self.placed.add(answer)
                self.workers.count_write("orders: placed")
            else:
                self.unknown += 1

    def audit(self):
        """Returns the numbers of sold and shipped articles, which must agree with the offsets at any moment."""
        for number, consumer in enumerate(self.consumers):
            if consumer.poll() is not None:
                self.consumers[number] = self.run("ship")
                self.workers.count("orders: consumers started again")

        offsets = [{"key": b"milonga:offset/orders/%d/shipping" % it} for it in range(self.PARTITIONS)]
        reads = [{"request_range": it} for it in [prefix_range(b"/stock/"), prefix_range(b"/shipped/"), *offsets]]
        placed = len(self.placed)
        answer = retry(lambda: random.choice(self.clients).kv.Txn(rpc.TxnRequest(success=reads), 5), grpc.RpcError)
        stock, shipped, *offsets = [sum(int(pair.value) for pair in it.response_range.kvs) for it in answer.responses]

        sold = len(self.ARTICLES) * self.STOCK - stock
        assert shipped == sum(offsets) <= sold, f"of {sold} orders, {shipped} are shipped at the offsets {offsets}"
        assert sold >= placed, f"{placed} orders were acknowledged, but the stock has lost {sold}"
        self.workers.count("orders: audits")
        return sold, shipped

    def check(self):
        wait_until(lambda: len(set(self.audit())) == 1, OUTAGE_SECONDS_MAX, "the last shipments")
        sold, _ = self.audit()
        records = sum(1 for _ in self.kafka.read("orders", self.PARTITIONS))
        assert records == sold <= len(self.placed) + self.unknown, f"{sold} articles were sold with {records} records"

        # An order that was lost in the last power cut has left more in stock than its answer said.
        stock = dict(self.clients[0].scan(b"/stock/"))
        for answer in self.placed:
            _, article, left, _ = answer.replace(",", "").split()
            assert int(stock[f"/stock/{article}".encode()]) <= int(left), f"{answer!r} is lost: {stock}"
