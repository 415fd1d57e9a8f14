"""Flink's exactly-once sink writes to 64 partitions, while each front end, the sequencer and a log unit are killed.
Then Flink is killed, and goes on from its last checkpoint: once it must commit an open transaction, and once abort one.

flink.py MILONGA JAR_FOLDER INCREMENTING|POOLING
"""

import re
import sys

from harness import wait_until
from harness.cluster import Cluster, spawn
from harness.kafka import Kafka, check_delivery
from harness.outages import outages
from harness.pipeline import PipelineAudit, compile_java

PARTITIONS = 64
MILONGA, JARS, NAMING = sys.argv[1:]


class CopyJob:
    def __init__(self, cluster, kafka):
        self.kafka, self.producer = kafka, kafka.producer()
        self.folder, self.log = cluster.home / "flink", cluster.home / "flink.log"
        compile_java("FlinkCopy", JARS, self.folder)
        self.start()

    def start(self, *checkpoint):
        java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", f"-Djava.io.tmpdir={self.folder}"]
        java += ["-cp", f"{JARS}/*:{self.folder}", "FlinkCopy", self.kafka.settings["bootstrap.servers"]]
        with open(self.log, "a") as log:
            self.process = spawn([*java, NAMING, self.folder, *checkpoint], stdout=log, stderr=log)

    def feed(self, number, command=""):
        for partition in range(PARTITIONS):
            self.producer.produce("input", f"{partition} {number} {command}", on_delivery=check_delivery)
            command = ""
        self.producer.poll(0)

    def check_alive(self):
        assert self.process.poll() is None, "the job has failed"

    def is_frozen(self):
        found = re.search(r"frozen at (chk-\d+)\.", self.log.read_text())
        return found and any(self.folder.glob(f"*/{found[1]}/_metadata"))

    def restart(self):
        self.kill()
        self.start(self.last_checkpoint())

    def kill(self):
        self.process.kill()
        self.process.wait()

    def last_checkpoint(self):
        complete = [metadata.parent for metadata in self.folder.glob("*/chk-*/_metadata")]
        return max(complete, key=lambda folder: int(folder.name.removeprefix("chk-")))


def count_uncommitted(kafka):
    """Returns the number of records in the first partition whose transactions are open or aborted."""
    written = list(kafka.read("output", 1, {"isolation.level": "read_uncommitted"}))
    return len(written) - len(list(kafka.read("output", 1)))


with Cluster(MILONGA, kafka=2) as cluster:
    kafka = Kafka(*cluster.front_ends)
    kafka.create("input", 1)
    kafka.create("output", PARTITIONS)
    job = CopyJob(cluster, kafka)
    audit = PipelineAudit(kafka, ["output"], PARTITIONS, job.feed, job.check_alive)
    audit.read_from_start()
    audit.catch_up("the start")
    for name in outages(cluster):
        audit.catch_up(f"the kill of {name}")

    audit.send("freeze")
    wait_until(job.is_frozen, 120, "a checkpoint without its commit")
    assert count_uncommitted(kafka) > 0
    job.restart()
    audit.catch_up("a kill of Flink before a commit")
    audit.drain()
    assert count_uncommitted(kafka) == 0

    # A kill right after a checkpoint leaves nothing to abort.
    for _ in range(5):
        audit.catch_up("a checkpoint")
        job.restart()
        audit.catch_up("a kill of Flink")
        audit.drain()
        if count_uncommitted(kafka):
            break
    else:
        raise AssertionError("no kill of Flink led to an abort")
    audit.finish()
    job.kill()
