"""Compares the disk space, reads and memory of two builds, and prints a table in Markdown.

Cases run at the same time as far as --disk allows, so times are only upper bounds. The exit code is 1 if a case
failed, or if the build of --after missed a target. The targets are meant for --scale 1.
"""

import argparse
import dataclasses
import multiprocessing
import multiprocessing.connection
import shutil
import signal
import sys
import time
from typing import Callable

import cases
from harness import MB
from harness.cluster import Cluster
from harness.disk import isolate_mounts


@dataclasses.dataclass
class Row:
    """A measurement and its target: at least, at most, or at most a multiple of the other build's value."""

    key: str
    label: str
    unit: str
    least: float = None
    most: float = None
    multiple: float = None

    def show(self, value):
        if value is None:
            return "over 120 s"
        if self.unit == "MB":
            return f"{value / MB:,.{int(value < 100 * MB)}f} MB"
        return f"{value:,.{2 if self.unit == '×' else 0}f} {self.unit}".strip()

    def judge(self, before, after):
        """Returns the target as text, and whether it is met: None if there is none, or a measurement is missing."""
        if self.least is not None:
            return f"≥ {self.show(self.least)}", after and after[self.key] >= self.least
        if self.most is not None:
            return f"≤ {self.show(self.most)}", after and after[self.key] <= self.most
        if self.multiple is None:
            return "", None
        if not (before and after):
            return f"≤ {self.multiple} × before", None
        ratio = after[self.key] / before[self.key]
        return f"≤ {self.multiple} × before (is {ratio:.2f})", ratio <= self.multiple


@dataclasses.dataclass
class Case:
    run: Callable
    title: str
    disk_gigabytes: float
    rows: list
    counts_disk_writes: bool = False

    def disk_bytes(self, arguments):
        """Returns an estimate of the most space that a run takes."""
        return int(self.disk_gigabytes * 1e9 * arguments.scale) + 4 * arguments.file_bytes


SPACE = [
    Row("returned", "returned within two minutes", "%", least=90),
    Row("seconds", "time until 90 % have returned", "s"),
    Row("full", "on disk at first", "MB"),
    Row("left", "on disk at the end", "MB"),
    Row("spares", "spare files beside that", "MB"),
]
REWRITES = [
    Row("appended", "bytes appended for each byte produced", "×", most=1.1),
    Row("written", "bytes written to disk for each byte produced", "×", most=1.5),
    Row("left", "bytes left on disk for each byte produced", "×", most=0.5),
    Row("copies", "records of an idle topic appended again", "", most=0),
]
TAKEOVER = [
    Row("read", "read from the unit", "MB", multiple=0.1),
    Row("memory", "peak memory", "MB", multiple=0.2),
    Row("seconds", "time until all partitions have taken a record", "s"),
]
BYSTANDERS = [Row("read", "read from the unit", "MB", most=10 * MB)]
BATCHES = [
    Row("growth", "growth of a front end's memory", "×", most=1.2),
    Row("few", "memory with 100,000 batches", "MB"),
    Row("many", "memory with a million", "MB"),
]
KEYSPACE = [
    Row("peak", "peak memory", "MB", multiple=0.4),
    Row("restarted", "peak memory of a front end that loads it", "MB"),
    Row("appended", "bytes appended for each byte put", "×"),
]
CASES = {
    "space": Case(cases.space, "1 GB expired, deleted or compacted beside 10 MB kept", 1.35, SPACE),
    "cursor": Case(cases.cursor, "the same with a stalled cursor on another stream", 1.35, SPACE[:2]),
    "rewrites": Case(cases.rewrites, "a topic kept forever beside a busy one", 1.9, REWRITES, True),
    "takeover": Case(cases.takeover, "a front end takes over 5,000 partitions with 2 GB", 2.3, TAKEOVER),
    "bystanders": Case(cases.bystanders, "three front ends, 101 MB produced, no consumer", 0.25, BYSTANDERS),
    "batches": Case(cases.batches, "ten times the retained batches", 0.6, BATCHES),
    "keyspace": Case(cases.keyspace, "an etcd keyspace of 500 MB under updates", 3, KEYSPACE),
}
BUILDS = ["before", "after"]


