"""The audit of a program that promises to copy its input to Kafka's partitions exactly once."""

import collections
import subprocess
import time
from pathlib import Path

from confluent_kafka import TopicPartition

from . import wait_until


class PipelineAudit:
    """A reader of committed records must see the numbers 0, 1, 2, … in each partition of `topics`, each once.

    `feed(number)` gives the program that number for all partitions, and `check_alive()` fails if the program has.
    """

    def __init__(self, kafka, topics, partitions, feed, check_alive):
        self.kafka, self.feed, self.check_alive = kafka, feed, check_alive
        self.outputs = [(topic, partition) for topic in topics for partition in range(partitions)]
        self.sent, self.consumer = 0, None

    def send(self, *arguments):
        self.feed(self.sent, *arguments)
        self.sent += 1

    def read_from_start(self):
        """Begins with a new reader. The topics must exist."""
        if self.consumer:
            self.consumer.close()
        self.consumer, self.counts = self.kafka.consumer(), collections.Counter()
        self.consumer.assign([TopicPartition(*output, 0) for output in self.outputs])

    def has_read(self, count):
        self.check_alive()
        for record in self.consumer.consume(100_000, 0.25):
            assert not record.error(), record.error()
            output, number = (record.topic(), record.partition()), int(record.value())
            assert number == self.counts[output], f"{output} has {number} in place of {self.counts[output]}"
            self.counts[output] += 1
        return all(self.counts[output] >= count for output in self.outputs)

    def catch_up(self, event):
        """Keeps the program busy until it has copied a number that was sent after the event."""
        count, since = self.sent + 1, time.monotonic()
        wait_until(lambda: self.send() or self.has_read(count), 240, f"the records after {event}")
        print(f"{self.counts.total()} records, {time.monotonic() - since:.0f} s after {event}", flush=True)

    def drain(self):
        wait_until(lambda: self.has_read(self.sent), 240, "the last records")

    def finish(self):
        """Reads everything again, since a late reader learns of aborted records in another way than a waiting one."""
        self.drain()
        self.read_from_start()
        self.drain()
        self.consumer.close()
        print(f"sound: {self.sent} records in each of {len(self.outputs)} partitions", flush=True)


def compile_java(name, jars, folder):
    """Compiles a class of the tests for a program that loads it by name."""
    source = Path(__file__).parent.with_name(f"{name}.java")
    subprocess.run(["javac", "-J-XX:TieredStopAtLevel=1", "-cp", f"{jars}/*", "-d", folder, source], check=True)
