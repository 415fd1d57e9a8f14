"""Measures clusters of `milonga start` beside those of separate servers, and prints a table in Markdown.

Machines are network namespaces. Cases run one after another, and print details to stderr. The exit code is 1 if a
case failed, or if the build of --after missed a target. The targets are meant for --scale 1.
"""

import argparse
import dataclasses
import multiprocessing
import os
import signal
import sys
import traceback
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/soak"))

import cases
from harness import MB
from harness.cluster import scratch_folder
from harness.network import Network, require_namespaces

BUILDS = ["before", "after"]
FORMATS = {"": "{:.0f}", "×": "{:.2f} ×", "s": "{:.2f} s", "%": "{:.2f} %", "MB": "{:,.0f} MB"}


@dataclasses.dataclass
class Row:
    """A measurement and its target: at least, at most, a multiple of the other build's, or at most another one."""

    key: str
    label: str
    unit: str
    least: float = None
    most: float = None
    multiple: float = None
    rival: str = None

    def show(self, value):
        return "" if value is None else FORMATS[self.unit].format(value / MB if self.unit == "MB" else value)

    def judge(self, before, after):
        """Returns the target as text, and whether it is met: None if there is none, or a measurement is missing."""
        if self.least is not None:
            return f"≥ {self.show(self.least)}", after and after[self.key] >= self.least
        if self.most is not None:
            return f"≤ {self.show(self.most)}", after and after[self.key] <= self.most
        if self.rival is not None:
            return f"≤ {self.rival}", after and after[self.key] <= after[self.rival]
        if self.multiple is None:
            return "", None
        if not (before and after):
            return f"≤ {self.multiple} × before", None
        ratio = after[self.key] / before[self.key]
        return f"≤ {self.multiple} × before (is {ratio:.2f})", ratio <= self.multiple


CASES = {
    cases.commands: [
        Row("form", "commands for three machines", "", most=5),
        Row("replace", "commands to replace a dead one", "", most=3),
    ],
    cases.busy: [
        Row("power-copied", "bytes copied for each byte missed, after a power cut", "×", most=1.2),
        Row("stop-copied", "the same after SIGTERM", "×", most=1.2),
    ],
    cases.light: [
        Row("power-seconds", "time until fully back at light load, after a power cut", "s", most=5),
        Row("stop-seconds", "the same after SIGTERM", "s", most=5),
    ],
    cases.rolling: [
        Row("etcd", "longest wait of an etcd put", "s", multiple=0.05),
        Row("kafka", "longest wait of a Kafka record", "s", multiple=0.05),
        Row("native", "longest run of `log append`", "s", multiple=0.05),
        Row("calm", "longest of the three without a restart", "s"),
        Row("copies", "fewest copies in any term", "", least=2),
    ],
    cases.spread: [
        Row("written-3", "written to disk by the busiest of 3 machines", "MB"),
        Row("written-4-ratio", "of 4 machines", "×", most=0.8),
        Row("written-6-ratio", "of 6 machines", "×", most=0.55),
        Row("held-3", "held by the units of the fullest of 3 machines", "MB"),
        Row("held-4-ratio", "of 4 machines", "×", most=0.8),
        Row("held-6-ratio", "of 6 machines", "×", most=0.55),
    ],
    cases.idle: [
        Row("milonga", "share of a core for three idle machines", "%", rival="etcd"),
        Row("etcd", "three idle members of etcd at the same time", "%"),
    ],
}


def parse_arguments():
    named = {case.__name__: case for case in CASES}
    parser = argparse.ArgumentParser(prog="machines.sh", description=__doc__)
    parser.add_argument("--before", metavar="PROGRAM", type=os.path.abspath, help="the build for separate servers")
    parser.add_argument("--after", metavar="PROGRAM", type=os.path.abspath, help="the build for `milonga start`")
    parser.add_argument("--etcd", metavar="PROGRAM", type=os.path.abspath, help="default: built with Go, once")
    parser.add_argument("--cases", default=",".join(named), help="default: %(default)s")
    parser.add_argument("--scale", type=float, default=1, help="factor for the 1 GB of stored data (default: 1)")
    parser.add_argument("--keep", action="store_true", help="keeps the logs after a success, too")
    arguments = parser.parse_args()
    arguments.programs = {build: getattr(arguments, build) for build in BUILDS if getattr(arguments, build)}
    if not arguments.programs or not all(os.access(it, os.X_OK) for it in arguments.programs.values()):
        parser.error("expected the path of a program after --before, --after or both")
    if not set(arguments.cases.split(",")) <= set(named):
        parser.error(f"the cases are {', '.join(named)}")
    arguments.cases = [named[name] for name in arguments.cases.split(",")]
    return arguments


def measure(case, build, arguments, results):
    """Needs a process of its own, since the threads of the clients' libraries stay in their first namespace."""
    try:
        with scratch_folder(f"{case.__name__}-{build}", arguments.keep) as folder, Network() as network:
            site = cases.Site(build, arguments, network, folder)
            site.say(f"{case.__name__} begins at a load average of {os.getloadavg()[0]:.1f}")
            with network.add_machine().inside():
                results.put(case(site))
    except Exception:
        traceback.print_exc()
    finally:
        # After a failure, threads of clients are still running, and their libraries would wait for them.
        os._exit(0)


def measure_apart(case, build, arguments):
    """Returns None if the run failed."""
    context = multiprocessing.get_context("spawn")
    results = context.SimpleQueue()
    child = context.Process(target=measure, args=(case, build, arguments, results), daemon=True)
    child.start()
    child.join()
    return None if results.empty() else results.get()


def print_table(measured):
    """Returns whether all targets are met."""
    print("| case | measured | before | after | target | |\n|---|---|--:|--:|---|---|")
    verdicts = []
    for case, runs in measured.items():
        title = case.__name__
        for row in CASES[case]:
            shown = {build: row.show(run.get(row.key)) if run else "FAILED" for build, run in runs.items()}
            target, is_met = row.judge(*map(runs.get, BUILDS))
            verdict = {True: "met", False: "MISSED", None: ""}[is_met]
            print("|", " | ".join([title, row.label, *(shown.get(it, "") for it in BUILDS), target, verdict]), "|")
            verdicts.append(is_met)
            title = ""
    return False not in verdicts


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    arguments = parse_arguments()
    require_namespaces()
    measured = {
        case: {build: measure_apart(case, build, arguments) for build in arguments.programs} for case in arguments.cases
    }
    if arguments.scale != 1:
        print(f"The amounts of data were {arguments.scale} times the usual ones.\n")
    all_met = print_table(measured)
    sys.exit(0 if all_met and all(run for runs in measured.values() for run in runs.values()) else 1)


if __name__ == "__main__":
    main()
