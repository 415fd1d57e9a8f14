"""One of three machines loses its power, first under Apache Kafka and then under Milonga. Idempotent producers of
librdkafka must not wait clearly longer for a delivery with Milonga, and each record must be stored once. Needs root.

    tests/clients/run.sh MILONGA power_loss
"""

import argparse
import collections
import itertools
import logging
import os
import random
import shutil
import signal
import tempfile
import time
from pathlib import Path

from confluent_kafka import Producer, libversion
from confluent_kafka.admin import NewTopic

from harness import wait_until
from harness.apache_kafka import format_broker
from harness.cluster import is_open
from harness.kafka import SHORT_TIMEOUTS, Kafka
from harness.machines import PORTS, MachineCluster, front_ends
from harness.network import Network, require_namespaces

TOPIC, PARTITIONS = "orders", 12
PORT = PORTS["kafka"]
ROUND_SECONDS = 0.2
# A producer asks a random broker for metadata, which may be the failed one. So one producer is not enough.
PRODUCERS_PER_SETTINGS = 3
SETTINGS = {
    "defaults": {},
    "recommended": SHORT_TIMEOUTS,
    "frequent-metadata": {"topic.metadata.refresh.interval.ms": 3000},
}
# The wait depends on the time since the last heartbeat (up to 3 s) and until the next request for metadata (3 s).
TOLERANCE_SECONDS = 6
FAULTS = {
    "power": lambda machine, _broker: machine.cut_power(),
    "kill": lambda _machine, broker: os.kill(broker, signal.SIGKILL),
    "stop": lambda _machine, broker: os.kill(broker, signal.SIGTERM),
}


class ApacheKafka:
    """Each machine has a broker that is also a controller."""

    name = "kafka"

    def __init__(self, jars):
        self.jars = jars

    def start(self, machines, folder):
        """Returns the process id of each machine's broker."""
        controllers = {machine.number: f"{machine.host}:9093" for machine in machines}
        settings = {"min.insync.replicas": 2}
        commands = [
            format_broker(self.jars, folder, it.number, f"{it.host}:{PORT}", controllers, settings) for it in machines
        ]
        return [serve(machine, folder, command).pid for machine, command in zip(machines, commands)]


class Milonga:
    name = "milonga"

    def __init__(self, program):
        self.program = program

    def start(self, machines, folder):
        """Returns the process id of each machine's broker."""
        cluster = MachineCluster(self.program, folder)
        cluster.form(machines)
        return [cluster.pids(machine)[0] for machine in machines]


class TimedProducer:
    """Sends a record to each partition in each round, and keeps the longest wait for a delivery."""

    def __init__(self, name, servers, settings, folder):
        logger = logging.Logger(name)
        logger.addHandler(logging.FileHandler(folder / f"producer-{name}.log"))
        logger.handlers[0].setFormatter(logging.Formatter("%(asctime)s %(message)s"))
        usual = {"bootstrap.servers": servers, "acks": "all", "enable.idempotence": True, "logger": logger}
        self.producer = Producer(usual | {"debug": "broker,metadata,topic,eos"} | settings)
        self.name, self.sent, self.delivered, self.longest_wait = name, 0, [], 0

    def send_round(self):
        for partition in range(PARTITIONS):
            self.sent += 1
            self.producer.produce(TOPIC, f"{self.name}/{self.sent}", partition=partition, on_delivery=self.note)
        self.producer.poll(0)

    def note(self, error, record):
        assert error is None, f"{self.name}: {error}"
        self.delivered.append(record.value())
        self.longest_wait = max(self.longest_wait, record.latency())

    def has_caught_up(self):
        return self.sent - len(self.delivered) <= 3 * PARTITIONS


def serve(machine, folder, command):
    with open(folder / f"machine-{machine.number}.log", "a") as log:
        return machine.spawn(command, cwd=folder, stdout=log, stderr=log)


def connect(machines):
    return Kafka(*front_ends(machines, "kafka"))


