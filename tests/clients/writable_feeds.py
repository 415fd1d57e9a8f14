"""Kafka's transactions write etcd's keys through change feeds.

With librdkafka and Java, a stale `milonga.if-revision` aborts all of a transaction, and the producer goes on. Then
Kafka Streams keeps counts as keys, while it and each machine are killed amid transactions that have staged keys.

writable_feeds.py MILONGA JAR_FOLDER
"""

import collections
import contextlib
import itertools
import os
import random
import signal
import sys
import threading
import time
from pathlib import Path

from confluent_kafka import OFFSET_INVALID, IsolationLevel, KafkaException, TopicPartition
from confluent_kafka.admin import OffsetSpec

from harness import output_of, wait_until
from harness.cluster import Cluster, spawn
from harness.etcd import Etcd, grpc, prefix_range, rpc
from harness.kafka import Kafka, check_delivery, flush

HERE = Path(__file__).parent
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{sys.argv[2]}/*"]
PRODUCER_LOG = "-Dorg.slf4j.simpleLogger.log.org.apache.kafka.clients.producer.internals"
PARTITIONS = 4
WORDS = [b"/counts/word-%d" % number for number in range(50)]
CHANGELOG = "word-count-counts-changelog"
UNCOMMITTED = {"isolation.level": "read_uncommitted"}


def create_feed(kafka, name, prefix):
    kafka.create(name, PARTITIONS, {"milonga.changes": f"etcd:{prefix}", "milonga.writable": "true"})


def write_with_librdkafka(kafka, revision):
    """Runs two transactions, each with two keys, a record and an offset. The first names a stale revision."""
    producer, consumer = kafka.transactional_producer("librdkafka"), kafka.consumer({"group.id": "librdkafka"})

    def stage(value, revision, partition):
        condition, offsets = {"milonga.if-revision": str(revision)}, [TopicPartition("librdkafka", partition, 7)]
        producer.begin_transaction()
        producer.produce("librdkafka-feed", value, "/librdkafka/guarded", headers=condition, on_delivery=check_delivery)
        producer.produce("librdkafka-feed", value, f"/librdkafka/{value}", on_delivery=check_delivery)
        producer.produce("librdkafka", value, partition=0, on_delivery=check_delivery)
        flush(producer)
        producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), 60)

    stage("stale", revision - 1, 0)
    try:
        producer.commit_transaction(60)
        raise AssertionError("a stale revision was accepted")
    except KafkaException as error:
        print(f"librdkafka: {error}", flush=True)
        assert error.args[0].txn_requires_abort()
        producer.abort_transaction(60)

    stage("current", revision, 1)
    producer.commit_transaction(60)
    consumer.close()


def write_with_java(kafka, revision):
    print(output_of([*JAVA, HERE / "StaleRevision.java", kafka.settings["bootstrap.servers"], revision]), end="")


def check_stale_revision(kafka, etcd, name, write):
    prefix = f"/{name}/".encode()
    kafka.create(name, 2)
    create_feed(kafka, f"{name}-feed", prefix.decode())
    revision = etcd.put({prefix + b"guarded": b"first"})

    write(kafka, revision)

    keys = [(it.key, it.value, it.mod_revision) for it in etcd.range(**prefix_range(prefix)).kvs]
    assert keys == [(prefix + key, b"current", revision + 1) for key in (b"current", b"guarded")], keys
    assert [it.value() for it in kafka.read(name, 2, UNCOMMITTED)] == [b"stale", b"current"]
    assert [it.value() for it in kafka.read(name, 2)] == [b"current"]
    with kafka.consumer({"group.id": name}) as consumer:
        offsets = consumer.committed([TopicPartition(name, 0), TopicPartition(name, 1)], 60)
    assert [it.offset for it in offsets] == [OFFSET_INVALID, 7], offsets


class CountWatcher:
    """Collects each change as (word, count, revision), and goes on at the next machine after a failure."""

    def __init__(self, front_ends):
        self.changes = []
        threading.Thread(target=self.watch, args=[front_ends], daemon=True).start()

    def watch(self, front_ends):
        for etcd in itertools.cycle(map(Etcd, front_ends)):
            start = self.changes[-1][2] + 1 if self.changes else 1
            request = rpc.WatchRequest(create_request=prefix_range(b"/counts/") | {"start_revision": start})
            with contextlib.suppress(grpc.RpcError):
                for answer in etcd.watches.Watch(iter([request])):
                    self.changes += [(it.kv.key, int(it.kv.value), it.kv.mod_revision) for it in answer.events]
            time.sleep(0.1)

    def counts(self):
        """Returns the latest ones. The repetition of an aborted count would not be higher."""
        counts = collections.Counter()
        for word, count, revision in self.changes.copy():
            assert count > counts[word], f"{word} went from {counts[word]} to {count} at revision {revision}"
            counts[word] = count
        return counts


class WordCount:
    def __init__(self, cluster, kafka):
        self.cluster, self.kafka, self.log = cluster, kafka, cluster.home / "application.log"
        self.sent, self.producer = collections.Counter(), kafka.producer()
        self.watcher = CountWatcher(cluster.serving("etcd"))
        self.start()

    def start(self):
        logging = [f"{PRODUCER_LOG}.ProducerBatch=trace", f"{PRODUCER_LOG}.TransactionManager=debug"]
        arguments = [self.kafka.settings["bootstrap.servers"], self.cluster.home / "application", "classic"]
        with open(self.log, "w") as log:
            self.application = spawn([*JAVA, *logging, HERE / "WordCount.java", *arguments], stdout=log, stderr=log)

    def kill(self):
        self.application.kill()
        self.application.wait()

    def send(self):
        assert self.application.poll() is None, "the application has failed"
        for number, word in enumerate(random.choices(WORDS, k=20)):
            self.producer.produce("words", word, partition=number % PARTITIONS, on_delivery=check_delivery)
            self.sent[word] += 1

    def catch_up(self, event):
        self.send()
        expected = self.sent.copy()
        wait_until(lambda: self.send() or self.watcher.counts() >= expected, 180, f"the counts after {event}")
        print(f"{self.watcher.counts().total()} words counted after {event}", flush=True)

    def has_staged_keys(self):
        """Tells from the producer's log that counts were acknowledged in a transaction whose end has not begun."""
        transition, _, since = self.log.read_text().rpartition("Transition from state ")[2].partition("\n")
        acknowledged = all(f"Successfully produced messages to {topic}-" in since for topic in ("counts", CHANGELOG))
        return transition == "READY to IN_TRANSACTION" and acknowledged

    def try_pause(self):
        """Leaves the application paused if it has staged keys, so that it cannot commit before a kill."""
        self.send()
        self.application.send_signal(signal.SIGSTOP)
        os.waitpid(self.application.pid, os.WUNTRACED)
        return self.has_staged_keys() or self.resume()

    def resume(self):
        self.application.send_signal(signal.SIGCONT)

    def has_open_transaction(self):
        def ends(level):
            latest = {TopicPartition(CHANGELOG, it): OffsetSpec.latest() for it in range(PARTITIONS)}
            answers = self.kafka.admin.list_offsets(latest, isolation_level=level)
            return sum(it.result().offset for it in answers.values())

        return ends(IsolationLevel.READ_COMMITTED) < ends(IsolationLevel.READ_UNCOMMITTED)

    def changelog(self, settings=None):
        """Returns the counts in an ordinary topic that the application writes in the same transactions."""
        records = self.kafka.read(CHANGELOG, PARTITIONS, settings)
        return collections.Counter({it.key(): int.from_bytes(it.value(), "big") for it in records})

    def check_counts(self, expected):
        for front_end in self.cluster.serving("etcd"):
            stored = {word: int(count) for word, count in Etcd(front_end).scan(b"/counts/")}
            assert stored == expected, f"{front_end.name} has {stored} in place of {expected}"
        wait_until(lambda: self.watcher.counts() >= expected, 120, "the watcher")
        assert self.watcher.counts() == expected, f"the watcher saw too much: {self.watcher.counts() - expected}"

    def check_abort(self):
        """Runs before the restart, after which the application would reach the aborted counts again."""
        wait_until(lambda: not self.has_open_transaction(), 120, "the transaction's timeout")
        committed = self.changelog()
        aborted = self.changelog(UNCOMMITTED) - committed
        assert aborted, "the kill has aborted no count"

        self.check_counts(committed)
        print(f"{aborted.total()} aborted counts stayed unseen", flush=True)

    def check_feed(self):
        """The feed must have the watcher's changes, each once, and in order for each word."""

        def read():
            records = self.kafka.read("counts", PARTITIONS, UNCOMMITTED)
            return [(it.key(), int(it.value()), int(dict(it.headers())["revision"])) for it in records]

        wait_until(lambda: len(read()) >= len(self.watcher.changes), 120, "the feed")
        assert sorted(read(), key=lambda change: change[0]) == sorted(self.watcher.changes)


def check_streams(cluster, kafka):
    kafka.create("words", PARTITIONS)
    create_feed(kafka, "counts", "/counts/")
    job = WordCount(cluster, kafka)
    job.catch_up("the start")

    for machine in cluster.serving("kafka"):
        wait_until(job.try_pause, 120, "staged keys")
        machine.kill()
        job.resume()
        job.catch_up(f"the kill of machine {machine.name}")
        machine.start()

        wait_until(job.try_pause, 120, "staged keys")
        job.kill()
        job.check_abort()
        job.start()
        job.catch_up("a kill of the application")

    flush(job.producer)
    wait_until(lambda: job.watcher.counts() >= job.sent, 120, "the last counts")
    job.kill()
    job.check_counts(job.sent)
    job.check_feed()
    print(f"sound: {job.sent.total()} words in {len(job.watcher.changes)} changes")


with Cluster(sys.argv[1], etcd=3, kafka=3) as cluster:
    kafka, etcd = Kafka(*cluster.serving("kafka")), Etcd(cluster.serving("etcd")[0])
    check_stale_revision(kafka, etcd, "librdkafka", write_with_librdkafka)
    check_stale_revision(kafka, etcd, "java", write_with_java)
    check_streams(cluster, kafka)
