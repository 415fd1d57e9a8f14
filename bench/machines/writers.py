"""Writers that know all machines, and note how long their writes wait."""

import itertools
import subprocess
import time

from harness import payload
from harness.etcd import Etcd, grpc
from harness.kafka import FOREVER, NumberedTopic, check_delivery, flush, send
from harness.machines import front_ends
from workers import OUTAGE_SECONDS_MAX

PARTITIONS = 12


class TimedWriter:
    longest_wait = 0

    def note(self, seconds):
        self.longest_wait = max(self.longest_wait, seconds)

    def take_longest_wait(self):
        seconds, self.longest_wait = self.longest_wait, 0
        return seconds


class EtcdWriter(TimedWriter):
    """Puts one key at a time. After an error it tries the next front end, as etcd's own client does."""

    def __init__(self, machines, first):
        self.clients = [Etcd(front_end, timeout=10).wait_until_ready() for front_end in front_ends(machines, "etcd")]
        self.name, self.current, self.written = f"writer-{first}", first, 0

    def write(self):
        began = time.monotonic()
        for attempt in itertools.count(1):
            try:
                self.clients[self.current].put({self.key(self.written): payload(self.name, self.written, 100)})
                break
            except grpc.RpcError:
                if time.monotonic() - began > OUTAGE_SECONDS_MAX:
                    raise
                self.current = (self.current + 1) % len(self.clients)
                if attempt % len(self.clients) == 0:
                    time.sleep(0.01)
        self.note(time.monotonic() - began)
        self.written += 1

    def key(self, number):
        return f"{self.name}/{number}".encode()

    def check(self):
        expected = {self.key(number): payload(self.name, number, 100) for number in range(self.written)}
        assert dict(self.clients[self.current].scan(f"{self.name}/".encode())) == expected, f"{self.name} lost puts"


class KafkaWriter(TimedWriter):
    """An idempotent producer that sends a record to each partition at a time."""

    def __init__(self, kafka, name, record_bytes):
        self.kafka, self.producer = kafka, kafka.producer()
        self.topic = NumberedTopic(kafka, name, PARTITIONS, record_bytes, FOREVER)

    def write(self):
        topic = self.topic
        for partition in range(PARTITIONS):
            value = payload(topic.name, topic.sent, topic.record_bytes)
            send(self.producer, topic.name, value, partition=partition, on_delivery=self.note_delivery)
            topic.sent += 1
        self.producer.poll(0)

    def note_delivery(self, error, record):
        check_delivery(error, record)
        self.note(record.latency())

    def check(self):
        flush(self.producer)
        self.topic.check(self.kafka)


class CommandWriter(TimedWriter):
    """Runs `milonga log append` for each record, so each wait includes the start of a process and its connections."""

    def __init__(self, cluster):
        self.cluster, self.written = cluster, 0
        self.command = cluster.command("log", "append", "--stream", "native", "--deadline", "60s")

    def write(self):
        began = time.monotonic()
        done = subprocess.run([*self.command, str(self.written)], capture_output=True, text=True)
        assert done.returncode == 0, f"`log append` exited with {done.returncode}: {done.stderr}"
        self.note(time.monotonic() - began)
        self.written += 1

    def check(self):
        lines = self.cluster.run("log", "read", "0..", "--stream", "native").splitlines()
        assert [int(line.split()[-1]) for line in lines] == list(range(self.written)), "native records differ"
