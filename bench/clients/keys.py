"""Prints how large keyspaces and many watchers fare, beside etcd, as a table in Markdown.

Each row gets new clusters of three machines. bench/README.md describes the rows.
"""

import argparse
import dataclasses
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import generator
import systems
import trials
from harness.cluster import memory_bytes
from harness.machines import address
from harness.network import require_namespaces

MB = 1_000_000
SAMPLE_SECONDS = 0.2
TENANTS = 200
# keys.go has it, too.
PASSWORD = "tenant"
# The name of each result, and its value.
type Results = dict[str, float]


@dataclasses.dataclass
class KeyTrial:
    """One cluster, and the clients of its row."""

    trial: trials.Trial
    options: argparse.Namespace
    # The most anonymous memory that a machine has had since the last reset.
    peak_heap_mb: float = 0

    def heap_mb(self) -> float:
        """The anonymous memory of the machine with most. etcd also maps its database."""
        pids = (self.trial.system.pid(machine) for machine in self.trial.machines)
        return float(max(memory_bytes(pid, "RssAnon") for pid in pids)) / MB

    def run(self, workload: str, addresses: str = "", **variables: int) -> Results:
        ended = threading.Event()

        def sample() -> None:
            while not ended.wait(SAMPLE_SECONDS):
                self.peak_heap_mb = max(self.peak_heap_mb, self.heap_mb())

        sampler = threading.Thread(target=sample)
        sampler.start()
        try:
            addresses = addresses or self.trial.addresses("etcd")
            with generator.load(self.options.load, workload, addresses, self.options.seconds, **variables) as result:
                pass
        finally:
            ended.set()
            sampler.join()
        return dict(result)

    def restart_seconds(self) -> float:
        """Kills the last machine, and returns the time from its start until it serves a key."""
        machine = self.trial.machines[-1]
        self.trial.system.kill(machine)
        self.trial.system.start(machine)
        return self.run("await-key", address(machine, "etcd"))["seconds"]

    def join_seconds(self) -> float:
        """Adds a machine, and returns the time from its start until it serves a key."""
        machine = self.trial.machines[0].network.add_machine()
        self.trial.system.join(machine)
        return self.run("await-key", address(machine, "etcd"))["seconds"]


def measure_hot(keys: KeyTrial) -> Results:
    results = {f"`{workload}`, per s": keys.run(workload)["rate"] for workload in ["put-256", "get-256", "list"]}
    return results | {"heap afterwards, MB": keys.heap_mb()}


def measure_stored(keys: KeyTrial, count: int, value_bytes: int) -> Results:
    filled = keys.run("fill-keys", keys=count, value_bytes=value_bytes)
    results = {"keys put, per s": filled["rate"], "longest transaction, ms": filled["max"]}
    results["random gets, per s"] = keys.run("get-stored", keys=count, value_bytes=value_bytes)["rate"]
    results["keys listed, per s"] = keys.run("list-stored", keys=count, value_bytes=value_bytes)["rate"]
    results |= {"heap, MB": keys.heap_mb(), "peak of the heap, MB": keys.peak_heap_mb}
    results["serving after a kill, s"] = keys.restart_seconds()
    return results | {"a new machine serves, s": keys.join_seconds()}


def measure_slow_watchers(keys: KeyTrial) -> Results:
    alone = keys.run("put-watched", watchers=0, value_bytes=256)["rate"]
    keys.peak_heap_mb = 0
    beside = keys.run("put-watched", watchers=2_000, value_bytes=256)["rate"]
    return {"puts alone, per s": alone, "puts beside them, per s": beside, "peak of the heap, MB": keys.peak_heap_mb}


def measure_fan_out(keys: KeyTrial) -> Results:
    rate = keys.run("fan-out", watchers=10_000, value_bytes=128)["rate"]
    return {"events, per s": rate, "peak of the heap, MB": keys.peak_heap_mb}


def measure_tenants(keys: KeyTrial) -> Results:
    system = keys.trial.system
    if not isinstance(system, trials.Milonga):
        return {}

    def add_user(name: str, *flags: str) -> None:
        system.cluster.attempt("user", "add", name, "--password-stdin", *flags, stdin=PASSWORD).check_returncode()
        system.cluster.run("user", "grant", name, "admin", *flags)

    names = [f"tenant-{number}" for number in range(TENANTS)]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda name: add_user(name, "--keyspace", name), names))
    add_user("root")
    system.cluster.run("user", "require-login")

    port, heap_before = address(keys.trial.machines[0], "etcd"), keys.heap_mb()
    calm = keys.run("put-tenants", port, tenants=TENANTS, storm_workers=0)
    results = {"heap for each, KB": (keys.heap_mb() - heap_before) * 1_000 / TENANTS, "p99 of puts, ms": calm["p99"]}
    beside = keys.run("put-tenants", port, tenants=TENANTS, storm_workers=256)
    return results | {"p99 beside a storm, ms": beside["p99"], "puts of the storm, per s": beside["storm_rate"]}


ROWS: dict[str, Callable[[KeyTrial], Results]] = {
    "hot": measure_hot,
    "small-keys": lambda keys: measure_stored(keys, keys.options.keys, 300),
    "large-values": lambda keys: measure_stored(keys, keys.options.megabytes * MB // 8_000, 8_000),
    "slow-watchers": measure_slow_watchers,
    "fan-out": measure_fan_out,
    "tenants": measure_tenants,
}


def measure(options: argparse.Namespace, name: str, row: str) -> Results:
    is_etcd = name == "etcd"
    programs = {"milonga": options.program, "before": options.before}
    program = systems.etcd_program(options.cache) if is_etcd else programs[name]
    kind = trials.Etcd if is_etcd else trials.Milonga
    with trials.start(kind, program, trials.Conditions(), options.keep_logs) as trial:
        return ROWS[row](KeyTrial(trial, options))


def format_cell(value: float | None) -> str:
    return "" if value is None else f"{value:,.{0 if value >= 100 else 1}f}"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="keys.sh", description=__doc__)
    add = parser.add_argument
    add("program", type=os.path.abspath, help="Milonga's program")
    add("--before", type=os.path.abspath, help="another build of it, for a further column")
    add("--rows", nargs="+", choices=list(ROWS), default=list(ROWS))
    add("--systems", nargs="+", choices=["etcd", "milonga"], default=["etcd", "milonga"])
    add("--keys", type=int, default=3_000_000, help="of 300 bytes, in small-keys (default: 3000000)")
    add("--megabytes", type=int, default=2_000, help="of values of 8 KB, in large-values (default: 2000)")
    add("--seconds", type=int, default=10, help="of each rate (default: 10)")
    add("--keep-logs", action="store_true")
    add("--cache", type=lambda text: Path(text).resolve(), default=systems.CACHE, help="as for compare.sh")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    require_namespaces()
    options.load = generator.build(options.cache)
    names = [*options.systems, *(["before"] if options.before else [])]

    print(f"| row | | {' | '.join(names)} |\n|---|---|{'--:|' * len(names)}")
    for row in options.rows:
        columns = [measure(options, name, row) for name in names]
        for title in max(columns, key=len):
            cells = (format_cell(column.get(title)) for column in columns)
            print(f"| `{row}` | {title} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
