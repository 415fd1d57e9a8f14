"""Groups of Java and librdkafka consumers go from `classic` to `consumer` and back, one restart after the other and
under load. The coordinator is killed in both directions, while the group has members of both protocols.

The consumers of a group append their events to one file. It must show that no partition ever had two holders, that no
member was fenced, and that no record was skipped, or read again after its commit.

group_migration.py MILONGA JAR_FOLDER
"""

import collections
import signal
import subprocess
import sys
from pathlib import Path

from confluent_kafka import KafkaException

from harness import wait_until
from harness.apache_kafka import java
from harness.cluster import Cluster, spawn
from harness.kafka import Kafka, NumberedTopic, flush

HERE = Path(__file__).parent
PARTITIONS = 6
JAVA_ASSIGNORS = {"range": "RangeAssignor", "cooperative-sticky": "CooperativeStickyAssignor"}
# The name of each group, its classic assignor, its clients in the order of their restarts, and if they are static.
GROUPS = [
    ("eager", "range", ["java", "librdkafka", "java"], False),
    ("cooperative-java", "cooperative-sticky", ["java"] * 3, False),
    ("cooperative-librdkafka", "cooperative-sticky", ["librdkafka"] * 3, False),
    ("static", "range", ["librdkafka", "java", "librdkafka"], True),
]


class Audit:
    """Follows the events of a group."""

    def __init__(self, path):
        self.path, self.checked_bytes, self.holders, self.counts = path, 0, {}, collections.Counter()
        self.next, self.committed = [0] * PARTITIONS, [0] * PARTITIONS
        self.begun = set()  # The partitions from which their holders have read.

    def catch_up(self):
        for line in self.path.read_text()[self.checked_bytes :].split("\n")[:-1]:
            self.checked_bytes += len(line) + 1
            process, event, *numbers = line.split()
            self.check(f"{self.path.name}: {line}", int(process), event, *map(int, numbers))

    def check(self, line, process, event, partition, offset=None):
        self.counts[event] += 1
        holder = self.holders.get(partition)
        assert holder == (None if event == "assigned" else process), f"{line}: the holder is {holder}"
        assert event != "lost", f"{line}: the member was fenced"
        if event == "assigned":
            self.holders[partition] = process
        elif event == "read":
            # After a failed commit, records since the last good one may be read again.
            lowest = self.next[partition] if partition in self.begun else self.committed[partition]
            is_next = lowest <= offset <= self.next[partition]
            assert is_next, f"{line}: {self.committed[partition]} is committed, {self.next[partition]} is next"
            self.next[partition] = offset + 1
            self.begun.add(partition)
        else:
            del self.holders[partition]
            if event == "committed" and partition in self.begun:
                self.committed[partition] = self.next[partition]
            self.begun.discard(partition)


class Group:
    def __init__(self, name, assignor, clients, is_static):
        self.name, self.assignor, self.clients, self.is_static = name, assignor, clients, is_static
        self.audit = Audit(cluster.home / f"{name}.events")
        self.members = [self.start(slot, "classic") for slot in range(len(clients))]

    def start(self, slot, protocol):
        command, assignor = [sys.executable, HERE / "migrating_consumer.py"], self.assignor
        if self.clients[slot] == "java":
            command = java(f"{cluster.home}:{sys.argv[2]}", "MigratingConsumer")
            assignor = f"org.apache.kafka.clients.consumer.{JAVA_ASSIGNORS[assignor]}"
        command += [topic.name, f"bootstrap.servers={kafka.settings['bootstrap.servers']}", f"group.id={self.name}"]
        command += [f"group.protocol={protocol}", "enable.auto.commit=false", "auto.offset.reset=earliest"]
        if protocol == "classic":
            command += [f"partition.assignment.strategy={assignor}", "heartbeat.interval.ms=1000"]
        if self.is_static:
            command.append(f"group.instance.id=instance-{slot}")
        with open(self.audit.path, "a") as events, open(cluster.home / f"{self.name}-{slot}.log", "a") as log:
            return spawn(command, stdout=events, stderr=log)

    def stop(self, slot):
        member = self.members[slot]
        member.terminate()
        assert member.wait(90) in (0, 128 + signal.SIGTERM), f"a consumer of {self.name} has failed"

        # librdkafka 2.16 has once closed without a revocation, and left its partitions to the timeout of its session.
        self.audit.catch_up()
        with open(self.audit.path, "a") as events:
            for partition, holder in self.audit.holders.items():
                if holder == member.pid:
                    print(holder, "ended", partition, file=events, flush=True)

    def restart(self, slot, protocol):
        self.stop(slot)
        self.members[slot] = self.start(slot, protocol)

    def describe(self):
        # A new client, since librdkafka keeps asking a coordinator that was killed.
        admin = Kafka(*(each for each in front_ends if each.name in cluster.processes())).admin
        try:
            return admin.describe_consumer_groups([self.name], request_timeout=5)[self.name].result()
        except KafkaException:
            return None

    def is_at_rest(self, protocol, records):
        """True if the group has the protocol, each member has its share, and so many records were read."""
        assert all(member.poll() is None for member in self.members), f"a consumer of {self.name} has failed"
        self.audit.catch_up()
        shares = {member.pid: PARTITIONS // len(self.members) for member in self.members}
        if collections.Counter(self.audit.holders.values()) != shares or sum(self.audit.next) < records:
            return False
        found = self.describe()
        return found and (found.type.name, found.state.name) == (protocol.upper(), "STABLE")


def wait_under_load(protocol, event):
    records = topic.sent + PARTITIONS

    def is_at_rest(group):
        topic.produce(producer, 10 * PARTITIONS)
        return group.is_at_rest(protocol, records)

    for group in groups:
        wait_until(lambda: is_at_rest(group), 120, f"the group {group.name} after {event}")
    print(f"all groups are {protocol} after {event}", flush=True)


with Cluster(sys.argv[1], kafka=2) as cluster:
    compiler = ["javac", "-cp", f"{sys.argv[2]}/*", "-d", cluster.home, HERE / "MigratingConsumer.java"]
    subprocess.run(compiler, check=True, timeout=120)
    front_ends = cluster.front_ends
    kafka = Kafka(*front_ends)
    topic, producer = NumberedTopic(kafka, "numbers", PARTITIONS, 30), kafka.producer()
    groups = [Group(*row) for row in GROUPS]
    wait_under_load("classic", "the start")
    for protocol in "consumer", "classic":
        for slot in range(3):
            for group in groups:
                group.restart(slot, protocol)
            # Each front end in turn, so that every group loses its coordinator.
            for victim in front_ends if slot == 1 else []:
                victim.kill()
                wait_under_load("consumer", f"the kill of {victim.name}")
                victim.start()
            wait_under_load(protocol if slot == 2 else "consumer", f"restart {slot} as {protocol}")
    flush(producer)
    for group in groups:
        wait_until(lambda: group.is_at_rest("classic", topic.sent), 120, f"the last records in {group.name}")
        counts = group.audit.counts
        print(f"sound: {group.name}: {topic.sent} records, {dict(counts)}")
        for member in group.members:
            member.kill()
