"""Measures a producer at full speed without an archive, with one in a folder, and with one in SeaweedFS.

Each measurement gets a new cluster of three machines. Its records cannot be compressed, and the archive is encrypted.
All share this machine's processors, so the work of the store counts against the producer, too. A rate counts only
if the archive catches up within about its interval: otherwise it has merely put its work off.
"""

import argparse
import base64
import contextlib
import json
import os
import statistics
import time
from pathlib import Path

from harness import MB
from harness.backups import SeaweedFs
from harness.cluster import Cluster, scratch_folder
from harness.kafka import FOREVER, Kafka, flush, send

PLACES = ["none", "folder", "s3"]
PARTITIONS = 12


def archiver_seconds(cluster):
    """Returns the processor time of the threads that copy."""
    threads = (it for name in cluster.servers() for it in Path(f"/proc/{cluster.pid(name)}/task").iterdir())
    ticks = 0
    for thread in threads:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            fields = (thread / "stat").read_text().split()
            ticks += sum(map(int, fields[13:15])) if fields[1] == "(archiver)" else 0
    return ticks / os.sysconf("SC_CLK_TCK")


def produce(cluster, options):
    """Returns the acknowledged bytes, and the seconds that they took."""
    kafka = Kafka(*cluster.serving("kafka"))
    kafka.create("events", PARTITIONS, FOREVER)
    producer = kafka.producer({"queue.buffering.max.kbytes": 16384})
    # More than a chunk has, so that nothing repeats within one.
    records = [os.urandom(options.record_bytes) for _ in range(16 * MB // options.record_bytes)]

    began, sent = time.monotonic(), 0
    while time.monotonic() - began < options.seconds:
        for _ in range(100):
            send(producer, "events", records[sent % len(records)], partition=sent % PARTITIONS)
            sent += 1
    flush(producer)
    return sent * options.record_bytes, time.monotonic() - began


def measure(place, options):
    with contextlib.ExitStack() as stack:
        home = stack.enter_context(scratch_folder("archive"))
        (home / "key").touch(0o600)
        (home / "key").write_bytes(base64.b64encode(os.urandom(32)))
        os.environ["MILONGA_BACKUP_KEY_FILE"] = str(home / "key")
        if place == "s3":
            stack.enter_context(SeaweedFs(options.tools, home))
        cluster = stack.enter_context(Cluster(options.milonga, separate=False, kafka=3))
        if place != "none":
            cluster.run("archive", "enable", "s3://backups/a" if place == "s3" else home / "archive", "--encrypt")

        size, seconds = produce(cluster, options)

        text = f"{place}: {size / MB / seconds:.1f} MB/s"
        if place != "none":
            ended = time.monotonic()
            stored = json.loads(cluster.run("archive", "status", "--wait", "-o", "json"))["bytes"]
            assert stored > size, "the archive lacks records"
            cost = archiver_seconds(cluster) / size * 1e9
            text += (
                f", caught up {time.monotonic() - ended:.0f} s later, {cost:.1f} s of the archiver's processor per GB"
            )
        print(text, flush=True)
        return size / seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("milonga", type=os.path.abspath)
    parser.add_argument("tools", type=lambda it: Path(it).absolute(), help="the folder with `weed`")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=35)
    parser.add_argument("--record-bytes", type=int, default=1000)
    options = parser.parse_args()

    rounds = [{place: measure(place, options) for place in PLACES} for _ in range(options.rounds)]
    for place in PLACES[1:]:
        ratios = [rates[place] / rates["none"] for rates in rounds]
        print(f"{place}: {statistics.median(ratios):.2f} of the rate without ({min(ratios):.2f} to {max(ratios):.2f})")


main()
