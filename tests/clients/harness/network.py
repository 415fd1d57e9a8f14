"""Machines that can lose their power: the runner's network namespaces. Needs root and iproute2.

Machines share the file system, and a power cut loses no writes: `Cluster.cut_power` does that.
"""

import contextlib
import ctypes
import itertools
import os
import shutil
import signal
import subprocess
import sys

from . import output_of, runner
from .cluster import spawn

CLONE_NEWNET = 0x40000000


def require_namespaces():
    probe = ["unshare", "--net", "ip", "link", "add", "near", "type", "veth", "peer", "name", "far"]
    if not shutil.which("ip") or subprocess.run(probe, capture_output=True).returncode != 0:
        print("skipped: no network namespaces; run as root, with iproute2")
        sys.exit(77)


class Network:
    """Exists within a `with` block, whose end kills all processes on its machines. One at a time in a process."""

    def __init__(self):
        self.name, self.numbers = f"{os.getpid()}-0", itertools.count(1)

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        self.ask("create")
        return self

    def __exit__(self, *_):
        # A signal to a whole group can be followed by one from the parent.
        handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)
        self.ask("delete")
        signal.signal(signal.SIGTERM, handler)

    def ask(self, *arguments):
        return runner("network", self.name, *arguments)

    def add_machine(self):
        return Machine(self, next(self.numbers))


class Machine:
    def __init__(self, network, number):
        self.network, self.number = network, number
        self.power_on()

    def power_on(self):
        self.host, self.namespace = self.network.ask("power-on", self.number).split()

    def cut_power(self):
        self.network.ask("cut-power", self.number)

    @contextlib.contextmanager
    def udp_blocked(self, direction, port):
        """Makes the router drop datagrams for a port: those `from` this machine, or those `to` it."""
        selector = f"{direction} {self.host} ipproto udp dport {port}"
        self.network.ask("block", selector)
        yield
        self.network.ask("unblock", selector)

    def spawn(self, command, **options):
        return spawn(self.command(command), **options)

    def run(self, command, **options):
        return output_of(self.command(command), **options)

    def command(self, command):
        return ["nsenter", f"--net={self.namespace}", *map(str, command)]

    @contextlib.contextmanager
    def inside(self):
        """Moves the calling thread here. The sockets, threads and processes that it creates meanwhile stay here."""
        with open("/proc/thread-self/ns/net") as home, open(self.namespace) as here:
            enter(here)
            try:
                yield
            finally:
                enter(home)

    def received_bytes(self):
        """Returns the bytes that the link has brought since the power came on, including the headers of packets."""
        lines = self.run(["cat", "/proc/net/dev"]).splitlines()
        return next(int(line.split(":")[1].split()[0]) for line in lines if line.strip().startswith("eth0:"))


def enter(namespace):
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "setns failed", namespace.name)
