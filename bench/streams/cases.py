"""The workloads. Each gets a new cluster of one machine, and returns its measurements by name.

Front ends are processes of their own, since their memory and their reads are measured.
Each ends by reading back all data that was to be kept, through a new front end, which has nothing in its caches.
"""

import random
import subprocess
import time

from harness import MB, MIB, payload, wait_until
from harness.etcd import Etcd
from harness.kafka import FOREVER, Kafka, NumberedTopic, flush

RECORD_BYTES = 10_000
VALUE_BYTES = 4_000
# A measurement of this length includes the work that front ends do once a minute.
CLEANUP_SECONDS = 70


class Keyspace:
    """Keys of etcd, with the number of times that each was put."""

    def __init__(self, front_end, size):
        self.front_end, self.etcd = front_end, Etcd(front_end)
        self.versions = [0] * max(1, round(size / VALUE_BYTES))
        self.random = random.Random(0)
        self.put(range(len(self.versions)))

    def pair(self, number):
        return b"key/%09d" % number, payload(number, self.versions[number], VALUE_BYTES)

    def put(self, numbers):
        for start in range(0, len(numbers), 50):
            together = numbers[start : start + 50]
            for number in together:
                self.versions[number] += 1
            self.revision = self.etcd.put(dict(map(self.pair, together)))

    def update(self, share):
        self.put(self.random.sample(range(len(self.versions)), max(1, round(share * len(self.versions)))))

    def compact(self):
        self.etcd.compact(self.revision)

    def check(self):
        self.front_end.restart()
        etcd = Etcd(self.front_end).wait_until_ready()
        for number, pair in zip(range(len(self.versions)), etcd.scan(b"key/"), strict=True):
            assert pair == self.pair(number), f"key {number} differs"


def check_topics(front_end, *topics):
    front_end.restart()
    for topic in topics:
        topic.check(Kafka(front_end))


def trims_streams(cluster):
    """Tells builds that free single streams from those that free only a prefix of the log."""
    return cluster.attempt("stream", "--help").returncode == 0


def wait_until_quiet(measure, seconds):
    """Waits until a number of bytes has changed by less than 1 MB in `seconds`, but at most ten times as long."""
    for _ in range(10):
        before = measure()
        time.sleep(seconds)
        if abs(measure() - before) < MB:
            return


def wait_for_space(cluster, size, since):
    """Returns the seconds after which at most `size` bytes are stored, or None after two minutes."""
    while (seconds := time.monotonic() - since) < 120:
        if cluster.stored_bytes() <= size:
            return seconds
        time.sleep(0.5)
    return None


def space(cluster, scale):
    """400 MB expire, 400 MB are deleted and 200 MB compacted. The 10 MB that stay are spread over all files."""
    front_end = cluster.add_front_end("kafka")
    kafka = Kafka(front_end)
    keys = Keyspace(cluster.add_front_end("etcd"), 2 * MB * scale)
    kept = NumberedTopic(kafka, "kept", 4, 1000)
    doomed = [NumberedTopic(kafka, name, 4, RECORD_BYTES) for name in ["expired", "deleted"]]
    producer = kafka.producer()
    for percent in range(1, 101):
        kept.grow_to(producer, 8 * MB * scale * percent / 100)
        for topic in doomed:
            topic.grow_to(producer, 400 * MB * scale * percent / 100)
        keys.update(1)
        flush(producer)
    # Its requests for metadata would create the deleted topic again.
    del producer

    full, since = cluster.stored_bytes(), time.monotonic()
    garbage = full - 10 * MB * scale
    kafka.configure("expired", "retention.ms", 1)
    kafka.delete("deleted")
    keys.compact()
    seconds = wait_for_space(cluster, full - 0.9 * garbage, since)
    time.sleep(max(0, min(5, since + 120 - time.monotonic())))
    left, with_spares = cluster.stored_bytes(), cluster.stored_bytes(with_spares=True)

    check_topics(front_end, kept)
    keys.check()
    returned = max(0, 100 * (full - left) / garbage)
    return {"full": full, "left": left, "spares": with_spares - left, "returned": returned, "seconds": seconds}


def cursor(cluster, scale):
    """The same, while the consumer of another stream has stopped after the first of two records."""
    for record in "read", "unread":
        cluster.run("log", "append", "--stream", "orders", record)
    follow = ["log", "follow", "--stream", "orders", "--cursor", "stalled", "--from", 0, "--count", 1, "--raw"]
    assert cluster.run(*follow) == "read\n"
    measured = space(cluster, scale)
    assert cluster.run(*follow) == "unread\n"
    return measured


def count_in_log(cluster, start, text):
    count, rest = 0, b""
    with subprocess.Popen(cluster.command("log", "read", f"{start}..", "--raw"), stdout=subprocess.PIPE) as read:
        while chunk := read.stdout.read(MIB):
            count += (rest + chunk).count(text)
            rest = chunk[1 - len(text) :]
    assert read.returncode == 0
    return count


