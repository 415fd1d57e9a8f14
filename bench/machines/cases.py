"""The cases. Each forms its clusters on the machines of a `Site`, and returns its measurements by name."""

import collections
import contextlib
import os
import re
import shutil
import sys
import time
from pathlib import Path

from harness import MB
from harness.kafka import FOREVER, SHORT_TIMEOUTS, Kafka, NumberedTopic, flush
from harness.machines import MachineCluster, front_ends
from rivals import ServerCluster, build_etcd, start_etcd
from workers import Workers
from writers import PARTITIONS, CommandWriter, EtcdWriter, KafkaWriter

IDLE_SECONDS = 60
AWAY_SECONDS = 30
ROUND_SECONDS = 0.1
FILL_STEP_BYTES = 2 * MB


class Site:
    """A network and a folder, in which one build is measured. The caller runs on a machine of its own."""

    def __init__(self, build, arguments, network, folder):
        self.build, self.arguments, self.network, self.folder = build, arguments, network, folder

    def add_machines(self, count):
        return [self.network.add_machine() for _ in range(count)]

    def form(self, count=3):
        kind = MachineCluster if self.build == "after" else ServerCluster
        cluster = kind(self.arguments.programs[self.build], self.folder / f"{count}-machines")
        cluster.form(self.add_machines(count))
        return cluster

    def say(self, text):
        print(f"{time.strftime('%T')} {self.build}: {text}", file=sys.stderr, flush=True)


def commands(site):
    cluster = site.form()
    formed = len(cluster.commands)
    cluster.run("log", "append", "before")
    dead = cluster.members[-1]
    cluster.cut_power(dead)
    cluster.run("log", "append", "meanwhile")
    cluster.replace(dead, *site.add_machines(1))
    cluster.wait_until_healthy()
    cluster.verify()
    assert fewest_copies_now(cluster) == 3
    return {"form": formed, "replace": len(cluster.commands) - formed}


def idle(site):
    cluster = site.form()
    systems = {"milonga": [pid for machine in cluster.members for pid in cluster.pids(machine)]}
    systems["etcd"] = start_etcd(site.arguments.etcd or build_etcd(), site.add_machines(3), site.folder)
    time.sleep(10)
    began, first = time.monotonic(), {name: cpu_seconds(pids) for name, pids in systems.items()}
    time.sleep(IDLE_SECONDS)
    percent, measured = 100 / (time.monotonic() - began), {}
    for name, pids in systems.items():
        used = cpu_seconds(pids) - first[name]
        measured[name] = used.pop(None) * percent
        threads = ", ".join(f"{thread} {seconds * percent:.2f}" for thread, seconds in used.most_common())
        site.say(f"{name} used {measured[name]:.2f} % of a core; by thread: {threads}")
    return measured


