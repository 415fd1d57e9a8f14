"""Machines that can lose their power: network namespaces, each with a link to one router. Needs root and iproute2.

The router drops packets for a machine without power and sends no ICMP error, so peers get only silence. Machines share
the file system, and a power cut loses no writes: `disk.py` does that.
"""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from . import wait_until
from .cluster import spawn

CLONE_NEWNET = 0x40000000
NAMESPACES = Path("/run/netns")
# The same as in the Rust tests, so that each deletes the namespaces of the other's killed runs.
PREFIX = "milonga-test-"


def require_namespaces():
    probe = ["unshare", "--net", "ip", "link", "add", "near", "type", "veth", "peer", "name", "far"]
    if not shutil.which("ip") or subprocess.run(probe, capture_output=True).returncode != 0:
        print("skipped: no network namespaces; run as root, with iproute2")
        sys.exit(77)


class Network:
    """Exists within a `with` block, whose end kills all processes on its machines. One at a time in a process."""

    def __init__(self):
        self.router, self.machines = f"{PREFIX}{os.getpid()}-router", []

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        delete_abandoned_namespaces()
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            ip("netns", "add", self.router)
            ip("-n", self.router, "route", "add", "blackhole", "default")
            ip("netns", "exec", self.router, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
            on_failure.pop_all()
        return self

    def __exit__(self, *_):
        # A signal to a whole group can be followed by one from the parent.
        handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)
        for machine in self.machines:
            machine.kill_processes()
            delete_namespace(machine.namespace)
        delete_namespace(self.router)
        signal.signal(signal.SIGTERM, handler)

    def add_machine(self):
        machine = Machine(self.router, len(self.machines) + 1)
        self.machines.append(machine)
        machine.power_on()
        return machine


class Machine:
    def __init__(self, router, number):
        self.router, self.number, self.link = router, number, f"link{number}"
        self.namespace = f"{PREFIX}{os.getpid()}-machine-{number}"
        self.host, self.gateway = f"10.202.{number}.2", f"10.202.{number}.1"
        self.processes = []

    def power_on(self):
        """Starts without processes, and in a new namespace: the sockets of the old one would still send their FIN."""
        if (NAMESPACES / self.namespace).exists():
            self.cut_power()
            ip("-n", self.router, "link", "del", self.link)
            delete_namespace(self.namespace)
        ip("netns", "add", self.namespace)
        ip("-n", self.router, "link", "add", self.link, "type", "veth", "peer", "name", "eth0", "netns", self.namespace)
        for namespace, link, address in (self.router, self.link, self.gateway), (self.namespace, "eth0", self.host):
            ip("-n", namespace, "addr", "add", f"{address}/24", "dev", link)
            ip("-n", namespace, "link", "set", link, "up")
        ip("-n", self.namespace, "link", "set", "lo", "up")
        ip("-n", self.namespace, "route", "add", "default", "via", self.gateway)

    def cut_power(self):
        """The link goes down first, so that no FIN or RST of a killed process reaches a peer."""
        ip("-n", self.router, "link", "set", self.link, "down")
        self.kill_processes()

    @contextlib.contextmanager
    def udp_blocked(self, direction, port):
        """Makes the router drop datagrams for a port: those `from` this machine, or those `to` it."""
        rule = [direction, self.host, "ipproto", "udp", "dport", str(port), "blackhole"]
        ip("-n", self.router, "rule", "add", *rule)
        try:
            yield
        finally:
            ip("-n", self.router, "rule", "del", *rule)

    def kill_processes(self):
        """Kills the children of the started processes, too."""
        wait_until(lambda: not self.signal_processes(signal.SIGKILL), 30, f"the end of machine {self.number}")
        for process in self.processes:
            process.wait()
        self.processes.clear()

    def signal_processes(self, number):
        """Returns the pids that were signalled."""
        if not (NAMESPACES / self.namespace).exists():
            return set()
        pids = set(map(int, ip("netns", "pids", self.namespace).split())) - {os.getpid()}
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)
        return pids

    def spawn(self, command, **options):
        self.processes.append(spawn(self.command(command), **options))
        return self.processes[-1]

    def run(self, command, **options):
        """Returns the output of a command that must succeed."""
        done = subprocess.run(self.command(command), capture_output=True, text=True, timeout=600, **options)
        assert done.returncode == 0, f"{command} exited with {done.returncode}: {done.stdout[-2000:]}{done.stderr}"
        return done.stdout

    def command(self, command):
        return ["nsenter", f"--net={NAMESPACES / self.namespace}", *map(str, command)]

    @contextlib.contextmanager
    def inside(self):
        """Moves the calling thread here. The sockets, threads and processes that it creates meanwhile stay here."""
        with open("/proc/thread-self/ns/net") as home, open(NAMESPACES / self.namespace) as here:
            enter(here)
            try:
                yield
            finally:
                enter(home)

    def received_bytes(self):
        """Returns the bytes that the link has brought since the power came on, including the headers of packets."""
        lines = self.run(["cat", "/proc/net/dev"]).splitlines()
        return next(int(line.split(":")[1].split()[0]) for line in lines if line.strip().startswith("eth0:"))


def ip(*arguments):
    return subprocess.run(["ip", *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def enter(namespace):
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "setns failed", namespace.name)


def delete_namespace(name):
    subprocess.run(["ip", "netns", "del", name], capture_output=True)


def delete_abandoned_namespaces():
    for namespace in NAMESPACES.glob(f"{PREFIX}*"):
        if not Path("/proc", namespace.name.removeprefix(PREFIX).split("-")[0]).exists():
            delete_namespace(namespace.name)