def rewrites(cluster, scale):
    """For two minutes, 9 MB/s are kept for 20 s and 1 MB/s forever. An idle topic has 5 MB."""
    if not trims_streams(cluster):
        # Such a build would otherwise free nothing, and so have no cost of freeing to compare.
        cluster.run("log", "retention", "--age", "30s")
    front_end = cluster.add_front_end("kafka")
    kafka = Kafka(front_end)
    written = cluster.disk_written_bytes()
    idle = NumberedTopic(kafka, "idle", 1, RECORD_BYTES, FOREVER)
    kept = NumberedTopic(kafka, "kept", 4, RECORD_BYTES, FOREVER)
    busy = NumberedTopic(kafka, "busy", 4, RECORD_BYTES, {"retention.ms": 20_000})
    producer = kafka.producer()
    idle.grow_to(producer, 5 * MB * scale)
    flush(producer)
    idle_end = int(cluster.run("log", "end"))
    assert count_in_log(cluster, 0, b"<idle#") >= idle.sent, "a search of the log would not find copies"

    since = time.monotonic()
    for tenth in range(1, 1201):
        kept.grow_to(producer, 1 * MB * scale * tenth / 10)
        busy.grow_to(producer, 9 * MB * scale * tenth / 10)
        flush(producer)
        time.sleep(max(0, since + tenth / 10 - time.monotonic()))
    produced = idle.sent_bytes + kept.sent_bytes + busy.sent_bytes
    # The cost of freeing the last records counts, too.
    wait_for_space(cluster, produced - 0.8 * busy.sent_bytes, time.monotonic())
    wait_until_quiet(cluster.disk_written_bytes, 3)

    measured = {
        "appended": cluster.counter("write_bytes") / produced,
        "written": (cluster.disk_written_bytes() - written) / produced,
        "left": cluster.stored_bytes() / produced,
        "copies": count_in_log(cluster, idle_end, b"<idle#"),
    }
    check_topics(front_end, idle, kept)
    return measured


def takeover(cluster, scale):
    """A front end is killed right after it has taken 2 GB. The next one stores a record in each partition."""
    front_end = cluster.add_front_end("kafka")
    kafka = Kafka(front_end)
    topic = NumberedTopic(kafka, "wide", max(1, round(5000 * scale)), RECORD_BYTES)
    producer = kafka.producer()
    topic.grow_to(producer, 2000 * MB * scale)
    flush(producer)
    del producer

    front_end.kill()
    read, since = cluster.counter("read_bytes"), time.monotonic()
    front_end.start()
    producer = kafka.producer()
    topic.produce(producer, topic.partitions)
    flush(producer)
    seconds = time.monotonic() - since
    wait_until_quiet(lambda: cluster.counter("read_bytes"), 5)

    read, memory = cluster.counter("read_bytes") - read, front_end.memory_bytes("VmHWM")
    topic.check(kafka)
    return {"read": read, "memory": memory, "seconds": seconds}


def bystanders(cluster, scale):
    """Three front ends take 101 MB for 300 partitions, which no consumer reads."""
    front_ends = [cluster.add_front_end("kafka") for _ in range(3)]
    kafka = Kafka(*front_ends)
    topic = NumberedTopic(kafka, "unread", 300, 1000)

    def leaders():
        partitions = kafka.admin.list_topics(topic.name, 60).topics[topic.name].partitions
        return {partition.leader for partition in partitions.values()}

    wait_until(lambda: len(leaders()) == 3, 60, "three leaders")
    read, since = cluster.counter("read_bytes"), time.monotonic()
    producer = kafka.producer()
    topic.grow_to(producer, 101 * MB * scale)
    flush(producer)
    time.sleep(max(10, since + CLEANUP_SECONDS - time.monotonic()))

    read = cluster.counter("read_bytes") - read
    for front_end in front_ends[1:]:
        front_end.restart()
    check_topics(front_ends[0], topic)
    return {"read": read}


def batches(cluster, scale):
    """Four partitions grow from 100,000 batches of one record to a million."""
    front_end = cluster.add_front_end("kafka")
    kafka = Kafka(front_end)
    topic = NumberedTopic(kafka, "small", 4, 100)
    # An idempotent producer would have only five batches in flight.
    producer = kafka.producer({"batch.num.messages": 1, "enable.idempotence": False, "max.in.flight": 1000})
    memory = []
    for count in 100_000, 900_000:
        topic.produce(producer, round(count * scale))
        flush(producer)
        wait_until_quiet(front_end.memory_bytes, 12)
        memory.append(front_end.memory_bytes())
    check_topics(front_end, topic)
    return {"few": memory[0], "many": memory[1], "growth": memory[1] / memory[0]}


def keyspace(cluster, scale):
    """500 MB of keys get 500 MB of random updates, with a compaction after every 25 MB."""
    front_end = cluster.add_front_end("etcd")
    keys = Keyspace(front_end, 500 * MB * scale)
    for _ in range(20):
        keys.update(0.05)
        keys.compact()
        time.sleep(1)
    # Snapshots are written in the background.
    wait_until_quiet(lambda: cluster.counter("write_bytes"), 15)
    peak = front_end.memory_bytes("VmHWM")
    appended = cluster.counter("write_bytes") / (sum(keys.versions) * VALUE_BYTES)
    keys.check()
    return {"peak": peak, "appended": appended, "restarted": front_end.memory_bytes("VmHWM")}
