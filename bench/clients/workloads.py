"""Single measurements. Each returns `rate` per second, `p50` and `p99` in ms, and what else it knows."""

import contextlib
import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from generator import load
from harness import MB, MIB
from systems import NODES, output

# Each group has fresh clusters. The bulk workloads come last, since their partitions keep idle brokers busy.
GROUPS = {
    "kafka": [
        *["produce-one", "produce-100", "end-to-end", "transaction", "commit-100", "produce-curve"],
        *["replay-small", "replay-small-cold", "replay-bulk", "replay-bulk-cold", "tail-10-groups", "share-50"],
        *["bulk-16", "bulk-1000", "quiet-replay", "quiet-tail", "quiet-replay-saturated"],
    ],
    "disk": ["disk"],
    "etcd": ["put-one", "put-256", "put-100-conns", "get-256", "watch", "update-64", "list", "put-curve"],
    "mixed": [
        *["put-paced", "put-beside-cold-replay", "put-beside-bulk"],
        *["commit-paced", "commit-beside-cold-replay", "commit-beside-bulk", "bulk-alone"],
    ],
    "log": ["append-100-clients", "append-256"],
    "chain": ["chain-append-100-clients", "chain-append-256"],
}
CURVES, CURVE_CLIENTS = {"produce-curve": "produce-n", "put-curve": "put-n"}, [1, 4, 16, 64, 256]
# The measured workload, and the one that runs beside it.
PAIRS = {
    "quiet-replay": ("replay-quiet", "steady-1000"),
    "quiet-tail": ("end-to-end", "steady-1000"),
    "quiet-replay-saturated": ("replay-quiet", "bulk-1000"),
    "put-beside-bulk": ("put-paced", "bulk-16"),
    "put-beside-cold-replay": ("put-paced", "replay-bulk-cold"),
    "commit-beside-bulk": ("commit-paced", "bulk-16"),
    "commit-beside-cold-replay": ("commit-paced", "replay-bulk-cold"),
}
GENERATOR_NAMES = CURVES | {"bulk-alone": "bulk-16"}
POSTGRES_CONNECTIONS = {"put-one": 1, "put-256": 256, "put-100-conns": 100}
ONE_PASS_SECONDS = 0.001
APPENDS = {"append-100-clients": ["-c", 100, "--clients", 100], "append-256": ["-c", 256, "--clients", 1]}


def is_supported(workload, name):
    if name == "kafka-sync":  # It reads and commits offsets like the other.
        return not workload.startswith(("replay-", "quiet-", "commit-"))
    return name != "postgres" or workload in [*POSTGRES_CONNECTIONS, "put-curve"]


def measure(program, workload, system, seconds, others=(), clients=1):
    """Adds `idle`: the percentage of a core that the other systems took meanwhile."""
    os.sync()  # One system's unwritten pages must not slow the next one.
    idle = {it.pids: it for it in others if it.pids != system.pids}.values()
    before, start = sum(it.cpu_seconds() for it in idle), time.monotonic()
    if flags := APPENDS.get(workload.removeprefix("chain-")):
        result = append(system, flags, seconds)
    elif workload == "quiet-replay":  # Its records then lie far apart in the log, and are in no front end's cache.
        result = run_pair(program, *PAIRS[workload], system, ONE_PASS_SECONDS, topic=unused_topic())
    elif workload in PAIRS:
        result = run_pair(program, *PAIRS[workload], system, seconds)
    elif workload == "replay-small-cold":  # Milonga's front ends cache the small batches that they have read.
        topic = unused_topic()
        run_clients(program, "fill-small", system, seconds, topic=topic)
        os.sync()
        evict(system.folder.rglob("*"))
        result = run_clients(program, "replay-small", system, ONE_PASS_SECONDS, topic=topic)
    elif workload.endswith("-cold"):
        evict(system.folder.rglob("*"))
        result = run_clients(program, workload.removesuffix("-cold"), system, ONE_PASS_SECONDS)
    else:
        result = run_clients(program, workload, system, seconds, clients)
    share = (sum(it.cpu_seconds() for it in idle) - before) / (time.monotonic() - start)
    return result | {"memory": system.memory_mb(), "idle": 100 * share}


def unused_topic():
    return f"unread-{time.time_ns()}"


def run_clients(program, workload, system, seconds, clients=1, topic=""):
    protocol = "etcd" if workload in [*GROUPS["etcd"], "put-paced"] else "kafka"
    if "postgres" in system.ports:
        protocol, workload, clients = "postgres", "insert-n", POSTGRES_CONNECTIONS.get(workload, clients)
    workload, addresses = GENERATOR_NAMES.get(workload, workload), system.addresses(protocol)
    with load(program, workload, addresses, seconds, settings=system.settings, clients=clients, topic=topic) as result:
        before = system.cpu_seconds()
    return result | {"cpu": (system.cpu_seconds() - before) * 1e6 / result["count"] if system.pids else None}


def run_pair(program, workload, other, system, seconds, topic=""):
    """Adds `other_rate`: the records a second of the workload that runs meanwhile."""
    name = other.removesuffix("-cold")
    busy = name.replace("steady", "bulk")  # Another thousand partitions would keep the brokers busy.
    with (
        load(program, name, system.addresses("kafka"), 0, settings=system.settings, topic=busy) as beside,
        keep_cold(system.folder) if other.endswith("-cold") else contextlib.nullcontext(),
    ):
        result = run_clients(program, workload, system, seconds, topic=topic)
    return result | {"cpu": None, "other_rate": beside["rate"]}


def evict(paths, age_min_seconds=0):
    """Drops files from the page cache, unless they were just written. The host of a virtual disk keeps its own cache."""
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and time.time() - path.stat().st_mtime >= age_min_seconds:
                with open(path, "rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@contextlib.contextmanager
def keep_cold(folder):
    """Evicts all files every 0.4 s, except those that are being written."""
    paths, ended = list(folder.rglob("*")), threading.Event()

    def repeat():
        while not ended.wait(0.4):
            evict(paths, age_min_seconds=1)

    evict(paths)
    with ThreadPoolExecutor(1) as pool:
        evictions = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
        evictions.result()


def append(system, flags, seconds):
    rounds = ["--baseline", "false", "--rounds", 1, "--seconds", f"{seconds * 1000:.0f}ms"]
    # The report has no CPU time for machines.
    before = system.cpu_seconds()
    report = json.loads(output(*system.command, "bench", "append", *flags, *rounds, "-o", "json"))
    cpu = (system.cpu_seconds() - before) * 1e6 / report["ops_in_all"]
    assert not report["errors"], report
    times = {key: report["latency_us"][key] / 1000 for key in ("p50", "p99")}
    return times | {"rate": report["ops_per_s"], "cpu": cpu}


def sync_files(folder, seconds):
    """Appends to three files at once, with a sync after each 4 MiB. The rate is in MB for each file."""
    block = os.urandom(4 * MIB)

    def write(path):
        times = []
        with open(path, "wb") as file:
            while not times or time.monotonic() < start + seconds:
                before = time.monotonic()
                file.write(block)
                file.flush()
                os.fdatasync(file)
                times.append((time.monotonic() - before) * 1000)
        return times

    os.sync()
    paths, start = [folder / f"disk-{node}" for node in NODES], time.monotonic()
    with ThreadPoolExecutor(len(paths)) as pool:
        times = sorted(it for of_file in pool.map(write, paths) for it in of_file)
    rate = len(times) * len(block) / MB / len(paths) / (time.monotonic() - start)
    for path in paths:
        path.unlink()
    return {"rate": rate, "p50": times[len(times) // 2], "p99": times[len(times) * 99 // 100]}
