"""Prints how often and for how long puts stop under repeated faults, beside etcd, as a table in Markdown.

Both systems get the same faults, in new clusters. bench/README.md describes the rows.
"""

import argparse
import contextlib
import dataclasses
import os
import random
import signal
import subprocess
import time
from pathlib import Path
from typing import Protocol

import fault_plans
import generator
import scarcity
import systems
from harness import wait_until
from harness.cluster import is_open, scratch_folder
from harness.machines import PORTS, MachineCluster, address
from harness.network import Machine, Network, require_namespaces

ETCD_PEER_PORT = 2380
# An open port does not mean that the members have found each other.
ELECTION_SECONDS = 4


@dataclasses.dataclass(frozen=True)
class Row:
    plan: fault_plans.Plan
    machines: int = 3
    value_bytes: int = 128
    has_busy_cores: bool = False
    cores_each: float | None = None
    round_trip_seconds: float | None = None


ROWS = {
    "relay": Row(fault_plans.relay, value_bytes=100_000),
    "one-of-three": Row(fault_plans.minority),
    "two-of-five": Row(fault_plans.minority, machines=5),
    "busy": Row(fault_plans.minority, machines=5, has_busy_cores=True),
    "starved": Row(fault_plans.minority, cores_each=0.1),
    "distant": Row(fault_plans.minority, round_trip_seconds=0.04),
    "in-turn": Row(fault_plans.in_turn),
    "second-fault": Row(fault_plans.pairs),
}


class System(Protocol):
    """A running cluster, with one process on each machine."""

    def pid(self, machine: Machine) -> int: ...

    def kill(self, machine: Machine) -> None: ...

    def start(self, machine: Machine) -> None:
        """Does not wait until it serves."""

    def count_terms(self) -> int | None: ...


class Milonga:
    def __init__(self, program: str, folder: Path, machines: list[Machine], cleanup: contextlib.ExitStack) -> None:
        self.cluster = cleanup.enter_context(MachineCluster(program, folder))
        self.cluster.form(machines)
        self.cluster.wait_until_healthy()

    def pid(self, machine: Machine) -> int:
        return int(self.cluster.pids(machine)[0])

    def kill(self, machine: Machine) -> None:
        self.cluster.end("kill", machine)

    def start(self, machine: Machine) -> None:
        self.cluster.launch(machine)

    def count_terms(self) -> int | None:
        return int(self.cluster.layouts()[-1]["term"])


class Etcd:
    def __init__(self, program: str, folder: Path, machines: list[Machine], cleanup: contextlib.ExitStack) -> None:
        self.program, self.folder = program, folder
        self.peers = {machine.number: f"http://{machine.host}:{ETCD_PEER_PORT}" for machine in machines}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        for machine in machines:
            self.start(machine)
            cleanup.callback(self.kill, machine)
        wait_until(lambda: all(is_open(PORTS["etcd"], machine.host) for machine in machines), 60, "etcd")

    def pid(self, machine: Machine) -> int:
        return self.processes[machine.number].pid

    def kill(self, machine: Machine) -> None:
        self.processes[machine.number].kill()
        self.processes[machine.number].wait()

    def start(self, machine: Machine) -> None:
        name, clients = str(machine.number), f"http://{address(machine, 'etcd')}"
        peer, members = self.peers[machine.number], ",".join(f"{number}={url}" for number, url in self.peers.items())
        flags = ["--name", name, "--data-dir", str(self.folder / f"{name}.data"), "--initial-cluster", members]
        flags += ["--listen-client-urls", clients, "--advertise-client-urls", clients]
        flags += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        with open(self.folder / f"{name}.log", "a") as log:
            self.processes[machine.number] = machine.spawn([self.program, *flags], stderr=log)

    def count_terms(self) -> int | None:
        return None


