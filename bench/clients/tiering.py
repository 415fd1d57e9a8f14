"""Measures a consumer of a topic in SeaweedFS, whose every request is delayed, and one of the same records on the disks.

A rare topic gets a hundredth of the bytes, between those of the two others. All records cannot be compressed. The
machines are restarted before each read, so no cache of theirs has a record; the kernel's cache has all local ones.
The store and its proxy share this machine's processors, so their work counts against the archive.
"""

import argparse
import os
import statistics
import time
from pathlib import Path

from harness import MB
from harness.backups import SeaweedFs
from harness.cluster import Cluster, scratch_folder
from harness.kafka import FOREVER, Kafka, flush, send
from harness.tiering import SlowLink, await_offload, tiered


def produce(kafka, options):
    """Returns the number of records of each topic."""
    for name, settings in [("local", FOREVER), ("tiered", tiered(0)), ("rare", tiered(0))]:
        kafka.create(name, 1 if name == "rare" else options.partitions, settings)
    producer = kafka.producer({"queue.buffering.max.kbytes": 16384})
    # More than a chunk has, so that nothing repeats within one.
    records = [os.urandom(options.record_bytes) for _ in range(16 * MB // options.record_bytes)]

    counts = {"local": 0, "tiered": 0, "rare": 0}
    for number in range(2 * options.megabytes * MB // options.record_bytes):
        name = "rare" if number % 101 == 0 else ["local", "tiered"][number % 2]
        partition = 0 if name == "rare" else counts[name] % options.partitions
        send(producer, name, records[number % len(records)], partition=partition)
        counts[name] += 1
    flush(producer)
    return counts


def consume(cluster, name, count, options):
    """Returns the bytes per second, from the consumer's start to the last record."""
    cluster.kill(cluster.servers())
    cluster.restart(cluster.servers())
    cluster.wait_until_healthy()
    kafka = Kafka(*cluster.serving("kafka"))

    began = time.monotonic()
    for found, _ in enumerate(kafka.read(name, 1 if name == "rare" else options.partitions), 1):
        if found == count:
            return count * options.record_bytes / (time.monotonic() - began)
    raise AssertionError(f"{name} lacks records")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("milonga", type=os.path.abspath)
    parser.add_argument("tools", type=lambda it: Path(it).absolute(), help="the folder with `weed`")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--megabytes", type=int, default=1000, help="of each large topic")
    parser.add_argument("--partitions", type=int, default=6)
    parser.add_argument("--record-bytes", type=int, default=10_000, help="with small ones, Python is the limit")
    parser.add_argument("--delay-ms", type=int, default=30)
    options = parser.parse_args()

    with scratch_folder("tiering") as home, SeaweedFs(options.tools, home) as store, SlowLink(store) as link:
        with Cluster(options.milonga, separate=False, kafka=3) as cluster:
            cluster.run("archive", "enable", "s3://backups/a")
            counts = produce(Kafka(*cluster.serving("kafka")), options)
            for name in ["tiered", "rare"]:
                await_offload(cluster, name, counts[name] * options.record_bytes)
            link.delay_seconds = options.delay_ms / 1000

            ratios, shares = [], []
            for _ in range(options.rounds):
                rates, fetched = {}, {}
                for name, count in counts.items():
                    before = link.fetched_bytes, link.requests
                    rates[name] = consume(cluster, name, count, options)
                    fetched[name] = link.fetched_bytes - before[0]
                    print(
                        f"{name}: {rates[name] / MB:.1f} MB/s, {fetched[name] / MB:.1f} MB fetched for "
                        f"{count * options.record_bytes / MB:.1f} MB, in {link.requests - before[1]} requests",
                        flush=True,
                    )
                ratios.append(rates["tiered"] / rates["local"])
                shares.append(fetched["rare"] / counts["rare"] / options.record_bytes)

    print(f"tiered: {statistics.median(ratios):.2f} of the local rate ({min(ratios):.2f} to {max(ratios):.2f})")
    print(f"rare: at most {max(shares):.2f} times its size was fetched, with all that the restarted archivers read")


main()
