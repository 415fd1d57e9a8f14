"""A handle of the cluster that `runner serve` owns, and measurements of it from outside."""

import collections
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

from . import MIB, output_of, runner

LAYOUT_DISK_BYTES = 32 * MIB
PORTS_UNUSED = iter(random.sample(range(11000, 17000), 6000))
# A log unit that keeps being killed would otherwise wait for minutes.
RETURN_SOON = "--return-after-ms=5000"
Member = collections.namedtuple("Member", "name pid role address")
# A request to the loopback address must not go to a proxy.
open_url = urllib.request.build_opener(urllib.request.ProxyHandler({})).open


def spawn(command, **options):
    """Starts a process that dies with the calling thread."""
    options.setdefault("stdin", subprocess.DEVNULL)
    return subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *map(str, command)], **options)


def is_open(port, host="127.0.0.1"):
    with socket.socket() as probe:
        return probe.connect_ex((host, port)) == 0


def free_port():
    """Returns a port below those of `milonga dev` and of outgoing connections, which could take it during a restart."""
    return next(port for port in PORTS_UNUSED if not is_open(port))


def memory_bytes(pid, field="VmRSS"):
    """Returns the resident memory of a process, with `VmHWM` its peak, with `RssAnon` without mapped files."""
    found = re.search(rf"{field}:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    if not found:
        raise ProcessLookupError(pid)
    return int(found[1]) * 1024


def stored_bytes(directory, with_spares=False):
    """Returns the disk space of a server's directory, with the preallocated part."""
    total = 0
    for file in directory.rglob("*"):
        if with_spares or file.suffix != ".spare":
            with contextlib.suppress(FileNotFoundError):
                total += file.stat().st_blocks * 512
    return total


@contextlib.contextmanager
def scratch_folder(name, keep_logs=False):
    """Yields a new folder. A failure keeps its logs, and with MILONGA_KEEP_DATA=1 its data."""
    folder = Path(tempfile.mkdtemp(prefix=f"milonga-{name}-", dir=os.environ.get("TMPDIR", "/var/tmp")))
    try:
        yield folder
    except BaseException:  # Also the signal of a time limit.
        keep_logs = True
        raise
    finally:
        if keep_logs:
            print(f"logs: {folder}", file=sys.stderr)
            patterns = ["*.spare"] if os.environ.get("MILONGA_KEEP_DATA") else ["*.spare", "*.data*", "*.ext4"]
            for path in [path for pattern in patterns for path in folder.rglob(pattern)]:
                path.unlink(missing_ok=True)
        else:
            shutil.rmtree(folder)


class RunnerHandle:
    """Requests to the runner in the folder `home`, and an admin's commands to its cluster."""

    def serve(self, *arguments):
        command = [os.environ["RUNNER"], "--dir", self.home, "serve", self.program, *arguments]
        self.runner = spawn(command, stdout=subprocess.PIPE, start_new_session=True)
        assert self.runner.stdout.readline(), "the cluster did not start"

    def ask(self, *arguments, **options):
        return runner("--dir", self.home, *arguments, **options)

    def processes(self):
        """Returns the running members by name. Fails if a machine or front end ended by itself."""
        rows = map(str.split, self.ask("list").splitlines())
        return {name: Member(name, int(pid), *rest) for name, pid, *rest in rows}

    def cluster_file(self):
        return self.home / "cluster/milonga.toml"

    def command(self, *arguments):
        return [self.program, "--cluster", str(self.cluster_file()), *map(str, arguments)]

    def attempt(self, *arguments, stdin=""):
        return subprocess.run(self.command(*arguments), input=stdin, capture_output=True, text=True, timeout=600)

    def run(self, *arguments):
        return output_of(self.command(*arguments), input="")

    def status(self):
        """Returns `cluster status`, which is empty if the cluster does not answer."""
        return json.loads(self.attempt("cluster", "status", "-o", "json").stdout or "{}")

    def verify(self):
        report = json.loads(self.run("cluster", "verify", "-o", "json"))
        assert not any(report[key] for key in ["violations", "damaged", "lost", "unreachable"]), report


class Cluster(RunnerHandle):
    """Machines on loopback addresses, within a `with` block.

    With `separate`, or SERVERS=separate, each three machines become a chain of separate servers.
    `kafka=2` puts that front end on the first two machines. `flags` are for all machines, and
    `founding` for the start of a new cluster. `disk_bytes` gives each machine or log unit a disk.
    """

    def __init__(self, program, machines=3, *, separate=None, flags=(), founding=(), disk_bytes=None, **protocols):
        self.program, self.flags, self.founding, self.disk_bytes = program, flags, founding, disk_bytes
        self.is_separate = os.environ.get("SERVERS") == "separate" if separate is None else separate
        self.machines, self.replicas, self.protocols = machines, min(machines, 3), protocols
        self.front_ends, self.disks, self.metrics_addresses = [], {}, []

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
        with contextlib.ExitStack() as self.cleanup:
            self.home = self.cleanup.enter_context(scratch_folder("cluster"))
            (self.start_separate_servers if self.is_separate else self.start_machines)()
            self.cleanup = self.cleanup.pop_all()
        return self

    def __exit__(self, *failure):
        # A signal to a whole group can be followed by one from the parent.
        handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)
        self.cleanup.__exit__(*failure)
        signal.signal(signal.SIGTERM, handler)

    def start_machines(self):
        # Benchmarks also run 0.3.0, whose machines lack the flag.
        common = [RETURN_SOON] if "--return-after-ms" in output_of([self.program, "start", "--help"]) else []
        machines = []
        for number in range(1, self.machines + 1):
            own = [FrontEnd(self, it, str(number)) for it, count in self.protocols.items() if number <= count]
            admin = f"127.0.0.1:{free_port()}"
            flags = [*common, f"--admin={admin}", *(f"--{it.protocol}={it.address}" for it in own)]
            machines.append(" ".join([*flags, *self.flags]))
            self.front_ends += own
            self.metrics_addresses.append(admin)
            self.add_disk(str(number), self.disk_bytes)
        self.form("--", *machines)

        # Clients need their files while the first machine's disk has no power.
        if self.disks:
            (self.home / "cluster").unlink()
            shutil.copytree(self.directory("1") / "certs", self.home / "cluster/certs")
            shutil.copy(self.directory("1") / "milonga.toml", self.cluster_file())

    def start_separate_servers(self):
        chains, layout_servers = (self.machines + 2) // 3, 3 if self.replicas == 3 else 1
        for number in range(chains * self.replicas):
            self.add_disk(f"unit-{number + 1}", self.disk_bytes)
        for number in range(layout_servers):
            self.add_disk(f"layout-{number + 1}", LAYOUT_DISK_BYTES)

        shape = [f"--chains={chains}", f"--replicas={self.replicas}", f"--layout-servers={layout_servers}"]
        self.founding = [*self.founding, *shape, "--spares=0", f"--standbys={layout_servers // 3}", RETURN_SOON]
        self.form("--separate")

        self.metrics_addresses = [self.members[name].address for name in self.servers("logunit")]
        for protocol in collections.Counter(self.protocols).elements():
            self.add_front_end(protocol)

    def form(self, *arguments):
        self.serve(*(f"--founding={flag}" for flag in self.founding), *arguments)
        self.cleanup.callback(self.stop)
        self.members = self.processes()

    def stop(self):
        try:
            if self.runner.poll() is None:
                self.ask("stop", timeout=60)
        finally:
            self.runner.kill()
            self.runner.wait()

    def add_disk(self, name, size):
        if not self.disk_bytes:
            return
        disk = self.disks[name] = self.home / "disks" / name
        runner("disk", disk, "create", size)
        self.cleanup.callback(runner, "disk", disk, "unmount")

        (disk / "data").mkdir()
        self.directory(name).parent.mkdir(exist_ok=True)
        self.directory(name).symlink_to(disk / "data")

    def add_front_end(self, protocol, *flags):
        """Starts one as a process of its own, which can be measured or killed alone."""
        front_end = FrontEnd(self, protocol, f"{protocol}-{len(self.serving(protocol)) + 1}")
        front_end.flags = [protocol, "--listen", front_end.address, *flags]
        front_end.start()
        self.front_ends.append(front_end)
        return front_end

    def serving(self, protocol):
        return [front_end for front_end in self.front_ends if front_end.protocol == protocol]

    def servers(self, role=None):
        """Returns the names of all machines, or of the separate servers with a role."""
        return [it.name for it in self.members.values() if not role or it.role in (role, "machine")]

    def sequencer(self):
        """Returns the name of the member that runs the active one."""
        address = self.status()["sequencer"]["address"]
        return next(it.name for it in self.members.values() if address.startswith(it.address))

    def directory(self, name):
        return self.home / "cluster" / name if self.is_separate else self.home / name

    def pid(self, name):
        return self.processes()[name].pid

    def check_alive(self):
        ended = self.members.keys() - self.processes().keys()
        assert not ended, f"{ended} ended without being killed"

    def kill(self, names):
        for name in names:
            self.ask("kill", name)

    def cut_power(self, names):
        """Kills members, which lose all that they have not synced."""
        disks, processes = [self.disks[name] for name in names if name in self.disks], self.processes()
        # A server without power does not get to see its disk fail.
        for name in names:
            os.kill(processes[name].pid, signal.SIGSTOP)
        for disk in disks:
            runner("disk", disk, "shut-down")

        self.kill(names)
        for disk in disks:
            runner("disk", disk, "remount")

    def launch(self, names):
        """Starts killed members, without waiting for machines to catch up."""
        if self.is_separate and self.members.keys() <= set(names):
            self.ask("resume")
            names = [name for name in names if name not in self.members]

        flags = {front_end.name: front_end.flags for front_end in self.front_ends}
        for name in names:
            self.ask("launch", name, "--", *flags.get(name, []))

    def restart(self, names):
        """Starts killed members, and waits until all are ready."""
        self.launch(names)
        for name in [] if self.is_separate else names:
            self.ask("start", name)

    def wait_until_healthy(self, seconds=180, sleep=time.sleep):
        deadline = time.monotonic() + seconds
        while self.status().get("health") != "ok":
            assert time.monotonic() < deadline, f"after {seconds} s:\n{self.attempt('cluster', 'status').stdout}"
            sleep(1)

    def counter(self, name):
        """Returns the sum of `milonga_logunit_NAME_total` over all log units."""
        total = 0
        for address in self.metrics_addresses:
            metrics = open_url(f"http://{address}/metrics", timeout=60).read().decode()
            values = re.findall(rf"^milonga_logunit_{name}_total\S* (\d+)", metrics, re.MULTILINE)
            assert values, f"{address} has no counter {name}"
            total += sum(map(int, values))
        return total

    def disk_written_bytes(self):
        """Returns the kernel's count of the bytes that the first log unit has sent to its disk.

        Without a disk of its own this is an upper bound: a process is charged a whole folio of the
        page cache, of up to 2 MiB, for each small write into it.
        """
        name = self.servers("logunit")[0]
        if name in self.disks:
            device = self.disks[name].stat().st_dev
            counts = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text()
            return int(counts.split()[6]) * 512

        counts = Path(f"/proc/{self.pid(name)}/io").read_text()
        return int(re.search(r"^write_bytes: (\d+)", counts, re.MULTILINE)[1])

    def stored_bytes(self, name=None, *, with_spares=False):
        """Returns the disk space of a member or the first log unit."""
        return stored_bytes(self.directory(name or self.servers("logunit")[0]), with_spares)


class FrontEnd:
    """A port of the member `name`. On a machine, its faults hit the whole machine."""

    def __init__(self, cluster, protocol, name):
        self.cluster, self.protocol, self.name, self.flags = cluster, protocol, name, []
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"

    def start(self):
        self.cluster.ask("start", self.name, "--program", self.cluster.program, "--", *self.flags)

    def kill(self):
        self.cluster.kill([self.name])

    def restart(self, *more_flags):
        self.flags += more_flags
        self.kill()
        self.start()

    def memory_bytes(self, field="VmRSS"):
        return memory_bytes(self.cluster.pid(self.name), field)