@dataclasses.dataclass
class Trial:
    """One system under the faults of one row."""

    system: System
    machines: list[Machine]
    # By machine, the file of its control group; empty without a quota.
    quotas: dict[int, Path]

    def play(self, faults: list[fault_plans.Fault], seconds: float) -> None:
        # An end comes before a start at the same time, so that no more machines are away than planned.
        steps = [(fault.start, True, fault) for fault in faults]
        steps += [(fault.end, False, fault) for fault in faults if fault.end is not None]
        began = time.monotonic()
        for due, is_start, fault in sorted(steps, key=lambda step: step[:2]):
            time.sleep(max(0, began + due - time.monotonic()))
            self.set_fault(fault.kind, self.machines[fault.machine], is_start)
        time.sleep(max(0, began + seconds - time.monotonic()))

    def set_fault(self, kind: fault_plans.Kind, machine: Machine, is_on: bool) -> None:
        match kind:
            case "pause":
                os.kill(self.system.pid(machine), signal.SIGSTOP if is_on else signal.SIGCONT)
            case "cut":
                for direction in "from", "to":
                    machine.network.ask("block" if is_on else "unblock", f"{direction} {machine.host}")
            case "kill" if is_on:
                self.system.kill(machine)
            case "kill":
                self.system.start(machine)
                self.apply_quota(machine)

    def apply_quota(self, machine: Machine) -> None:
        if self.quotas:
            self.quotas[machine.number].write_text(str(self.system.pid(machine)))


def measure(options: argparse.Namespace, name: str, row: Row, faults: list[fault_plans.Fault]) -> str:
    """Returns the cells of one system."""
    with contextlib.ExitStack() as cleanup:
        folder = cleanup.enter_context(scratch_folder(f"outages-{name}", options.keep_logs))
        network = cleanup.enter_context(Network())
        *machines, client = (network.add_machine() for _ in range(row.machines + 1))
        cleanup.enter_context(client.inside())
        quotas = {}
        for machine in machines if row.cores_each else []:
            quota = scarcity.processor_quota(f"milonga-{network.name}-{machine.number}", row.cores_each)
            quotas[machine.number] = cleanup.enter_context(quota)
        if row.round_trip_seconds:
            cleanup.enter_context(scarcity.distance(machines, row.round_trip_seconds))

        system: System
        if name == "etcd":
            system = Etcd(options.etcd, folder, machines, cleanup)
        else:
            system = Milonga(options.program, folder, machines, cleanup)
        trial = Trial(system, machines, quotas)
        time.sleep(ELECTION_SECONDS)
        terms_before = system.count_terms()

        addresses = ",".join(address(machine, "etcd") for machine in machines)
        load = generator.load(options.load, "put-steady", addresses, options.seconds, value_bytes=row.value_bytes)
        with load as result:
            for machine in machines:
                trial.apply_quota(machine)
            with scarcity.busy_cores() if row.has_busy_cores else contextlib.nullcontext():
                trial.play(faults, options.seconds)

        terms_after = system.count_terms()
        terms = "" if terms_after is None or terms_before is None else terms_after - terms_before
        lost = "unreadable" if result["lost"] < 0 else f"{result['lost']:.0f}"
        return f"{100 * result['share']:.0f} % | {result['gap']:.1f} | {terms} | {lost}"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="outages.sh", description=__doc__)
    add = parser.add_argument
    add("program", type=os.path.abspath, help="Milonga's program")
    add("--rows", nargs="+", choices=ROWS, default=ROWS)
    add("--systems", nargs="+", choices=["etcd", "milonga"], default=["etcd", "milonga"])
    add("--seconds", type=int, default=60, help="of faults, for each row and system (default: 60)")
    add("--seed", type=int, default=random.randrange(1 << 32), help="chooses the faults (default: a new one)")
    add("--keep-logs", action="store_true")
    add("--cache", type=lambda text: Path(text).resolve(), default=systems.CACHE, help="as for compare.sh")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    require_namespaces()
    os.environ["ETCD_CLIENT_DEBUG"] = "error"  # Otherwise the writer logs each put that fails.
    options.load = generator.build(options.cache)
    options.etcd = systems.etcd_program(options.cache)

    print(f"seed {options.seed}, {options.seconds} s of faults\n")
    print("| row | faults | system | seconds with a put | longest gap, s | terms | lost puts |")
    print("|---|--:|---|--:|--:|--:|--:|")
    for title in options.rows:
        row = ROWS[title]
        faults = fault_plans.draw(row.plan, options.seed, row.machines, options.seconds)
        for name in options.systems:
            print(f"| `{title}` | {len(faults)} | {name} | {measure(options, name, row, faults)} |", flush=True)


if __name__ == "__main__":
    main()