def parse_arguments():
    parser = argparse.ArgumentParser(prog="streams.sh", description=__doc__)
    parser.add_argument("--before", metavar="PROGRAM", help="the build to compare with")
    parser.add_argument("--after", metavar="PROGRAM", help="the build that has to meet the targets")
    parser.add_argument("--cases", default=",".join(CASES), help="default: %(default)s")
    parser.add_argument("--scale", type=float, default=1, help="factor for the amounts of data (default: 1)")
    parser.add_argument("--disk", type=float, default=6, metavar="GB", help="0 runs one case at a time (default: 6)")
    parser.add_argument("--file-bytes", type=int, default=32 << 20, help="of a machine's data files (default: 32 MiB)")
    arguments = parser.parse_args()
    arguments.cases = arguments.cases.split(",")
    arguments.programs = {build: getattr(arguments, build) for build in BUILDS if getattr(arguments, build)}
    if not arguments.programs or not all(map(shutil.which, arguments.programs.values())):
        parser.error("expected the path of a program after --before, --after or both")
    if not set(arguments.cases) <= set(CASES):
        parser.error(f"the cases are {', '.join(CASES)}")
    return arguments


def measure(name, build, arguments, results):
    since, disk_bytes = time.monotonic(), None
    if CASES[name].counts_disk_writes:
        if isolate_mounts():
            # With ample room, since a unit may collect more eagerly on a disk that is nearly full.
            disk_bytes = CASES[name].disk_bytes(arguments) + 2000 * MB
        else:
            print(f"{name}: without root and loop devices, the bytes written to disk are too high", file=sys.stderr)
    flags = [f"--file-bytes={arguments.file_bytes}"]
    with Cluster(arguments.programs[build], machines=1, disk_bytes=disk_bytes, flags=flags) as cluster:
        measured = CASES[name].run(cluster, arguments.scale)
    shown = ", ".join(f"{row.key} {row.show(measured[row.key])}" for row in CASES[name].rows)
    print(f"{name}, {build}, took {time.monotonic() - since:.0f} s: {shown}", file=sys.stderr)
    results.put(((name, build), measured))


def measure_all(arguments):
    """Returns the measurements by case and build. Those of a run that failed are None."""
    context = multiprocessing.get_context("spawn")
    waiting = [(name, build) for name in arguments.cases for build in arguments.programs]
    measured, running, results = dict.fromkeys(waiting), {}, context.SimpleQueue()
    while waiting or running:
        for name, build in list(waiting):
            needed = CASES[name].disk_bytes(arguments) / 1e9
            if not running or sum(running.values()) + needed <= arguments.disk:
                waiting.remove((name, build))
                job = (name, build, arguments, results)
                child = context.Process(target=measure, args=job, name=f"{name}, {build}", daemon=True)
                child.start()
                running[child] = needed
        multiprocessing.connection.wait([child.sentinel for child in running])
        running = {child: needed for child, needed in running.items() if child.is_alive()}
        while not results.empty():
            measured.update([results.get()])
    return measured


def print_table(names, measured):
    """Returns whether all targets are met."""
    print("| case | measured | before | after | target | |\n|---|---|---|---|---|---|")
    verdicts = []
    for name in names:
        title, runs = CASES[name].title, [(name, build) for build in BUILDS]
        for row in CASES[name].rows:
            shown = {run: row.show(it[row.key]) if it else "FAILED" for run, it in measured.items() if run in runs}
            target, is_met = row.judge(*map(measured.get, runs))
            verdict = {True: "met", False: "MISSED", None: ""}[is_met]
            print("|", " | ".join([title, row.label, *(shown.get(run, "") for run in runs), target, verdict]), "|")
            verdicts.append(is_met)
            title = ""
    return False not in verdicts


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    arguments = parse_arguments()
    measured = measure_all(arguments)
    if arguments.scale != 1:
        print(f"The amounts of data were {arguments.scale} times those that the table names.\n")
    all_met = print_table(arguments.cases, measured)
    sys.exit(0 if all_met and all(measured.values()) else 1)


if __name__ == "__main__":
    main()