def cpu_seconds(pids):
    """Returns the time by name of thread. The total, under `None`, includes threads that have ended."""
    seconds = collections.Counter()
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        seconds[None] += (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                name = (task / "comm").read_text().strip()
                seconds[name] += int((task / "schedstat").read_text().split()[0]) / 1e9
    return seconds


def rolling(site):
    cluster, workers = site.form(), Workers()
    machines = cluster.members
    groups = {
        "etcd": [EtcdWriter(machines, first) for first in range(len(machines))],
        "kafka": [KafkaWriter(Kafka(*front_ends(machines, "kafka")), "rolling", 100)],
        "native": [CommandWriter(cluster)],
    }
    for name, writers in groups.items():
        for writer in writers:
            workers.repeat(0.1 if name == "native" else 0.02, writer.write)

    def take_waits(phase):
        waits = {name: max(writer.take_longest_wait() for writer in writers) for name, writers in groups.items()}
        site.say(f"{phase}: " + ", ".join(f"{name} {seconds * 1000:.0f} ms" for name, seconds in waits.items()))
        return waits

    workers.sleep(5)
    take_waits("warm-up")
    workers.sleep(10)
    calm, first_term, restarts, copies = take_waits("no restart"), cluster.status()["term"], [], []
    for machine in machines:
        began = time.monotonic()
        cluster.stop(machine)
        stopped = time.monotonic()
        cluster.start(machine)
        times = f"stopped in {stopped - began:.1f} s, ready in {time.monotonic() - stopped:.1f} s"
        copies.append(fewest_copies_now(cluster))
        if machine is machines[-1]:
            workers.sleep(15)
        restarts.append(take_waits(f"{cluster.name(machine)} {times}"))
    workers.stop()
    for writers in groups.values():
        for writer in writers:
            writer.check()
    restarts.append(take_waits("the end"))
    cluster.verify()
    measured = {name: max(waits[name] for waits in restarts) for name in groups}
    copies.append(fewest_copies_since(cluster, first_term))
    return measured | {"calm": max(calm.values()), "copies": min(copies)}


def fewest_copies_now(cluster):
    return min(len(chain) for segment in cluster.status()["segments"] for chain in segment["chains"])


def fewest_copies_since(cluster, term):
    """Replays the history of a chain of three. A removed unit counts again only once it has copied all records."""
    incomplete, fewest = set(), 3
    for layout in cluster.layouts():
        if layout["term"] > term:
            for change in layout["change"].split("; "):
                units = set(re.findall(r"[\w.-]*unit-\d+", change))
                if "removed" in change:
                    incomplete |= units
                elif "copied the older records" in change:
                    incomplete -= units
            fewest = min(fewest, 3 - len(incomplete))
    assert not incomplete, f"the history does not tell that {incomplete} came back"
    return fewest


def busy(site):
    return away(site, 2 * MB)


def light(site):
    return away(site, 0.1 * MB)


def away(site, bytes_per_second):
    cluster, workers, measured = site.form(), Workers(), {}
    kafka = Kafka(*front_ends(cluster.members, "kafka"), settings=SHORT_TIMEOUTS)
    stock = fill(kafka, 1000 * MB * site.arguments.scale)
    record_bytes = int(bytes_per_second * ROUND_SECONDS / PARTITIONS)
    writers = KafkaWriter(kafka, "live", record_bytes), EtcdWriter(cluster.members, 0)
    for writer in writers:
        workers.repeat(ROUND_SECONDS, writer.write)
    for fault in "power", "stop":
        workers.sleep(3)
        cluster.wait_until_healthy()
        found = leave_and_return(cluster, workers, fault)
        site.say(f"{fault}: " + ", ".join(f"{key} {value:,.2f}" for key, value in found.items()))
        measured |= {f"{fault}-{key}": value for key, value in found.items()}
    workers.stop()
    for writer in writers:
        writer.check()
    stock.check(kafka)
    cluster.verify()
    return measured


def fill(kafka, size):
    """Writes in steps, since an overload of the shared cores would make machines suspect each other."""
    topic, producer = NumberedTopic(kafka, "stock", PARTITIONS, 10_000, FOREVER), kafka.producer()
    for step in range(FILL_STEP_BYTES, int(size) + 1, FILL_STEP_BYTES):
        topic.grow_to(producer, step)
        flush(producer)
    return topic


def leave_and_return(cluster, workers, fault):
    """The copy is all that the link brings until `ready`, less the growth of a peer's unit in that time.

    So it includes the headers of packets, and all that the machine's front ends read or get from clients.
    """
    peer, machine = cluster.members[0], cluster.members[-1]
    at_fault = cluster.unit_bytes(peer)
    (cluster.cut_power if fault == "power" else cluster.stop)(machine)
    workers.sleep(AWAY_SECONDS)
    # The status waits for the silent machine, so the peer's size is that of the beginning of this call.
    asked, at_start = time.monotonic(), cluster.unit_bytes(peer)
    if fault == "power":
        machine.power_on()
    received, began = machine.received_bytes(), time.monotonic()
    cluster.start(machine)
    seconds, received = time.monotonic() - began, machine.received_bytes() - received
    written, at_end = written_bytes(cluster, machine), cluster.unit_bytes(peer)
    live = (at_end - at_start) * seconds / (time.monotonic() - asked)
    missed = at_start - at_fault + (at_end - at_start) * (began - asked) / (time.monotonic() - asked)
    sizes = {"missed": missed, "received": received, "live": live, "written": written}
    return sizes | {"copied": (received - live) / missed, "seconds": seconds}


def written_bytes(cluster, machine):
    """Includes the zeros with which a unit prepares its files."""
    counts = (Path(f"/proc/{pid}/io").read_text() for pid in cluster.pids(machine))
    return sum(int(re.search(r"^write_bytes: (\d+)", count, re.MULTILINE)[1]) for count in counts)


def spread(site):
    measured = {}
    for count in (3, 4, 6) if site.build == "after" else (3,):
        cluster = site.form(count)
        cluster.wait_until_healthy()
        machines, workers = cluster.members, Workers()
        kafka, etcd = Kafka(*front_ends(machines, "kafka")), EtcdWriter(machines, 0)
        counters = {"written": lambda machine: written_bytes(cluster, machine), "held": cluster.unit_bytes}
        first = {name: list(map(counter, machines)) for name, counter in counters.items()}
        workers.repeat(ROUND_SECONDS, etcd.write)
        stock = fill(kafka, 1000 * MB * site.arguments.scale)
        workers.stop()
        cluster.wait_until_healthy()
        for name, counter in counters.items():
            sizes = [counter(machine) - size for machine, size in zip(machines, first[name])]
            site.say(f"{count} machines, {name}: " + ", ".join(f"{size / MB:,.0f}" for size in sizes) + " MB")
            measured[f"{name}-{count}"] = max(sizes)
            measured[f"{name}-{count}-ratio"] = max(sizes) / measured[f"{name}-3"]
        stock.check(kafka)
        etcd.check()
        for machine in list(machines):
            cluster.cut_power(machine)
        for path in cluster.home.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
    return measured
