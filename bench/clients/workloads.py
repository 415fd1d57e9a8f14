"""Single measurements. Each returns `rate` per second, `p50` and `p99` in ms, and what else it knows."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

from generator import load
from harness import MB, MIB
from systems import NODES, output

# Each group has fresh clusters. The bulk workloads come last, since their partitions keep idle brokers busy.
GROUPS = {
    "kafka": ["produce-one", "produce-100", "end-to-end", "transaction", "produce-curve", "bulk-16", "bulk-1000"],
    "disk": ["disk"],
    "etcd": ["put-one", "put-256", "put-100-conns", "get-256", "watch", "put-curve"],
    "mixed": ["put-paced", "put-beside-bulk"],
    "log": ["append-100-clients", "append-256"],
    "chain": ["chain-append-100-clients", "chain-append-256"],
}
CURVES, CURVE_CLIENTS = {"produce-curve": "produce-n", "put-curve": "put-n"}, [1, 4, 16, 64, 256]
POSTGRES_CONNECTIONS = {"put-one": 1, "put-256": 256, "put-100-conns": 100}
APPENDS = {"append-100-clients": ["-c", 100, "--clients", 100], "append-256": ["-c", 256, "--clients", 1]}


def is_supported(workload, name):
    return name != "postgres" or workload in [*POSTGRES_CONNECTIONS, "put-curve"]


def measure(program, workload, system, seconds, others=(), clients=1):
    """Adds `idle`: the percentage of a core that the other systems took meanwhile."""
    os.sync()  # One system's unwritten pages must not slow the next one.
    idle = {it.pids: it for it in others if it.pids != system.pids}.values()
    before, start = sum(it.cpu_seconds() for it in idle), time.monotonic()
    if flags := APPENDS.get(workload.removeprefix("chain-")):
        result = append(system, flags, seconds)
    elif workload == "put-beside-bulk":
        result = put_beside_bulk(program, system, seconds)
    else:
        result = run_clients(program, workload, system, seconds, clients)
    share = (sum(it.cpu_seconds() for it in idle) - before) / (time.monotonic() - start)
    return result | {"memory": system.memory_mb(), "idle": 100 * share}


def run_clients(program, workload, system, seconds, clients=1):
    protocol = "kafka" if workload in GROUPS["kafka"] else "etcd"
    if "postgres" in system.ports:
        protocol, workload, clients = "postgres", "insert-n", POSTGRES_CONNECTIONS.get(workload, clients)
    workload, addresses = CURVES.get(workload, workload), system.addresses(protocol)
    with load(program, workload, addresses, seconds, settings=system.settings, clients=clients) as result:
        before = system.cpu_seconds()
    return result | {"cpu": (system.cpu_seconds() - before) * 1e6 / result["count"] if system.pids else None}


def put_beside_bulk(program, system, seconds):
    # The producer has one more second, in which the other client connects.
    with load(program, "bulk-16", system.addresses("kafka"), seconds + 1) as bulk:
        result = run_clients(program, "put-paced", system, seconds)
    return result | {"cpu": None, "bulk_rate": bulk["rate"]}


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
