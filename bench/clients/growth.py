"""Prints what growth costs a cluster of three machines, as tables in Markdown.

docs/performance.md describes the columns.
"""

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

import generator
import systems

COLUMNS = [
    "MB for each machine",
    "failover: longest put, s",
    "longest produce, s",
    "all partitions written, s",
    "restart of one, s",
    "restart of all, s",
]
BATCH_RECORDS = 100
PARTITIONS_BESIDE_RECORDS = 100


class GrowingCluster:
    def __init__(self, options, bed):
        self.generator = options.load
        self.system = systems.start_milonga(bed, options.program, options.writes, ["kafka", "etcd"])
        self.cluster = bed.clusters[0]
        self.grow_partitions(PARTITIONS_BESIDE_RECORDS)

    def grow_records(self, count):
        flags = ["--size", 16, "--batch", BATCH_RECORDS, "--streams", 100, "--baseline", "false", "--warm-up", "0s"]
        flags += ["-c", 64, "--rounds", 1, "--records", count // BATCH_RECORDS]
        report = json.loads(self.cluster.run("bench", "append", "--keep", *flags, "-o", "json"))
        assert not report["errors"] and report["ops_in_all"] * BATCH_RECORDS >= count, report

    def grow_partitions(self, count):
        self.partitions = count
        self.write_to_all(self.system.addresses("kafka"))

    def write_to_all(self, addresses):
        """A new producer sends one record to each partition."""
        with generator.load(self.generator, "produce-wide", addresses, 600, partitions=self.partitions):
            pass

    def fail_over(self, victim):
        """Kills a machine beside two writers. Returns the longest wait of each, and the time for all partitions."""
        other = {it: self.system.addresses(it).split(",")[int(victim) % 3] for it in self.system.ports}
        with (
            generator.load(self.generator, "put-retried", other["etcd"], 0) as puts,
            generator.load(self.generator, "produce-paced", other["kafka"], 0) as produces,
        ):
            self.cluster.kill([victim])
            killed = time.monotonic()
            self.write_to_all(other["kafka"])
            all_seconds = time.monotonic() - killed
            time.sleep(2)
        return puts["max"] / 1000, produces["max"] / 1000, all_seconds

    def restart(self, names):
        """Returns the seconds until killed machines are ready."""
        began = time.monotonic()
        self.cluster.restart(names)
        seconds = time.monotonic() - began
        self.cluster.wait_until_healthy()
        return seconds

    def measure(self):
        memory = self.system.memory_mb() / len(self.system.pids)

        victim = self.cluster.sequencer()
        times = [*self.fail_over(victim), self.restart([victim])]

        for member in self.cluster.processes().values():
            os.kill(member.pid, signal.SIGSTOP)
        self.cluster.kill(self.cluster.servers())
        times.append(self.restart(self.cluster.servers()))
        return [f"{memory:,.0f}", *(f"{it:.2f}" for it in times)]


def parse_options():
    parser = argparse.ArgumentParser(prog="growth.sh", description=__doc__)
    add, counts = parser.add_argument, {"nargs": "*", "type": int, "metavar": "COUNT", "help": "default: %(default)s"}
    add("program", type=os.path.abspath, help="Milonga's program")
    add("--records", default=[10**6, 10**7, 10**8], **counts)
    add("--partitions", default=[100, 1000, 10_000, 100_000], **counts)
    add("--writes", choices=["parallel", "chain"], default="parallel")
    add("--cache", type=lambda it: Path(it).resolve(), default=systems.CACHE, help="as for compare.sh")
    return parser.parse_args()


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options.load = generator.build(options.cache)

    for what, grow in ("records", GrowingCluster.grow_records), ("partitions", GrowingCluster.grow_partitions):
        if counts := sorted(getattr(options, what)):
            print(f"\n| {what} | {' | '.join(COLUMNS)} |\n|--:|{'--:|' * len(COLUMNS)}", flush=True)
            for count in counts:
                with systems.Testbed() as bed:
                    growing = GrowingCluster(options, bed)
                    grow(growing, count)
                    print(f"| {count:,} | {' | '.join(growing.measure())} |", flush=True)


if __name__ == "__main__":
    main()
