"""A cluster of `milonga dev` with front ends as processes of their own, and measurements of both from outside."""

import contextlib
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from . import MIB, wait_until
from .disk import Disk

LAYOUT_DISK_BYTES = 32 * MIB
# A request to the loopback address must not go to a proxy.
open_url = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def spawn(command, **options):
    """Starts a process that dies with the calling thread."""
    return subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *map(str, command)], stdin=subprocess.DEVNULL, **options)


def is_open(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def free_port():
    """Returns a port below those of `milonga dev` and of outgoing connections, which could take it during a restart."""
    return next(port for port in random.sample(range(11000, 17000), 100) if not is_open(port))


def memory_bytes(pid, field="VmRSS"):
    """Returns the resident memory of a process, with `VmHWM` its peak, with `RssAnon` without mapped files."""
    found = re.search(rf"{field}:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    if not found:
        raise ProcessLookupError(pid)
    return int(found[1]) * 1024


class FrontEnd:
    def __init__(self, cluster, protocol, name, flags=()):
        self.cluster, self.protocol, self.name, self.flags = cluster, protocol, name, flags
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.start()

    def start(self):
        with open(self.cluster.logs / f"{self.name}.log", "a") as log:
            command = self.cluster.command(self.protocol, "--listen", self.address, *self.flags)
            self.process = spawn(command, stdout=log, stderr=log)
        wait_until(lambda: self.process.poll() is not None or is_open(self.port), 120, self.name)
        self.check_alive()

    def check_alive(self):
        assert self.process.poll() is None, f"{self.name} ended by itself, with {self.process.returncode}"

    def kill(self):
        self.check_alive()
        self.process.kill()
        self.process.wait()

    def restart(self):
        self.kill()
        self.start()

    def memory_bytes(self, field="VmRSS"):
        return memory_bytes(self.process.pid, field)


class Cluster:
    """Runs within a `with` block. After a failure its logs stay, and with MILONGA_KEEP_DATA=1 its data, too.

    With `disk_bytes`, each log unit has a disk of that size, and each layout server a small one. `file_bytes`
    replaces the size of data files that `milonga dev` chooses.
    """

    def __init__(self, program, *, chains=1, replicas=1, layout_servers=1, disk_bytes=None, file_bytes=None, flags=()):
        self.program, self.disk_bytes, self.file_bytes = program, disk_bytes, file_bytes
        self.flags = ["--chains", chains, "--replicas", replicas, "--layout-servers", layout_servers, *flags]
        self.flags += ["--spares", 0, "--standbys", int(layout_servers > 1)]
        self.home = Path(tempfile.mkdtemp(prefix="milonga-cluster-", dir=os.environ.get("TMPDIR", "/var/tmp")))
        self.dir = self.home / "cluster"
        self.logs = self.dir / "logs"
        self.dev, self.front_ends, self.disks = None, [], {}

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self.start()
            if self.disk_bytes:
                self.move_to_disks()
            if self.file_bytes:
                self.resize_files()
            on_failure.pop_all()
        return self

    def __exit__(self, _kind, error, _trace):
        # A signal to a whole group can be followed by one from the parent.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        for front_end in self.front_ends:
            front_end.process.kill()
            front_end.process.wait()
        self.stop()
        for disk in self.disks.values():
            subprocess.run(["umount", "--lazy", disk.path])
        if not isinstance(error, Exception):
            shutil.rmtree(self.home)
            return
        if self.logs.exists():
            self.logs.rename(self.home / "logs")
        if not os.environ.get("MILONGA_KEEP_DATA"):
            shutil.rmtree(self.dir, ignore_errors=True)
        print(f"logs: {self.home}", file=sys.stderr)

    def start(self):
        output = self.home / "dev.log"
        with open(output, "w") as log:
            self.dev = spawn([self.program, "dev", "--dir", self.dir, *self.flags], stdout=log, stderr=log)
        wait_until(lambda: self.dev.poll() is not None or "\nready" in output.read_text(), 120, "the cluster")
        assert self.dev.poll() is None, output.read_text()

    def stop(self):
        if self.dev:
            self.dev.terminate()
            self.dev.wait()

    def move_to_disks(self):
        sizes = dict.fromkeys(self.servers("logunit"), self.disk_bytes)
        sizes |= dict.fromkeys(self.servers("layout"), LAYOUT_DISK_BYTES)
        self.stop()
        for name, size in sizes.items():
            disk = self.disks[name] = Disk(self.dir / "disks" / name, size)
            shutil.move(self.dir / name, disk.path / "data")
            (self.dir / name).symlink_to(disk.path / "data")
            subprocess.run(["sync", "--file-system", disk.path], check=True)
        self.start()

    def resize_files(self):
        for name in self.servers("logunit"):
            config = self.dir / "config" / f"{name}.toml"
            config.write_text(f"file-bytes = {self.file_bytes}\n" + re.sub(r"file-bytes.*\n", "", config.read_text()))
            self.restart([name])
            self.wait_until_healthy()

    def kill(self, names):
        servers = self.servers()
        for name in names:
            assert servers[name]["pid"], f"{name} ended by itself"
            os.kill(servers[name]["pid"], signal.SIGKILL)

    def cut_power(self, names):
        """Kills servers, which lose all that they have not synced."""
        disks, servers = [self.disks[name] for name in names if name in self.disks], self.servers()
        # A server without power does not get to see its disk fail.
        for name in names:
            os.kill(servers[name]["pid"], signal.SIGSTOP)
        for disk in disks:
            disk.cut_power()
        self.kill(names)
        for disk in disks:
            disk.unmount()
            disk.mount()

    def restart(self, names):
        for name in names:
            self.run("dev", "restart", name)

    def add_front_end(self, protocol, *flags):
        number = 1 + sum(other.protocol == protocol for other in self.front_ends)
        self.front_ends.append(FrontEnd(self, protocol, f"{protocol}-{number}", flags))
        return self.front_ends[-1]

    def command(self, *arguments):
        return [self.program, "--cluster", str(self.dir / "milonga.toml"), *map(str, arguments)]

    def attempt(self, *arguments, stdin=""):
        return subprocess.run(self.command(*arguments), input=stdin, capture_output=True, text=True, timeout=600)

    def run(self, *arguments):
        """Returns the output of a command that must succeed."""
        done = self.attempt(*arguments)
        assert done.returncode == 0, f"{arguments} exited with {done.returncode}: {done.stdout[-2000:]}{done.stderr}"
        return done.stdout

    def status(self):
        """Returns `cluster status`, which is empty if the cluster does not answer."""
        return json.loads(self.attempt("cluster", "status", "-o", "json").stdout or "{}")

    def wait_until_healthy(self, seconds=180, sleep=time.sleep):
        deadline = time.monotonic() + seconds
        while self.status().get("health") != "ok":
            assert time.monotonic() < deadline, f"after {seconds} s:\n{self.attempt('cluster', 'status').stdout}"
            sleep(1)

    def verify(self):
        report = json.loads(self.run("cluster", "verify", "-o", "json"))
        assert not any(report[key] for key in ["violations", "damaged", "lost", "unreachable"]), report

    def servers(self, role=None):
        listed = json.loads((self.dir / "processes.json").read_text())
        return {server["name"]: server for server in listed if role in (None, server["role"])}

    def counter(self, name):
        """Returns the sum of `milonga_logunit_NAME_total` over all log units."""
        total = 0
        for unit in self.servers("logunit").values():
            metrics = open_url(f"http://{unit['address']}/metrics", timeout=60).read().decode()
            values = re.findall(rf"^milonga_logunit_{name}_total\S* (\d+)", metrics, re.MULTILINE)
            assert values, f"{unit['name']} has no counter {name}"
            total += sum(map(int, values))
        return total

    def disk_written_bytes(self, unit="unit-1"):
        """Returns the kernel's count of the bytes that a log unit has sent to its disk.

        Without a disk of its own this is an upper bound: a process is charged a whole folio of the page cache, of up
        to 2 MiB, for each small write into it.
        """
        if unit in self.disks:
            return self.disks[unit].written_bytes()
        counts = Path(f"/proc/{self.servers()[unit]['pid']}/io").read_text()
        return int(re.search(r"^write_bytes: (\d+)", counts, re.MULTILINE)[1])

    def stored_bytes(self, server="unit-1", *, with_spares=False):
        """Returns the disk space of a server's files, including the preallocated part of data files."""
        total = 0
        for file in (self.dir / server).rglob("*"):
            if with_spares or file.suffix != ".spare":
                with contextlib.suppress(FileNotFoundError):
                    total += file.stat().st_blocks * 512
        return total