def leading_hosts(kafka):
    metadata = kafka.admin.list_topics(timeout=60)
    partitions = metadata.topics[TOPIC].partitions.values() if TOPIC in metadata.topics else []
    return {metadata.brokers[partition.leader].host for partition in partitions if partition.leader >= 0}


def create_topic(machines):
    wait_until(lambda: all(is_open(PORT, machine.host) for machine in machines), 180, "the brokers")
    kafka = connect(machines)
    wait_until(lambda: len(kafka.admin.list_topics(timeout=60).brokers) == len(machines), 60, "the list of brokers")
    kafka.admin.create_topics([NewTopic(TOPIC, PARTITIONS, len(machines))])[TOPIC].result()
    wait_until(lambda: len(leading_hosts(kafka)) == len(machines), 60, "a leader on each machine")


def produce(producers, seconds_min):
    """Goes on until all partitions take the records of all producers."""
    began = time.monotonic()
    while time.monotonic() - began < seconds_min or not all(producer.has_caught_up() for producer in producers):
        assert time.monotonic() - began < 150, "the producers have not caught up"
        for producer in producers:
            producer.send_round()
        time.sleep(ROUND_SECONDS)


def check_records(producers, survivors):
    for producer in producers:
        assert producer.producer.flush(60) == 0
    stored = collections.Counter(record.value() for record in connect(survivors).read(TOPIC, PARTITIONS))
    delivered = collections.Counter(value for producer in producers for value in producer.delivered)
    assert stored == delivered, f"lost: {list(delivered - stored)[:9]}, surplus: {list(stored - delivered)[:9]}"
    return stored.total()


def measure(system, fault, folder):
    """Returns the longest wait of each producer in seconds, by the name of its settings."""
    folder.mkdir()
    with Network() as network:
        *machines, client = (network.add_machine() for _ in range(4))
        with client.inside():
            brokers = system.start(machines, folder)
            create_topic(machines)
            servers = ",".join(f"{machine.host}:{PORT}" for machine in machines)
            groups = {
                name: [
                    TimedProducer(f"{name}-{number}", servers, settings, folder)
                    for number in range(PRODUCERS_PER_SETTINGS)
                ]
                for name, settings in SETTINGS.items()
            }
            producers = list(itertools.chain(*groups.values()))
            produce(producers, random.uniform(10, 13))
            for producer in producers:
                producer.longest_wait = 0
            print(f"{system.name}: fault at {time.strftime('%T')}", flush=True)
            FAULTS[fault](machines[0], brokers[0])
            produce(producers, 20)
            print(f"{system.name}: {check_records(producers, machines[1:])} records are stored once")
    waits = {name: sorted(producer.longest_wait for producer in group) for name, group in groups.items()}
    for name, seconds in waits.items():
        print(f"{system.name}, {name}: waited", ", ".join(f"{wait:.1f}" for wait in seconds), "s", flush=True)
    return waits


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("milonga", type=lambda path: Path(path).resolve())
    parser.add_argument("jars", type=lambda path: Path(path).resolve(), help="folder with the jars of Apache Kafka")
    parser.add_argument("--fault", choices=FAULTS, default="power", help="kill, stop: SIGKILL, SIGTERM for the broker")
    parser.add_argument("--keep", action="store_true", help="keeps the logs after a success, too")
    arguments = parser.parse_args()
    require_namespaces()
    home = Path(tempfile.mkdtemp(prefix="milonga-power-"))
    print(f"librdkafka {libversion()[0]}, logs: {home}", flush=True)
    systems = ApacheKafka(arguments.jars), Milonga(arguments.milonga)
    kafka, milonga = (measure(system, arguments.fault, home / system.name) for system in systems)
    for name in SETTINGS:
        assert max(milonga[name]) <= max(kafka[name]) + TOLERANCE_SECONDS, f"Milonga is slower with the settings {name}"
    if arguments.fault == "power":
        assert max(milonga["defaults"]) <= max(kafka["defaults"]) / 2, "a producer has waited for its timeout"
    if not arguments.keep:
        shutil.rmtree(home)


if __name__ == "__main__":
    main()
