"""A cluster of Milonga or etcd in network namespaces, and the faults that it suffers."""

import contextlib
import dataclasses
import http.client
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, Protocol

import fault_plans
import scarcity
from harness import wait_until
from harness.cluster import is_open, scratch_folder
from harness.machines import PORTS, MachineCluster, address
from harness.network import Machine, Network

ETCD_PEER_PORT = 2380
# The most that etcd suggests.
ETCD_QUOTA_BYTES = 8 << 30
# An open port does not mean that the members have found each other.
ELECTION_SECONDS = 4


@dataclasses.dataclass(frozen=True)
class Conditions:
    machines: int = 3
    cores_each: float | None = None
    round_trip_seconds: float | None = None


class System(Protocol):
    """A running cluster, with one process on each machine."""

    def pid(self, machine: Machine) -> int: ...

    def kill(self, machine: Machine) -> None: ...

    def start(self, machine: Machine) -> None:
        """Does not wait until it serves."""

    def join(self, machine: Machine) -> None:
        """Adds an empty machine, and does not wait until it serves."""

    def count_terms(self) -> int | None: ...


class Milonga:
    def __init__(self, program: str, folder: Path, machines: list[Machine], cleanup: contextlib.ExitStack) -> None:
        flags = "--plaintext", "--plaintext-passwords"
        self.cluster = cleanup.enter_context(MachineCluster(program, folder, flags=flags))
        self.cluster.form(machines)
        self.cluster.wait_until_healthy()

    def pid(self, machine: Machine) -> int:
        return int(self.cluster.pids(machine)[0])

    def kill(self, machine: Machine) -> None:
        self.cluster.end("kill", machine)

    def start(self, machine: Machine) -> None:
        self.cluster.launch(machine)

    def join(self, machine: Machine) -> None:
        self.cluster.launch(machine, "--join", self.cluster.token())
        self.cluster.members.append(machine)

    def count_terms(self) -> int | None:
        return int(self.cluster.layouts()[-1]["term"])


class Etcd:
    def __init__(self, program: str, folder: Path, machines: list[Machine], cleanup: contextlib.ExitStack) -> None:
        self.program, self.folder, self.cleanup, self.first = program, folder, cleanup, machines[0]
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

    def join(self, machine: Machine) -> None:
        self.peers[machine.number] = f"http://{machine.host}:{ETCD_PEER_PORT}"
        request = json.dumps({"peerURLs": [self.peers[machine.number]]})

        def is_added() -> bool:
            with contextlib.closing(http.client.HTTPConnection(address(self.first, "etcd"))) as connection:
                connection.request("POST", "/v3/cluster/member/add", request)
                return connection.getresponse().status == http.HTTPStatus.OK

        # etcd refuses until all members have been connected for some seconds.
        wait_until(is_added, 60, "a new member")
        self.start(machine, "--initial-cluster-state", "existing")
        self.cleanup.callback(self.kill, machine)

    def start(self, machine: Machine, *more_flags: str) -> None:
        name, clients = str(machine.number), f"http://{address(machine, 'etcd')}"
        peer, members = self.peers[machine.number], ",".join(f"{number}={url}" for number, url in self.peers.items())
        flags = ["--name", name, "--data-dir", str(self.folder / f"{name}.etcd"), "--initial-cluster", members]
        flags += ["--listen-client-urls", clients, "--advertise-client-urls", clients]
        flags += ["--quota-backend-bytes", str(ETCD_QUOTA_BYTES)]
        flags += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        with open(self.folder / f"{name}.log", "a") as log:
            self.processes[machine.number] = machine.spawn([self.program, *flags, *more_flags], stderr=log)

    def count_terms(self) -> int | None:
        return None


@dataclasses.dataclass
class Trial:
    """One system under the conditions of one row."""

    system: System
    machines: list[Machine]
    # By machine, the file of its control group; empty without a quota.
    quotas: dict[int, Path]
    first_terms: int | None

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

    def apply_quota(self, *machines: Machine) -> None:
        for machine in machines if self.quotas else []:
            self.quotas[machine.number].write_text(str(self.system.pid(machine)))

    def addresses(self, protocol: Literal["etcd", "kafka"]) -> str:
        return ",".join(address(machine, protocol) for machine in self.machines)

    def count_new_terms(self) -> str:
        """The terms since the cluster was formed, for display."""
        terms = self.system.count_terms()
        return "" if terms is None or self.first_terms is None else str(terms - self.first_terms)


@contextlib.contextmanager
def start(kind: type[Milonga | Etcd], program: str, conditions: Conditions, keeps_logs: bool) -> Iterator[Trial]:
    """Forms a cluster. The block runs on a further machine, and applies the quotas when its clients are ready."""
    with contextlib.ExitStack() as cleanup:
        folder = cleanup.enter_context(scratch_folder(f"outages-{kind.__name__.lower()}", keeps_logs))
        network = cleanup.enter_context(Network())
        *machines, client = (network.add_machine() for _ in range(conditions.machines + 1))
        cleanup.enter_context(client.inside())
        quotas = {}
        for machine in machines if conditions.cores_each else []:
            quota = scarcity.processor_quota(f"milonga-{network.name}-{machine.number}", conditions.cores_each)
            quotas[machine.number] = cleanup.enter_context(quota)
        if conditions.round_trip_seconds:
            cleanup.enter_context(scarcity.distance(machines, conditions.round_trip_seconds))

        system = kind(program, folder, machines, cleanup)
        time.sleep(ELECTION_SECONDS)
        yield Trial(system, machines, quotas, system.count_terms())
