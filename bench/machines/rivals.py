"""The clusters to compare with: Milonga as separate servers, and etcd."""

import os
import subprocess
from pathlib import Path

from harness import wait_until
from harness.cluster import is_open
from harness.machines import PORTS, MachineCluster, address

SERVER_PORTS = {"layout": 7001, "sequencer": 7011, "logunit": 7021}
ETCD_VERSION = "v3.7.5"
ETCD_SOURCE = """package main
import ("os"; "go.etcd.io/etcd/server/v3/etcdmain")
func main() { etcdmain.Main(os.Args) }
"""


class ServerCluster(MachineCluster):
    """Each machine has five processes: a layout server, a sequencer, a log unit and two front ends.

    It does not use the runner, since the operator's commands for these are what is compared.
    Machines share the folder, so `commands` lacks those that copy certificates and cluster files.
    """

    def form(self, machines):
        self.members += machines
        self.started = {machine: [] for machine in machines}
        self.issue("init")
        self.issue("issue", "--role", "control", "--name", "caretaker")
        self.issue("issue", "--role", "admin", "--name", "admin")
        self.write_cluster_file()
        for machine in machines:
            self.issue_for(machine)
            self.launch_servers(machine)
        first, *standbys = (server(machine, "sequencer") for machine in machines)
        flags = ["--layout", self.servers("layout"), "--chain", self.servers("logunit"), "--sequencer", first]
        self.operate("cluster", "init", "--wait", *flags, *(f"--standby={standby}" for standby in standbys))
        for machine in machines:
            self.launch_front_ends(machine)
        for machine in machines:
            self.wait_until_ready(machine)

    def replace(self, dead, new):
        self.issue_for(new)
        self.launch_servers(new)
        self.members[self.members.index(dead)] = new
        self.members.sort(key=lambda machine: machine.number)
        self.operate("cluster", "add", "spare", server(new, "logunit"), "--wait")
        self.operate("cluster", "add", "standby", server(new, "sequencer"))
        self.operate("cluster", "remove", "standby", server(dead, "sequencer"))
        self.operate("cluster", "set", f"layout-servers={self.servers('layout')}")
        self.write_cluster_file()
        self.launch_front_ends(new)
        self.wait_until_ready(new)

    def launch(self, machine):
        self.launch_servers(machine)
        self.launch_front_ends(machine)

    def wait_until_ready(self, machine):
        with machine.inside():
            wait_until(lambda: all(is_open(PORTS[it], machine.host) for it in ["etcd", "kafka"]), 120, "the front ends")
        self.wait_until_healthy()

    def stop(self, machine):
        """Stops the front ends first, which need the servers to finish their requests."""
        processes = self.started.pop(machine)
        for group in processes[len(SERVER_PORTS) :], processes[: len(SERVER_PORTS)]:
            for process in group:
                process.terminate()
            for process in group:
                process.wait(120)

    def cut_power(self, machine):
        del self.started[machine]
        machine.cut_power()

    def pids(self, machine):
        return [process.pid for process in self.started[machine]]

    def cluster_file(self):
        return self.home / "milonga.toml"

    def write_cluster_file(self):
        identity = 'ca = "certs/ca.pem"\ncert = "certs/admin.pem"\nkey = "certs/admin.key"\n'
        self.cluster_file().write_text(f"layout = {self.servers('layout').split(',')}\n{identity}")
        self.commands.append(["edit", "milonga.toml"])

    def servers(self, role):
        return ",".join(server(machine, role) for machine in self.members)

    def issue(self, *arguments):
        self.commands.append([self.program, "certs", *arguments])
        self.running()[0].run(self.commands[-1], cwd=self.home)

    def issue_for(self, machine):
        for role in SERVER_PORTS:
            self.issue("issue", "--role", role, "--name", f"{role}-{machine.number}")

    def launch_servers(self, machine):
        for role in SERVER_PORTS:
            name = f"{role}-{machine.number}"
            flags = ["--name", name, "--listen", server(machine, role), "--layout", self.servers("layout")]
            if role != "sequencer":
                flags += ["--dir", name]
            if role == "layout":
                flags += ["--caretaker-cert", "certs/caretaker.pem", "--caretaker-key", "certs/caretaker.key"]
            self.spawn(machine, role, *flags, "--certs", "certs")

    def launch_front_ends(self, machine):
        for protocol in "etcd", "kafka":
            self.spawn(machine, protocol, "--plaintext", "--listen", address(machine, protocol))

    def spawn(self, machine, *arguments):
        self.commands.append([self.program, *arguments])
        with open(self.log(machine), "a") as log:
            process = machine.spawn(self.commands[-1], cwd=self.home, stdout=log, stderr=log)
        self.started.setdefault(machine, []).append(process)


def server(machine, role):
    return f"{machine.host}:{SERVER_PORTS[role]}"


def build_etcd():
    """Returns the path of etcd, which is built once from its Go module."""
    folder = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), f"milonga-etcd-{ETCD_VERSION}")
    if not (folder / "etcd").exists():
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "main.go").write_text(ETCD_SOURCE)
        (folder / "go.mod").write_text("module etcd\ngo 1.27\n")
        for command in ["get", f"go.etcd.io/etcd/server/v3@{ETCD_VERSION}"], ["build", "-mod=mod", "-o", "etcd", "."]:
            subprocess.run(["go", *command], cwd=folder, check=True)
    return folder / "etcd"


def start_etcd(program, machines, folder):
    """Returns the pids of members with default settings, and so without TLS."""
    peers = {machine: f"http://{machine.host}:2380" for machine in machines}
    members = ",".join(f"etcd-{machine.number}={peer}" for machine, peer in peers.items())
    pids = []
    for machine, peer in peers.items():
        name, url = f"etcd-{machine.number}", f"http://{address(machine, 'etcd')}"
        flags = ["--name", name, "--initial-cluster", members, "--listen-peer-urls", peer]
        flags += ["--initial-advertise-peer-urls", peer, "--listen-client-urls", url, "--advertise-client-urls", url]
        with open(folder / f"{name}.log", "w") as log:
            pids.append(machine.spawn([program, *flags], cwd=folder, stdout=log, stderr=log).pid)
    for machine in machines:
        log = folder / f"etcd-{machine.number}.log"
        wait_until(lambda: "ready to serve client requests" in log.read_text(), 60, "etcd")
    return pids
