"""Installs and starts the compared systems, by default with three nodes each, on the loopback address."""

import contextlib
import dataclasses
import json
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import urllib.request
from pathlib import Path

from generator import HERE, cpu_seconds
from harness import MB, wait_until
from harness.apache_kafka import format_broker
from harness.cluster import Cluster, free_port, is_open, memory_bytes, spawn

KAFKA, ETCD = "4.4.0", "3.7.5"
INSTALLERS = HERE.parents[1] / "tests/clients"
NODES = 1, 2, 3
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "milonga-compare")


@dataclasses.dataclass
class System:
    ports: dict  # By protocol.
    pids: frozenset
    settings: tuple = ()  # Of Kafka's topics.
    command: tuple = ()  # Milonga's program with its cluster file.
    folder: Path = None  # Has the data of Kafka or Milonga.

    def addresses(self, protocol):
        return ",".join(f"127.0.0.1:{port}" for port in self.ports[protocol])

    def cpu_seconds(self):
        return cpu_seconds(self.pids)

    def memory_mb(self):
        return sum(map(memory_bytes, self.pids)) / MB if self.pids else None


def output(*command, **options):
    return subprocess.check_output(list(map(str, command)), text=True, timeout=300, **options).strip()


def install(folder, installer, *arguments):
    if not folder.exists():
        partial = folder.with_name(f"{folder.name}.partial")
        subprocess.run([INSTALLERS / installer, partial, *arguments], check=True)
        partial.rename(folder)
    return folder


def kafka_jars(cache):
    return install(cache / f"kafka-{KAFKA}", "maven_jars.sh", f"org.apache.kafka:kafka_2.13:{KAFKA}")


def etcd_program(cache):
    return install(cache / f"etcd-{ETCD}", "build_etcd.sh") / "etcd"


def find_postgres():
    """Returns the folder of the programs: from PATH, or else Debian's newest."""
    if found := shutil.which("initdb"):
        return Path(found).resolve().parent
    folders = [it.parent for it in Path("/usr/lib/postgresql").glob("*/bin/initdb")]
    return max(folders, key=lambda it: float(it.parent.name), default=None)


class Testbed(contextlib.ExitStack):
    """A temporary folder and the servers in it, which all end with the `with` block."""

    def __init__(self):
        super().__init__()
        self.folder = Path(tempfile.mkdtemp(prefix="milonga-compare-", dir=os.environ.get("TMPDIR", "/var/tmp")))
        self.callback(shutil.rmtree, self.folder)
        self.folder.chmod(0o711)  # PostgreSQL may run as another user.
        self.logs, self.clusters = {}, []

    def start(self, *command, stop=signal.SIGKILL, **options):
        path = self.folder / f"{len(self.logs)}.log"
        with open(path, "w") as log:
            process = self.enter_context(spawn(command, stdout=log, stderr=log, start_new_session=True, **options))
        self.callback(process.send_signal, stop)
        self.logs[process] = path
        return process

    def check_alive(self):
        for cluster in self.clusters:
            cluster.check_alive()
        for process, log in self.logs.items():
            assert process.poll() is None, f"{process.args} ended:\n{log.read_text()[-2000:]}"

    def wait_for(self, condition):
        wait_until(lambda: self.check_alive() or condition(), 180, "a server")

    def choose_ports(self, count=3):
        return [free_port() for _ in range(count)]

    def wait_for_ports(self, ports):
        self.wait_for(lambda: all(map(is_open, ports)))


def start_milonga(bed, program, writes, protocols, nodes=3):
    """Machines, each with a front end for each protocol."""
    front_ends = dict.fromkeys(protocols, nodes)
    cluster = bed.enter_context(Cluster(program, nodes, founding=["--writes", writes], **front_ends))
    bed.clusters.append(cluster)

    ports = {protocol: [it.port for it in cluster.serving(protocol)] for protocol in protocols}
    pids = frozenset(it.pid for it in cluster.processes().values())
    return System(ports, pids, command=cluster.command(), folder=cluster.home)


def java(jars):
    # The harness tunes its JVMs for a quick start, which would make Kafka slow.
    return ["java", "-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-cp", f"{jars}/*"]


def start_kafka(bed, jars, nodes=3):
    """Brokers, of which the first three are also controllers."""
    ports, pids = bed.choose_ports(nodes), []
    controllers = {node: f"127.0.0.1:{port}" for node, port in zip(NODES, bed.choose_ports())}
    for node, port in enumerate(ports, 1):
        *_, config = format_broker(jars, bed.folder, node, f"127.0.0.1:{port}", controllers, {"min.insync.replicas": 2})
        pids.append(bed.start(*java(jars), "kafka.Kafka", config).pid)
    bed.wait_for_ports(ports)
    return System({"kafka": ports}, frozenset(pids), folder=bed.folder)


def start_etcd(bed, program):
    ports, peers, pids = bed.choose_ports(), [f"http://127.0.0.1:{port}" for port in bed.choose_ports()], []
    members = ",".join(f"{node}={peer}" for node, peer in zip(NODES, peers))
    for node, port, peer in zip(NODES, ports, peers):
        url = f"http://127.0.0.1:{port}"
        flags = ["--name", node, "--data-dir", bed.folder / f"etcd-{node}", "--log-level", "error"]
        flags += ["--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", peer]
        pids.append(bed.start(program, *flags, "--initial-advertise-peer-urls", peer, "--initial-cluster", members).pid)
    bed.wait_for_ports(ports)
    return System({"etcd": ports}, frozenset(pids))


def etcd_leader(bed, system):
    """Waits for an election, and returns the number of the member that has won it."""

    def leads(port):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/v3/maintenance/status", b"{}", timeout=30) as answer:
            status = json.load(answer)
        return status.get("leader") == status["header"]["member_id"]

    ports = system.ports["etcd"]
    bed.wait_for(lambda: any(map(leads, ports)))
    return next(node for node, port in zip(NODES, ports) if leads(port))


def start_postgres(bed, programs, *settings):
    """A primary whose commits wait until it and both standbys have synced them."""
    folder, ports = bed.folder / "postgres", bed.choose_ports()
    folder.mkdir()
    owner = {"cwd": folder}
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root.
        user = pwd.getpwuid(65534)
        owner |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        os.chown(folder, user.pw_uid, user.pw_gid)
    primary = ["-h", "127.0.0.1", "-p", ports[0], "-U", "bench"]
    flags = ["-h", "127.0.0.1", "-k", "", "--max_connections=600", *settings]
    flags += ["--synchronous_standby_names=FIRST 2 (walreceiver)"]  # With `*`, Debezium could count as a standby.
    output(programs / "initdb", "-D", 1, "-U", "bench", "--auth=trust", "--no-locale", "--no-sync", **owner)
    for node, port in zip(NODES, ports):
        if node > 1:
            output(programs / "pg_basebackup", *primary, "-D", node, "-R", "--checkpoint=fast", "--no-sync", **owner)
        server = bed.start(programs / "postgres", "-D", node, "-p", port, *flags, stop=signal.SIGQUIT, **owner)
        bed.wait_for(lambda log=bed.logs[server]: "ready to accept" in log.read_text())
    query = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'"
    bed.wait_for(lambda: output(programs / "psql", *primary, "-XAtc", query, "postgres") == "2")
    # Its CPU time and memory are not counted: hundreds of processes share memory, and end with their connections.
    return System({"postgres": ports[:1]}, frozenset())
