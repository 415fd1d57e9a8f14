"""A cluster of `milonga start` on the machines of `network.py`: one process on each, with both front ends."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

from . import wait_until

PORTS = {"milonga": 7000, "etcd": 2379, "kafka": 9092}
READY_SECONDS_MAX = 300


def address(machine, protocol):
    return f"{machine.host}:{PORTS[protocol]}"


def front_ends(machines, protocol):
    """Returns the arguments for the clients of `etcd.py` and `kafka.py`."""
    return [SimpleNamespace(address=address(machine, protocol)) for machine in machines]


@contextlib.contextmanager
def scratch_folder(name, keep_logs=False):
    """Yields a new folder. After a failure the logs in it stay, and with MILONGA_KEEP_DATA=1 the data, too."""
    folder = Path(tempfile.mkdtemp(prefix=f"milonga-{name}-", dir=os.environ.get("TMPDIR", "/var/tmp")))
    try:
        yield folder
    except Exception:
        keep_logs = True
        raise
    finally:
        if keep_logs:
            print(f"logs: {folder}", file=sys.stderr)
            for path in [] if os.environ.get("MILONGA_KEEP_DATA") else list(folder.rglob("*.data*")):
                path.unlink(missing_ok=True)
            for path in list(folder.rglob("*.spare")):
                path.unlink(missing_ok=True)
        else:
            shutil.rmtree(folder)


class MachineCluster:
    """Its processes end with their `Network`, or with the thread that started them.

    `commands` lists all that an operator would have typed so far. Commands that only observe are not among them.
    """

    def __init__(self, program, folder, writes=None):
        self.program, self.folder, self.writes = program, folder, writes
        self.members, self.processes, self.commands = [], {}, []
        folder.mkdir(exist_ok=True)

    def form(self, machines):
        first, *others = machines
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
        process = self.processes.pop(machine)
        process.terminate()
        assert process.wait(120) == 0, f"{self.name(machine)} exited with {process.returncode} after SIGTERM"

    def cut_power(self, machine):
        del self.processes[machine]
        machine.cut_power()

    def launch(self, machine, *flags):
        name = self.name(machine)
        command = [self.program, "start", "--dir", name, "--name", name, "--listen", address(machine, "milonga")]
        command += ["--etcd", address(machine, "etcd"), "--kafka", address(machine, "kafka"), "--plaintext", *flags]
        self.commands.append(command)
        with open(self.folder / f"{name}.out", "w") as output, open(self.log(machine), "a") as log:
            self.processes[machine] = machine.spawn(command, cwd=self.folder, stdout=output, stderr=log)

    def wait_until_ready(self, machine):
        deadline = time.monotonic() + READY_SECONDS_MAX
        while not self.is_ready(machine):
            is_starting = self.processes[machine].poll() is None and time.monotonic() < deadline
            assert is_starting, f"{self.name(machine)} did not get ready:\n{self.log(machine).read_text()[-2000:]}"
            time.sleep(0.02)

    def is_ready(self, machine):
        return "ready" in (self.folder / f"{self.name(machine)}.out").read_text().splitlines()

    def check_alive(self):
        for machine in self.running():
            code = self.processes[machine].poll()
            assert code is None, f"{self.name(machine)} ended by itself, with {code}"

    def running(self):
        return [machine for machine in self.members if machine in self.processes]

    def pids(self, machine):
        return [self.processes[machine].pid]

    def name(self, machine):
        return f"node-{machine.number}"

    def log(self, machine):
        return self.folder / f"{self.name(machine)}.log"

    def cluster_file(self, machine):
        return self.folder / self.name(machine) / "milonga.toml"

    def command(self, machine, *arguments):
        return [self.program, "--cluster", self.cluster_file(machine), *arguments]

    def operate(self, *arguments):
        self.commands.append([self.program, *arguments])
        return self.run(*arguments)

    def run(self, *arguments):
        """Returns the output of a command that must succeed, on the oldest member that runs."""
        machine = self.running()[0]
        return machine.run(self.command(machine, *arguments), cwd=self.folder)

    def status(self):
        """Returns `cluster status`, which is empty if the cluster does not answer."""
        machine = self.running()[0]
        command = machine.command(self.command(machine, "cluster", "status", "-o", "json"))
        return json.loads(subprocess.run(command, capture_output=True, timeout=600).stdout or "{}")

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

    def verify(self):
        report = json.loads(self.run("cluster", "verify", "-o", "json"))
        assert not any(report[key] for key in ["violations", "damaged", "lost", "unreachable"]), report
