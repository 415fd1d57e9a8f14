"""Measures the replacement of a machine, and a restore up to its first put, for a topic with a long history.

The new build keeps the old records only in its archive. The old one keeps all on its disks, and takes a backup.
Both use a real SeaweedFS. The records cannot be compressed.
"""

import argparse
import contextlib
import os
import shutil
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

from confluent_kafka import TopicPartition
from harness import MB, output_of
from harness.backups import SeaweedFs
from harness.cluster import free_port, scratch_folder, spawn
from harness.etcd import Etcd
from harness.kafka import FOREVER, TIMEOUT_SECONDS, Kafka, flush, send
from harness.tiering import await_offload, tiered

URL, PARTITIONS, RECORD_BYTES = "s3://backups/a", 6, 10_000


class Machine:
    """A `milonga start` with both front ends, which is ready."""

    def __init__(self, program, home, name, *flags):
        self.program, self.folder = program, home / name
        self.etcd, self.kafka = (SimpleNamespace(address=f"127.0.0.1:{free_port()}") for _ in range(2))
        command = [program, "start", "--dir", self.folder, "--name", name, "--listen", f"127.0.0.1:{free_port()}"]
        command += ["--etcd", self.etcd.address, "--kafka", self.kafka.address, *flags]
        with open(home / f"{name}.log", "w") as log:
            self.process = spawn(command, stdout=subprocess.PIPE, stderr=log, text=True)
        assert "ready\n" in self.process.stdout, f"{name} has ended"

    def run(self, *arguments):
        command = [self.program, "--cluster", self.folder / "milonga.toml", "--deadline", "1h", *arguments]
        return output_of(command, timeout=3600, input="")

    def add(self, name):
        return Machine(self.program, self.folder.parent, name, "--join", self.run("node", "token").strip())

    def destroy(self):
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.folder)


@contextlib.contextmanager
def timed(times, step):
    os.sync()
    began = time.monotonic()
    yield
    times[step] = time.monotonic() - began
    print(f"  {step}: {times[step]:.1f} s", flush=True)


def fill(machines, settings, records, size):
    kafka = Kafka(*(it.kafka for it in machines))
    kafka.create("events", PARTITIONS, settings)
    producer = kafka.producer({"queue.buffering.max.kbytes": 16384})
    for number in range(size // RECORD_BYTES):
        send(producer, "events", records[number % len(records)], partition=number % PARTITIONS)
    flush(producer)
    Etcd(machines[0].etcd).put({b"before": b"yes"})


def check_first_record(machine, expected):
    consumer = Kafka(machine.kafka).consumer()
    consumer.assign([TopicPartition("events", 0, 0)])
    assert consumer.poll(TIMEOUT_SECONDS).value() == expected
    consumer.close()


def measure(program, is_tiered, options):
    """Returns the seconds of each step."""
    size, local_size, times = options.megabytes * MB, options.local_megabytes * MB, {}
    # More than a chunk has, so that nothing repeats within one.
    records = [os.urandom(RECORD_BYTES) for _ in range(16 * MB // RECORD_BYTES)]

    with scratch_folder("history") as home, SeaweedFs(options.tools, home):
        first = Machine(program, home, "m1")
        machines = [first, first.add("m2"), first.add("m3")]
        if is_tiered:
            first.run("archive", "enable", URL)
            fill(machines, tiered(local_size // PARTITIONS), records, size)
            await_offload(first, "events", size - local_size * 1.1)
            first.run("archive", "status", "--wait")
        else:
            fill(machines, FOREVER, records, size)
            first.run("cluster", "backup", URL)

        machines.pop().destroy()
        with timed(times, "replacing a machine"):
            machines.append(first.add("m4"))
            first.run("node", "remove", "m3")
            first.run("cluster", "status", "--wait")

        for machine in machines:
            machine.destroy()
        with timed(times, "from a restore to the first put"):
            restored = Machine(program, home, "r1", "--restore", URL)
            etcd = Etcd(restored.etcd)
            etcd.put({b"after": b"yes"})

        assert etcd.range(key=b"before").kvs
        check_first_record(restored, records[0])
        restored.destroy()
    return times


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("new", type=os.path.abspath)
    parser.add_argument("old", type=os.path.abspath)
    parser.add_argument("tools", type=lambda it: Path(it).absolute(), help="the folder with `weed`")
    parser.add_argument("--megabytes", type=int, default=10_000)
    parser.add_argument("--local-megabytes", type=int, default=200, help="of them, which the new build keeps on disks")
    options = parser.parse_args()

    print("new:", flush=True)
    new = measure(options.new, True, options)
    print("old:", flush=True)
    old = measure(options.old, False, options)
    for step in new:
        print(f"{step}: {new[step] / old[step]:.2f} of the old time")


main()
