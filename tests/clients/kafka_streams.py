"""Kafka Streams counts words in 64 partitions with `exactly_once_v2`, while each front end, the sequencer, a log unit
and the application are killed. A reader of committed records must see the counts 1, 2, 3, … of each word, each once.
Before that, the application must fail with `group.protocol=streams`, and say why.

kafka_streams.py MILONGA JAR_FOLDER
"""

import collections
import random
import sys
import time
from pathlib import Path

from confluent_kafka import TopicPartition

from harness import wait_until
from harness.cluster import Cluster, spawn
from harness.kafka import Kafka, check_delivery, flush
from harness.outages import outages

PARTITIONS = 64
WORDS = [b"word-%d" % number for number in range(500)]


def note_count(counted, record):
    assert not record.error(), record.error()
    word, count = record.key(), int(record.value())
    assert count == counted[word] + 1, f"the count of {word} went from {counted[word]} to {count}"
    counted[word] = count


def start_word_count(jars, kafka, home, protocol, *settings):
    # With SASL, the client looks up the name of each address, and no name server answers in a namespace.
    java = ["java", "-XX:TieredStopAtLevel=1", "-Djdk.net.hosts.file=/etc/hosts"]
    java += ["-cp", f"{jars}/*", Path(__file__).parent / "WordCount.java"]
    arguments = [kafka.settings["bootstrap.servers"], home / "application", protocol, *settings]
    with open(home / "application.log", "a") as log:
        return spawn(java + arguments, stdout=log, stderr=log)


class WordCount:
    def __init__(self, cluster, kafka):
        self.cluster, self.kafka = cluster, kafka
        self.sent, self.counted = collections.Counter(), collections.Counter()
        self.producer, self.consumer = kafka.producer(), kafka.consumer()
        self.consumer.assign([TopicPartition("counts", partition, 0) for partition in range(PARTITIONS)])
        self.check_refusal()
        self.start()

    def check_refusal(self):
        self.start("streams")
        assert self.application.wait(120) == 1
        log = (self.cluster.home / "application.log").read_text()
        assert "The cluster does not support the STREAMS group protocol" in log, log[-3000:]

    def start(self, protocol="classic"):
        self.application = start_word_count(sys.argv[2], self.kafka, self.cluster.home, protocol)

    def kill(self):
        self.application.kill()
        self.application.wait()

    def send(self):
        for partition, word in enumerate(random.choices(WORDS, k=PARTITIONS)):
            self.producer.produce("words", word, partition=partition, on_delivery=check_delivery)
            self.sent[word] += 1

    def has_counted(self, expected):
        assert self.application.poll() is None, "the application has failed"
        for record in self.consumer.consume(100_000, 0.05):
            note_count(self.counted, record)
        return self.counted >= expected

    def catch_up(self, event):
        """Keeps the application busy until it has counted all that was sent so far."""
        self.send()
        expected, since = self.sent.copy(), time.monotonic()
        wait_until(lambda: self.send() or self.has_counted(expected), 180, f"the counts after {event}")
        print(f"{self.counted.total()} words counted, {time.monotonic() - since:.0f} s after {event}", flush=True)
        time.sleep(random.random())


def count_through_outages(cluster):
    kafka = Kafka(*cluster.front_ends)
    for topic in "words", "counts":
        kafka.create(topic, PARTITIONS)
    job = WordCount(cluster, kafka)
    job.catch_up("the start")
    for victim in outages(cluster):
        job.catch_up(f"the kill of {victim}")
        job.kill()
        job.start()
        job.catch_up("a kill of the application")
    flush(job.producer)
    wait_until(lambda: job.has_counted(job.sent), 120, "the last counts")
    job.kill()
    job.consumer.close()

    stored = collections.Counter()
    for record in kafka.read("counts", PARTITIONS):
        note_count(stored, record)
    assert stored == job.counted == job.sent, f"counted too often: {stored - job.sent}"
    print(f"sound: {stored.total()} words")


if __name__ == "__main__":
    with Cluster(sys.argv[1], kafka=2) as cluster:
        count_through_outages(cluster)
