"""Prints how writes fare under repeated faults and under overload, beside etcd, as tables in Markdown.

Both systems get the same faults, in new clusters. bench/README.md describes the rows.
"""

import argparse
import contextlib
import dataclasses
import os
import random
from collections.abc import Iterator
from pathlib import Path

import fault_plans
import generator
import scarcity
import systems
import trials
from harness.network import require_namespaces
from trials import Conditions


@dataclasses.dataclass(frozen=True)
class FaultRow:
    plan: fault_plans.Plan
    conditions: Conditions = dataclasses.field(default_factory=Conditions)
    value_bytes: int = 128
    has_busy_cores: bool = False


@dataclasses.dataclass(frozen=True)
class OverloadRow:
    # The offered rate, as a multiple of the peak.
    times: int
    value_bytes: int = 128


# So little that the clients can offer ten times what the cluster takes.
STARVED = Conditions(cores_each=0.1)
FAULT_ROWS = {
    "relay": FaultRow(fault_plans.relay, value_bytes=100_000),
    "one-of-three": FaultRow(fault_plans.minority),
    "two-of-five": FaultRow(fault_plans.minority, Conditions(machines=5)),
    "busy": FaultRow(fault_plans.minority, Conditions(machines=5), has_busy_cores=True),
    "starved": FaultRow(fault_plans.minority, STARVED),
    "distant": FaultRow(fault_plans.minority, Conditions(round_trip_seconds=0.04)),
    "in-turn": FaultRow(fault_plans.in_turn),
    "second-fault": FaultRow(fault_plans.pairs),
}
OVERLOAD_ROWS = {
    "twice": OverloadRow(2),
    "tenfold": OverloadRow(10),
    "twice-large": OverloadRow(2, value_bytes=10_000),
    "tenfold-large": OverloadRow(10, value_bytes=10_000),
}
# The last is Milonga with Kafka's producers in place of etcd's clients.
SYSTEMS = ["etcd", "milonga", "milonga-kafka"]


@contextlib.contextmanager
def start_trial(options: argparse.Namespace, name: str, conditions: Conditions) -> Iterator[trials.Trial]:
    is_etcd = name == "etcd"
    program = systems.etcd_program(options.cache) if is_etcd else options.program
    with trials.start(trials.Etcd if is_etcd else trials.Milonga, program, conditions, options.keep_logs) as trial:
        yield trial


def measure_faults(options: argparse.Namespace, name: str, row: FaultRow, faults: list[fault_plans.Fault]) -> str:
    """Returns the cells of one system."""
    with start_trial(options, name, row.conditions) as trial:
        if name == "milonga-kafka":
            workload, addresses = "produce-steady", trial.addresses("kafka")
        else:
            workload, addresses = "put-steady", trial.addresses("etcd")
        with generator.load(options.load, workload, addresses, options.seconds, value_bytes=row.value_bytes) as result:
            trial.apply_quota(*trial.machines)
            with scarcity.busy_cores() if row.has_busy_cores else contextlib.nullcontext():
                trial.play(faults, options.seconds)

        lost = "unreadable" if result["lost"] < 0 else f"{result['lost']:.0f}"
        return f"{100 * result['share']:.0f} % | {result['gap']:.1f} | {trial.count_new_terms()} | {lost}"


def measure_overload(options: argparse.Namespace, name: str, row: OverloadRow) -> str:
    """Returns the cells of one system."""
    with start_trial(options, name, STARVED) as trial:
        variables = {"value_bytes": row.value_bytes, "times": row.times}
        addresses = trial.addresses("etcd")
        with generator.load(options.load, "put-overload", addresses, options.seconds, **variables) as result:
            trial.apply_quota(*trial.machines)

        peak, offered, in_time = result["peak"], result["offered"], result["in_time"]
        rates = f"{peak:.0f} | {offered / peak:.1f} | {100 * in_time / peak:.0f} %"
        return f"{rates} | {result['p50_before']:.1f} | {result['p50_after']:.1f} | {trial.count_new_terms()}"


def print_faults(options: argparse.Namespace, titles: list[str]) -> None:
    print("\n| row | faults | system | seconds with a write | longest gap, s | terms | lost writes |")
    print("|---|--:|---|--:|--:|--:|--:|")
    for title in titles:
        row = FAULT_ROWS[title]
        faults = fault_plans.draw(row.plan, options.seed, row.conditions.machines, options.seconds)
        for name in options.systems:
            print(f"| `{title}` | {len(faults)} | {name} | {measure_faults(options, name, row, faults)} |", flush=True)


def print_overloads(options: argparse.Namespace, titles: list[str]) -> None:
    print("\n| row | system | peak, puts/s | offered, peaks | in time | p50 before, ms | p50 after, ms | terms |")
    print("|---|---|--:|--:|--:|--:|--:|--:|")
    for title in titles:
        for name in (name for name in options.systems if name != "milonga-kafka"):
            print(f"| `{title}` | {name} | {measure_overload(options, name, OVERLOAD_ROWS[title])} |", flush=True)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="outages.sh", description=__doc__)
    add, rows = parser.add_argument, [*FAULT_ROWS, *OVERLOAD_ROWS]
    add("program", type=os.path.abspath, help="Milonga's program")
    add("--rows", nargs="+", choices=rows, default=rows)
    add("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    add("--seconds", type=int, default=60, help="of faults or overload, for each row and system (default: 60)")
    add("--seed", type=int, default=random.randrange(1 << 32), help="chooses the faults (default: a new one)")
    add("--keep-logs", action="store_true")
    add("--cache", type=lambda text: Path(text).resolve(), default=systems.CACHE, help="as for compare.sh")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    require_namespaces()
    os.environ["ETCD_CLIENT_DEBUG"] = "error"  # Otherwise the writer logs each put that fails.
    options.load = generator.build(options.cache)

    print(f"seed {options.seed}, {options.seconds} s for each row")
    if titles := [title for title in options.rows if title in FAULT_ROWS]:
        print_faults(options, titles)
    if titles := [title for title in options.rows if title in OVERLOAD_ROWS]:
        print_overloads(options, titles)


if __name__ == "__main__":
    main()
