"""One team takes all that it can get of a cluster with small disks, and another goes on.

user_limits.py MILONGA

No limit is set for the stored things, so this shows the defaults.
"""

import itertools
import json
import os
import queue
import sys

from confluent_kafka import KafkaError, KafkaException, TopicPartition
from harness import wait_until
from harness.cluster import Cluster
from harness.etcd import Etcd, grpc, rpc
from harness.kafka import Kafka

DISK_BYTES = 100 << 20
PASSWORD = "a password for tests"
NUMBERS = itertools.count()


class Team:
    """A user with all rights to the names that begin with its own, and a topic of that name."""

    def __init__(self, cluster, name):
        self.name = name
        assert cluster.attempt("user", "add", name, "--password-stdin", stdin=PASSWORD).returncode == 0
        cluster.run("user", "grant", name, "admin", *(f"--{kind}={name}*" for kind in ("topic", "group", "key")))

        login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        login |= {"sasl.username": name, "sasl.password": PASSWORD}
        self.kafka = Kafka(*cluster.serving("kafka"), settings=login)
        self.kafka.create(name, 3)
        self.etcds = [Etcd(it) for it in cluster.serving("etcd")]

    def token(self):
        request = rpc.AuthenticateRequest(name=self.name, password=PASSWORD)
        return [("token", rpc.AuthStub(self.etcds[0].channel).Authenticate(request, 60).token)]

    def put(self, value, token):
        number = next(NUMBERS)
        request = rpc.PutRequest(key=f"{self.name}/{number}".encode(), value=value)
        self.etcds[number % len(self.etcds)].kv.Put(request, 60, metadata=token)

    def produce(self, values):
        """Returns the errors of the records."""
        producer, errors = self.kafka.producer({"message.timeout.ms": 60_000}), []
        for value in values:
            producer.produce(self.name, value, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(120) == 0
        return [it for it in errors if it]

    def commit(self, group, topic, partitions, metadata=""):
        consumer = self.kafka.consumer({"group.id": group})
        offsets = [TopicPartition(topic, it, 0, metadata) for it in range(partitions)]
        try:
            consumer.commit(offsets=offsets, asynchronous=False)
        finally:
            consumer.close()

    def check_goes_on(self):
        token = self.token()
        for _ in range(3):
            self.put(os.urandom(10_000), token)
        assert self.produce([os.urandom(10_000)] * 10) == []
        self.commit(self.name, self.name, 3)
        self.kafka.create(f"{self.name}-{next(NUMBERS)}", 3)


def first_refusal(attempt):
    for number in range(1_000):
        try:
            attempt(number)
        except KafkaException as refusal:
            return refusal.args[0]
        except grpc.RpcError as refusal:
            return refusal
    raise AssertionError("nothing was refused")


def show(cluster, limit):
    rows = map(json.loads, cluster.run("user", "usage", "greedy", "-o", "json").splitlines())
    row = next(it for it in rows if it["limit"] == limit)
    print(f"{limit}: greedy has {row['used']} of {row['allowed']}", flush=True)
    return row


def take_partitions(cluster, greedy):
    refusal = first_refusal(lambda number: greedy.kafka.create(f"greedy-{number}", 1_000))
    assert refusal.code() == KafkaError.POLICY_VIOLATION and "`partitions`" in refusal.str(), refusal
    assert show(cluster, "partitions")["used"] > 1_000


def take_group_bytes(cluster, greedy):
    # A commit of 4 MB is more than such a disk allows at once.
    refusal = first_refusal(lambda number: greedy.commit(f"greedy-{number}", "greedy-0", 1_000, "m" * 4_000))
    assert refusal.code() == KafkaError.INVALID_COMMIT_OFFSET_SIZE, refusal
    refusal = first_refusal(lambda number: greedy.commit(f"greedy-{number}", "greedy-0", 100, "m" * 4_000))
    assert refusal.code() == KafkaError.INVALID_COMMIT_OFFSET_SIZE, refusal
    assert show(cluster, "group-bytes")["used"] > 1_000_000


def take_stored_bytes(cluster, greedy):
    def fill(_):
        for error in greedy.produce(os.urandom(100_000) for _ in range(100)):
            raise KafkaException(error)

    refusal = first_refusal(fill)
    assert refusal.code() == KafkaError.POLICY_VIOLATION, refusal
    assert show(cluster, "stored-bytes")["used"] > DISK_BYTES / 5


def take_key_bytes(cluster, greedy):
    token = greedy.token()
    refusal = first_refusal(lambda _: greedy.put(os.urandom(100_000), token))
    assert refusal.code() == grpc.StatusCode.RESOURCE_EXHAUSTED and "-bytes` of greedy" in refusal.details(), refusal
    show(cluster, "key-bytes")


def take_watchers(cluster, greedy):
    cluster.run("user", "limit", "greedy", "requests=20")
    requests, token = queue.Queue(), greedy.token()
    answers = greedy.etcds[0].watches.Watch(iter(requests.get, None), metadata=token)

    def refuses():
        requests.put(rpc.WatchRequest(create_request={"key": b"greedy"}))
        return "`requests`" in next(answers).cancel_reason

    wait_until(refuses, 60, "a refused watcher")
    return answers


def main():
    flags = ["--require-login"]
    with Cluster(sys.argv[1], separate=False, disk_bytes=DISK_BYTES, flags=flags, kafka=3, etcd=3) as cluster:
        greedy, modest = Team(cluster, "greedy"), Team(cluster, "modest")
        kept = []
        for take in take_partitions, take_group_bytes, take_stored_bytes, take_key_bytes, take_watchers:
            kept.append(take(cluster, greedy))
            modest.check_goes_on()
        assert cluster.status()["health"] == "ok", cluster.status()

        cluster.kill([cluster.sequencer()])
        assert modest.produce([b"after a failure"]) == []
        assert greedy.produce([os.urandom(900_000)] * 10), "the limit has not survived a failure"
        kept[-1].cancel()


if __name__ == "__main__":
    main()
