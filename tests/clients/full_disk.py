"""A producer fills the disks, and is refused with an error that clients retry. Puts and renewals of etcd and commits
of offsets go on without a failure. A key with a record is refused as a whole. Deleting the topic is enough to get the
space back, and costs no other data.

The disks are filled twice. The second time, the log units and front ends are killed while the disks are full.

full_disk.py MILONGA. Needs root.
"""

import sys
import time

from confluent_kafka import KafkaError, TopicPartition

from harness import MB, MIB, payload, wait_until
from harness.cluster import Cluster
from harness.disk import require_disks
from harness.etcd import Etcd, grpc
from harness.kafka import Kafka, NumberedTopic, flush

DISK_BYTES = 512 * MIB
LEASE_SECONDS = 15
# Of 1 MB each: two data files.
APPENDS_MAX = 32


class Neighbours:
    """The clients that share the cluster with the producer. Their records lie between its records, in all files."""

    def __init__(self, kafka, etcd_front_end):
        self.kafka, self.etcd_front_end = kafka, etcd_front_end
        self.topic, self.producer = NumberedTopic(kafka, "orders", 2, 1000), kafka.producer()
        self.keys, self.sales = {}, []
        kafka.create("sales", 1)
        self.connect()

    def connect(self):
        self.etcd, self.consumer = Etcd(self.etcd_front_end), self.kafka.consumer({"group.id": "billing"})
        self.lease = self.etcd.grant(LEASE_SECONDS)
        self.etcd.put({b"leader": b"me"}, self.lease)

    def work(self):
        pair = {b"key/%06d" % len(self.keys): payload("key", len(self.keys), 1000)}
        self.etcd.put(pair)
        self.keys |= pair
        self.etcd.renew(self.lease)
        [done] = self.consumer.commit(offsets=[TopicPartition("orders", 0, len(self.keys))], asynchronous=False)
        assert done.error is None, done.error

    def sell(self):
        """Puts a key and sends a record in one transaction. Returns false if that is refused."""
        key = b"sale/%020d" % time.monotonic_ns()
        try:
            self.etcd.put({key: b"sold", b"milonga:send/sales/" + key: b"x" * MB})
        except grpc.RpcError as error:
            assert error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED, error
            return False

        self.sales.append(key)
        return True

    def work_until(self, condition, seconds, what):
        wait_until(lambda: self.work() or condition(), seconds, what)
        assert self.etcd.range(key=b"leader").count == 1, "the key of a renewed lease is missing"

    def check(self):
        self.topic.check(self.kafka)
        assert dict(Etcd(self.etcd_front_end).scan(b"key/")) == self.keys
        assert [key for key, _ in Etcd(self.etcd_front_end).scan(b"sale/")] == self.sales
        assert [it.key() for it in self.kafka.read("sales", 1)] == self.sales
        assert self.consumer.committed([TopicPartition("orders", 0)], 60)[0].offset == len(self.keys)


def is_refused(producer, topic):
    """Sends 1 MB."""
    errors = []
    for number in range(10):
        producer.produce(topic, payload(topic, number, MB // 10), on_delivery=lambda error, _: errors.append(error))
    flush(producer)
    assert all(error is None or error.code() == KafkaError.KAFKA_STORAGE_ERROR for error in errors), errors
    return any(errors)


def fill(kafka, neighbours, topic):
    """Returns the bytes that were accepted, after the producer has been refused for longer than a lease lasts."""
    kafka.create(topic, 4)
    # Without retries, the client reports the error of the front end.
    producer = kafka.producer({"enable.idempotence": False, "retries": 0})
    accepted, accepted_at = 0, time.monotonic()
    while time.monotonic() - accepted_at < LEASE_SECONDS + 5:
        if is_refused(producer, topic):
            time.sleep(0.5)
        else:
            accepted, accepted_at = accepted + MB, time.monotonic()
            assert accepted < DISK_BYTES, "more was acknowledged than the disk can hold"
            neighbours.topic.produce(neighbours.producer, 10)
        neighbours.work()
    print(f"{topic} was refused after {accepted // MB} MB", flush=True)
    return accepted


def check_append_refused(cluster):
    """The disks differ a little. While the head has room, the other units take a new client's first record, too."""
    for accepted in range(APPENDS_MAX):
        done = cluster.attempt("log", "append", "--stream", "late", "-", stdin="x" * MB)
        if done.returncode != 0:
            print(f"new clients were refused after {accepted} MB", flush=True)
            break
    assert "full" in done.stderr, done


def free(cluster, kafka, neighbours, topic, size):
    # These records wait in a producer with the usual retries.
    neighbours.topic.produce(neighbours.producer, 1000)
    full, since = {unit: cluster.stored_bytes(unit) for unit in cluster.servers("logunit")}, time.monotonic()
    kafka.delete(topic)
    neighbours.work_until(lambda: neighbours.producer.flush(0.1) == 0, 120, "the waiting producer")
    print(f"producers went on {time.monotonic() - since:.0f} s after the deletion", flush=True)
    neighbours.work_until(lambda: all(cluster.stored_bytes(it) < full[it] - size / 2 for it in full), 120, "space")
    neighbours.work_until(lambda: cluster.status().get("health") == "ok", 120, "`health ok`")
    wait_until(neighbours.sell, 60, "a key with a record")


def main(cluster):
    kafka = Kafka(*cluster.serving("kafka"))
    neighbours = Neighbours(kafka, *cluster.serving("etcd"))
    cluster.run("log", "append", "--stream", "audit", "kept")

    first = fill(kafka, neighbours, "flood-1")
    assert first > DISK_BYTES / 3, "most of the disk is of no use to producers"
    assert not all(neighbours.sell() for _ in range(APPENDS_MAX))
    check_append_refused(cluster)
    assert "disk-full" in str(cluster.status()["issues"])
    free(cluster, kafka, neighbours, "flood-1", first)

    second = fill(kafka, neighbours, "flood-2")
    assert second > 0.7 * first, "the space has not come back"
    victims = dict.fromkeys(cluster.servers("logunit") + [it.name for it in cluster.front_ends])
    cluster.kill(victims)
    cluster.launch(victims)
    Etcd(neighbours.etcd_front_end).wait_until_ready()
    neighbours.connect()
    free(cluster, kafka, neighbours, "flood-2", second)

    for front_end in cluster.front_ends:
        front_end.restart()
    neighbours.check()
    assert cluster.run("log", "read", "0..", "--stream", "audit", "--raw") == "kept\n"
    cluster.verify()


require_disks()
with Cluster(sys.argv[1], etcd=1, kafka=1, disk_bytes=DISK_BYTES) as started:
    main(started)
