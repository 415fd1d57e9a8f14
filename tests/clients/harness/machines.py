"""An operator's steps on the machines of `network.py`, each of which has both front ends."""

import json
import threading
from types import SimpleNamespace

from . import wait_until
from .cluster import RunnerHandle

PORTS = {"milonga": 7000, "etcd": 2379, "kafka": 9092}
READY_SECONDS_MAX = 300


def address(machine, protocol):
    return f"{machine.host}:{PORTS[protocol]}"


def front_ends(machines, protocol):
    """Returns the arguments for the clients of `etcd.py` and `kafka.py`."""
    return [SimpleNamespace(address=address(machine, protocol)) for machine in machines]


class MachineCluster(RunnerHandle):
    """Its caller must be inside a machine of the `Network`, with which all processes end.

    `commands` lists all that an operator would have typed so far. Commands that only observe are not among them.
    """

    def __init__(self, program, home, writes=None, flags=("--plaintext",)):
        self.program, self.home, self.writes, self.flags = program, home, writes, flags
        self.members, self.started, self.commands = [], set(), []
        self.power_cut_lock = threading.Lock()
        home.mkdir(exist_ok=True)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        """Ends the machines before their disks."""
        for machine in self.members:
            machine.cut_power()
        self.runner.kill()
        self.runner.wait()

    def form(self, machines):
        first, *others = machines
        self.serve("--namespaces", first.network.name)
        self.members.append(first)
        self.launch(first, *(["--writes", self.writes] if self.writes else []))
        self.wait_until_ready(first)
        self.join(others)

    def join(self, machines):
        """Starts all of them at the same time, and waits until each holds its share."""
        for machine in machines:
            self.launch(machine, "--join", self.token())
        for machine in machines:
            self.wait_until_ready(machine)
        self.members += machines

    def token(self):
        return self.operate("node", "token").strip()

    def remove(self, machine):
        self.members.remove(machine)
        self.operate("node", "remove", self.name(machine))

    def replace(self, dead, new):
        self.join([new])
        self.remove(dead)

    def start(self, machine):
        """Starts a member again, and waits until it is fully back."""
        self.launch(machine)
        self.wait_until_ready(machine)

    def stop(self, machine):
        self.end("terminate", machine)

    def cut_power(self, machine):
        with self.power_cut_lock:
            machine.cut_power()
            self.end("wait", machine)

    def processes(self):
        """Until the runner is told of a power cut, it would report that the machine has ended by itself."""
        with self.power_cut_lock:
            return super().processes()

    def end(self, request, machine, seconds=120):
        """Returns the runner's answer to `kill`, `terminate` or `wait`."""
        self.started.remove(machine)
        return self.ask(request, machine.number, timeout=seconds)

    def launch(self, machine, *flags):
        flags += "--name", self.name(machine), *self.flags
        flags += "--etcd", address(machine, "etcd"), "--kafka", address(machine, "kafka")
        self.commands.append([self.program, "start", *flags])
        self.ask("launch", machine.number, "--program", self.program, "--", *flags)
        self.started.add(machine)

    def wait_until_ready(self, machine):
        self.ask("start", machine.number)

    def check_alive(self):
        self.processes()

    def running(self):
        return [machine for machine in self.members if machine in self.started]

    def pids(self, machine):
        return [self.processes()[str(machine.number)].pid]

    def name(self, machine):
        return f"node-{machine.number}"

    def directory(self, machine):
        return self.home / str(machine.number)

    def log(self, machine):
        return self.directory(machine).with_suffix(".log")

    def cluster_file(self):
        return self.directory(self.running()[0]) / "milonga.toml"

    def operate(self, *arguments):
        self.commands.append([self.program, *arguments])
        return self.run(*arguments)

    def layouts(self):
        return [json.loads(line) for line in self.run("cluster", "layouts", "-o", "json").splitlines()]

    def unit_bytes(self, machine):
        """Returns the bytes that the log units of a machine hold."""

        def sizes():
            units = self.status().get("units", [])
            found = [unit["bytes"] for unit in units if unit["address"].startswith(f"{machine.host}:")]
            return None not in found and found

        return sum(wait_until(sizes, 60, f"the units of {self.name(machine)}"))

    def wait_until_healthy(self, seconds=READY_SECONDS_MAX):
        self.run("cluster", "status", "--wait", "--deadline", f"{seconds}s")
