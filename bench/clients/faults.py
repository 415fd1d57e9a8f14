"""Prints the latencies of one writer while one of three nodes fails, as a table in Markdown.

Each fault hits each node in turn, in a new cluster, and the writer is given the address of another node.
etcd's members are counted from its leader, so that exactly one of the three runs hits that.
A cell shows the worst of these runs. docs/performance.md describes the faults.
"""

import argparse
import os
import signal
import sys
import time
from pathlib import Path

import generator
import plot
import systems

WORKLOADS = {"etcd": "put-retried", "kafka": "produce-paced"}
SYNCS = "fsync,fdatasync"


class Trial:
    """A new cluster, and the faults of its node `victim`."""

    def __init__(self, options, bed, name, victim):
        self.bed, self.victim, self.seconds = bed, victim, options.seconds
        if name == "milonga":
            self.system = systems.start_milonga(bed, options.program, options.writes, [options.peer])
            self.pid = bed.clusters[0].pid(str(victim))
            return

        if name == "etcd":
            self.system = systems.start_etcd(bed, systems.etcd_program(options.cache))
            leader = systems.etcd_leader(bed, self.system)
            self.victim = (leader + victim - 2) % 3 + 1
        else:
            self.system = systems.start_kafka(bed, systems.kafka_jars(options.cache))
        self.pid = list(bed.logs)[self.victim - 1].pid

    def none(self):
        pass

    def slow_disk(self):
        flags = f"--trace={SYNCS}", f"--inject={SYNCS}:delay_exit=50ms", f"--attach={self.pid}"
        strace = self.bed.start("strace", "-qfo", os.devnull, *flags)
        time.sleep(1)
        assert strace.poll() is None, self.bed.logs[strace].read_text()

    def stutter(self):
        for _ in range(round(self.seconds / 0.3)):
            self.silent()
            time.sleep(0.1)
            os.kill(self.pid, signal.SIGCONT)
            time.sleep(0.2)

    def silent(self):
        os.kill(self.pid, signal.SIGSTOP)

    def killed(self):
        if self.bed.clusters:
            self.bed.clusters[0].kill([str(self.victim)])
        else:
            os.kill(self.pid, signal.SIGKILL)

    def two_return(self):
        for pid in self.system.pids:
            os.kill(pid, signal.SIGSTOP)

        for cluster in self.bed.clusters:
            cluster.kill(cluster.servers())
            cluster.launch([name for name in cluster.servers() if name != str(self.victim)])
        for process in list(self.bed.logs):
            process.kill()
            process.wait()
            if process.pid != self.pid:
                self.bed.start(*process.args)


FAULTS = {
    "none": (Trial.none, "no fault"),
    "slow-disk": (Trial.slow_disk, "its syncs take 50 ms longer"),
    "stutter": (Trial.stutter, "it stalls for 100 ms in 300"),
    "silent": (Trial.silent, "it falls silent"),
    "killed": (Trial.killed, "it is killed"),
    "two-return": (Trial.two_return, "all are killed, and two return"),
}


def measure(options, name, fault, victim):
    with systems.Testbed() as bed:
        trial = Trial(options, bed, name, victim)
        address = trial.system.addresses(options.peer).split(",")[trial.victim % 3]
        time.sleep(4)  # An open port does not mean that the nodes have found each other.

        with generator.load(options.load, WORKLOADS[options.peer], address, options.seconds) as result:
            FAULTS[fault][0](trial)
        return result


def parse_options():
    parser = argparse.ArgumentParser(prog="faults.sh", description=__doc__)
    add = parser.add_argument
    add("program", type=os.path.abspath, help="Milonga's program")
    add("peer", choices=WORKLOADS)
    add("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    add("--nodes", nargs="+", type=int, choices=systems.NODES, default=systems.NODES, help="those that fail")
    add("--seconds", type=int, default=6, help="for each run, from the beginning of the fault (default: 6)")
    add("--writes", choices=["parallel", "chain"], default="parallel")
    add("--plot", type=Path, metavar="FILE", help="also draws the results as SVG")
    add("--cache", type=lambda it: Path(it).resolve(), default=systems.CACHE, help="as for compare.sh")
    return parser.parse_args()


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options.load = generator.build(options.cache)

    print("| fault | system | p50, ms | p99, ms | longest, ms |\n|---|---|--:|--:|--:|")
    results = {}
    for fault in options.faults:
        rows = results[FAULTS[fault][1]] = {}
        for name in "milonga", options.peer:
            runs = [measure(options, name, fault, victim) for victim in options.nodes]
            row = rows[name] = {key: max(run[key] for run in runs) for key in ("p50", "p99", "max")}
            print(f"| `{fault}` | {name} | {row['p50']:,.1f} | {row['p99']:,.0f} | {row['max']:,.0f} |", flush=True)

    if options.plot:
        options.plot.write_text(plot.draw_faults("One writer, while one of three machines fails", results))


if __name__ == "__main__":
    main()
