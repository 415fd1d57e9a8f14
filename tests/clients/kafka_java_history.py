"""A history of Kafka's Java clients while front ends, servers and clients are killed and paused.

kafka_java_history.py MILONGA JAR_FOLDER SECONDS [SEED]

Each process of KafkaHistory.java writes transactions v2, reads them in a `consumer` group, copies them exactly once in
another, and acknowledges them in a share group. kafka_java_checks.py checks what they noted. Every kind of fault occurs
at least once, which takes a few minutes.
"""

import collections
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

from harness import wait_until
from harness.cluster import Cluster, spawn
from harness.kafka import Kafka
from kafka_java_checks import DELIVERY_LIMIT, Topics, Unfinished, check

PARTITIONS = 4
# Longer than the session of a member.
ZOMBIE_SECONDS = 70


class Clients:
    def __init__(self, kafka, folder, jars):
        self.folder, self.processes, self.starts = folder, {}, 0
        classes = f"{jars}/*:{folder}"
        subprocess.run(["javac", "-cp", classes, "-d", folder, Path(__file__).parent / "KafkaHistory.java"], check=True)
        self.command = [
            "java",
            "-XX:TieredStopAtLevel=1",
            "-XX:+UseSerialGC",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
        ]
        self.command += ["-cp", classes, "KafkaHistory", kafka.settings["bootstrap.servers"], folder]
        subprocess.run([*self.command, "setup", str(DELIVERY_LIMIT)], check=True, timeout=120)
        (folder / "history").touch()
        for slot in "abc":
            self.start(slot)

    def start(self, slot):
        self.starts += 1
        name = f"{slot}.{self.starts}"
        with open(self.folder / f"client-{name}.log", "w") as log:
            self.processes[slot] = name, spawn([*self.command, name], stdout=log, stderr=log)

    def signal(self, slot, number):
        name, process = self.processes[slot]
        assert process.poll() is None, f"{name} ended with {process.returncode}"
        with open(self.folder / "history", "a") as history:
            history.write(f"{name} stopped\n")
        process.send_signal(number)

    def restart(self, slot):
        self.signal(slot, signal.SIGKILL)
        self.processes[slot][1].wait()
        self.start(slot)

    def history(self):
        for name, process in self.processes.values():
            assert process.poll() is None, f"{name} ended with {process.returncode}"
        return (self.folder / "history").read_text().split("\n")[:-1]

    def wait_for(self, start):
        """Waits for a new line that begins so behind the name of its process."""
        known = len(self.history())
        wait_until(lambda: any(f" {start}" in line for line in self.history()[known:]), 120, start)

    def finish_writing(self):
        (self.folder / "finish").touch()
        lines = {f"{name} finished" for name, _ in self.processes.values()}
        wait_until(lambda: lines <= set(self.history()), 120, "the last transactions")


def pause(pid, seconds):
    os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(seconds)
    finally:
        os.kill(pid, signal.SIGCONT)


def hit_front_end(cluster, fault, seconds):
    front_end = random.choice(cluster.front_ends)
    print(f"{fault} of {front_end.name} for {seconds} s", flush=True)
    if fault == "pause":
        pause(cluster.pid(front_end.name), seconds)
    else:
        front_end.kill()
        time.sleep(seconds)
        front_end.start()
    cluster.wait_until_healthy()


def hit_server(cluster, fault, role):
    name = cluster.sequencer() if role == "sequencer" else random.choice(cluster.servers(role))
    print(f"{fault} of {name}", flush=True)
    if fault == "pause":
        pause(cluster.pid(name), 4)
    else:
        cluster.kill([name])
        cluster.restart([name])
    cluster.wait_until_healthy()


def inject_each_fault(cluster, clients):
    """Front ends are replaced after ten seconds. Their faults start all sessions again, so the zombie comes apart."""
    faults = [(fault, seconds) for fault in ("kill", "pause") for seconds in (5, 13)]
    for fault in random.sample(faults, len(faults)):
        hit_front_end(cluster, *fault)
        clients.wait_for("confirmed")
    zombie, killed = random.sample("abc", 2)
    clients.signal(zombie, signal.SIGSTOP)
    waking = time.monotonic() + ZOMBIE_SECONDS
    clients.restart(killed)
    faults = [(fault, role) for fault in ("kill", "pause") for role in ("sequencer", "logunit")]
    for fault in random.sample(faults, len(faults)):
        hit_server(cluster, *fault)
        clients.wait_for("committed")
    time.sleep(max(0, waking - time.monotonic()))
    clients.signal(zombie, signal.SIGCONT)
    clients.wait_for("saved copy")
    return zombie


def read_topics(kafka):
    def values(topic):
        return {(it.partition(), it.offset()): it.value().decode() for it in kafka.read(topic, PARTITIONS)}

    def parse(letter):
        headers = dict(letter.headers())
        partition, offset, count = (
            int(headers[f"__dlq.errors.{it}"]) for it in ("partition", "offset", "delivery.count")
        )
        return (partition, offset), count

    return Topics(values("input"), values("output"), [parse(it) for it in kafka.read("dlq.input", PARTITIONS)])


def check_when_finished(kafka, clients):
    clients.finish_writing()
    deadline = time.monotonic() + 120
    while True:
        topics = read_topics(kafka)
        try:
            check(clients.history(), topics)
            break
        except Unfinished:
            if time.monotonic() > deadline:
                raise
            time.sleep(3)
    events = collections.Counter(line.split()[1] for line in clients.history())
    done = f"{len(topics.input)} records, {len(topics.letters)} dead letters, {dict(events)}"
    assert min(events["committed"], events["saved"], events["confirmed"], len(topics.letters)) >= 20, f"too few: {done}"
    print(f"sound: {done}")


def create_topics(kafka):
    kafka.create("input", PARTITIONS)
    kafka.create("output", PARTITIONS)
    kafka.create("dlq.input", PARTITIONS, {"errors.deadletterqueue.group.enable": "true"})


def main(program, jars, seconds, seed=None):
    with Cluster(program, kafka=2) as cluster:
        kafka = Kafka(*cluster.front_ends)
        seed = seed or str(random.getrandbits(32))
        print(f"seed of the faults: {seed}", flush=True)
        random.seed(seed)
        create_topics(kafka)
        clients = Clients(kafka, cluster.home, jars)
        clients.wait_for("confirmed")
        until = time.monotonic() + float(seconds)
        while True:
            zombie = inject_each_fault(cluster, clients)
            if time.monotonic() > until:
                break
            # The checks excuse a zombie as long as it lives.
            clients.restart(zombie)
        check_when_finished(kafka, clients)
        cluster.check_alive()


if __name__ == "__main__":
    main(*sys.argv[1:])
