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
    "then all partitions, s",
    "restart of one, s",
    "restart of all, s",
]
BATCH_RECORDS = 100
PARTITIONS_BESIDE_RECORDS = 100


class GrowingCluster:
    def __init__(self, options, bed):
        self.generator, self.records, self.partitions = options.load, 0, 0
        self.system = systems.start_milonga(bed, options.program, options.writes, ["kafka", "etcd"])
        self.cluster = bed.clusters[0]
        self.grow_partitions(PARTITIONS_BESIDE_RECORDS)

    def grow_records(self, count):
        flags = ["--size", 16, "--batch", BATCH_RECORDS, "--streams", 100, "--baseline", "false", "--warm-up", "0s"]
        appends = (count - self.records) // BATCH_RECORDS
        output = self.cluster.run("bench", "append", *flags, "-c", 64, "--rounds", 1, "--records", appends, "-o", "json")
        assert not json.loads(output)["errors"], output
        self.records = count

    def grow_partitions(self, count):
        self.partitions = count
        self.write_to_all()

    def write_to_all(self):
        """Returns the seconds that a new producer needs for one record in each partition."""
        addresses = self.system.addresses("kafka")
        with generator.load(self.generator, "produce-wide", addresses, 600, partitions=self.partitions) as result:
            pass
        return result["max"] / 1000

    def fail_over(self, victim):
        """Kills a machine beside two writers. Returns the longest wait of each, in seconds."""
        other = {it: self.system.addresses(it).split(",")[int(victim) % 3] for it in self.system.ports}
        with (
            generator.load(self.generator, "put-retried", other["etcd"], 0) as puts,
            generator.load(self.generator, "produce-paced", other["kafka"], 0) as produces,
        ):
            self.cluster.kill([victim])
            time.sleep(5)
        return puts["max"] / 1000, produces["max"] / 1000

    def restart(self, names):
        """Returns the seconds until killed machines are ready."""
        began = time.monotonic()
        self.cluster.restart(names)
        seconds = time.monotonic() - began
        self.cluster.wait_until_healthy()
        return seconds

    def measure(self):
        self.system.pids = frozenset(it.pid for it in self.cluster.processes().values())
        memory = self.system.memory_mb() / len(self.system.pids)

        victim = self.cluster.sequencer()
        times = [*self.fail_over(victim), self.write_to_all(), self.restart([victim])]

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
            with systems.Testbed() as bed:
                growing = GrowingCluster(options, bed)
                for count in counts:
                    grow(growing, count)
                    print(f"| {count:,} | {' | '.join(growing.measure())} |", flush=True)


if __name__ == "__main__":
    main()
