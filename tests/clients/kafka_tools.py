"""Kafka's command-line tools work with two front ends on a chain of three units, or say why they cannot.
Their changes last, and their output stays true, while each front end, the sequencer and a log unit are killed.

kafka_tools.py MILONGA JAR_FOLDER
"""

import json
import re
import sys
from pathlib import Path

from confluent_kafka import TopicPartition

from harness import wait_until
from harness.cluster import Cluster
from harness.java_tools import Tools
from harness.kafka import Kafka, check_delivery, flush
from harness.outages import outages

TOPICS, CONFIGS, GROUPS = "TopicCommand", "ConfigCommand", "consumer.group.ConsumerGroupCommand"
REASSIGN = "reassign.ReassignPartitionsCommand"
SHARE_GROUPS, SHARE_CONSUMER = "consumer.group.ShareGroupCommand", "consumer.ConsoleShareConsumer"
SHARE_GUIDE = Path(__file__).parents[2] / "docs/share-groups.md"
ALERTS = ["under-replicated", "under-min-isr", "at-min-isr", "unavailable"]


class AlertTools(Tools):
    def alerts(self):
        return [alert for alert in ALERTS if self.run(TOPICS, f"--describe --topic orders --{alert}-partitions")]


def topics(tools):
    create = "--create --topic orders --partitions 2 --replication-factor 3 --config min.insync.replicas=2"
    tools.run(TOPICS, create, "Created topic orders")
    tools.run(TOPICS, create, "already exists", fails=True)
    tools.run(TOPICS, f"{create} --if-not-exists")
    tools.run(TOPICS, "--create --topic wide --replication-factor 4", "from 1 to 3", fails=True)
    tools.run(TOPICS, "--create --topic __consumer_offsets", "is reserved", fails=True)
    tools.run(TOPICS, "--alter --topic orders --partitions 3")
    tools.run(TOPICS, "--alter --topic orders --partitions 2", "has 3 partitions", fails=True)
    described = tools.run(TOPICS, "--describe", r"PartitionCount: 3\s+ReplicationFactor: 3", r"Isr: \d,\d,\d")
    topic_id = re.search(r"TopicId: (\S+)", described)[1]
    tools.run(TOPICS, f"--describe --topic-id {topic_id}", r"Topic: orders\s+Partition: 2")
    assert tools.run(TOPICS, "--describe --partition-size-limit-per-response 2") == described
    assert tools.alerts() == []
    tools.run("ClusterTool", "cluster-id @", r"Cluster ID: \w{32}")
    tools.run("ClusterTool", "list-endpoints @", r"(?m)^1\s+127.0.0.1")
    tools.run("FeatureCommand", "@ describe", r"metadata.version .* FinalizedVersionLevel: 4.4-IV2")
    tools.run("MetadataQuorumCommand", "@ describe --status", r"LeaderId:\s+0", r'"id": 1, "endpoints": \["DEFAULT://')
    tools.run("MetadataQuorumCommand", "@ describe --replication", r"(?m)^0\s.*Leader", r"(?m)^1\s.*Follower")


def settings(tools):
    tools.run(CONFIGS, "--alter --topic orders --add-config retention.ms=7200000", "Completed")
    tools.run(
        CONFIGS, "--describe --entity-type topics", "retention.ms=7200000", "DEFAULT_CONFIG:log.retention.ms=6048"
    )
    tools.run(CONFIGS, "--alter --topic orders --delete-config retention.ms", "Completed")
    tools.run(CONFIGS, "--describe --all --topic orders", " retention.ms=604800000")
    tools.run(CONFIGS, "--describe --all --entity-type brokers", "node.id=0", "node.id=1", "replication.factor=3")
    tools.run(CONFIGS, "--alter --broker 0 --add-config log.retention.ms=1", "read-only", fails=True)
    tools.run(CONFIGS, "--alter --group h --add-config consumer.session.timeout.ms=50", "45000 to 60000", fails=True)
    tools.run(CONFIGS, "--alter --group h --add-config consumer.session.timeout.ms=50000", "Completed")
    tools.run(CONFIGS, "--describe --entity-type groups", "DYNAMIC_GROUP_CONFIG:consumer.session.timeout.ms=50000")
    for kind in "users", "clients", "client-metrics":
        assert tools.run(CONFIGS, f"--describe --entity-type {kind}") == ""
    assert tools.run("AclCommand", "--list") == ""


def records(tools, kafka):
    producer = kafka.producer()
    for time_ms in 1000, 3000, 2000:
        producer.produce("orders", bytes(1000), partition=1, timestamp=time_ms, on_delivery=check_delivery)
    flush(producer)
    tools.run("GetOffsetShell", "--topic orders", "orders:0:0", "orders:1:3")
    tools.run("GetOffsetShell", "--topic orders --time max-timestamp", "orders:1:1")
    brokers = json.loads(tools.run("LogDirsCommand", "--describe").splitlines()[-1])["brokers"]
    sizes = sorted(
        (it["partition"], it["size"] // 1000) for broker in brokers for it in broker["logDirs"][0]["partitions"]
    )
    assert sizes == [("orders-0", 0), ("orders-1", 3), ("orders-2", 0)], sizes


def placement(tools, folder):
    tools.run(REASSIGN, "--list", "No partition reassignments found")
    plan = folder / "plan.json"
    plan.write_text(json.dumps({"version": 1, "partitions": [{"topic": "orders", "partition": 0, "replicas": [1]}]}))
    tools.run(REASSIGN, f"--execute --reassignment-json-file {plan}", "the log places all copies", fails=True)
    tools.run(
        "LeaderElectionCommand", "--election-type preferred --topic orders --partition 0", "Valid replica already"
    )


def groups(tools, kafka):
    consumer = kafka.consumer({"group.id": "g"})
    consumer.commit(offsets=[TopicPartition("orders", 1, 1)], asynchronous=False)
    consumer.close()
    tools.run(GROUPS, "--list --state", r"g\s+Empty")
    tools.run(CONFIGS, "--describe --all --group g", "consumer.session.timeout.ms=45000")
    tools.run(GROUPS, "--describe --group g", r"g\s+orders\s+1\s+1\s+3\s+2")
    tools.run(GROUPS, "--reset-offsets --group g --topic orders:1 --to-latest --execute", r"g\s+orders\s+1\s+3")
    tools.run(GROUPS, "--delete-offsets --group g --topic orders:1", "Successful")


def transactions(tools, kafka):
    producer = kafka.transactional_producer("seller")
    producer.begin_transaction()
    producer.produce("orders", b"sold", partition=0, on_delivery=check_delivery)
    flush(producer)
    tools.run("TransactionsCommand", "@ list", r"seller\s.*Ongoing")
    tools.run("TransactionsCommand", "@ describe --transactional-id seller", r"Ongoing.*orders-0")
    tools.run("TransactionsCommand", "@ describe-producers --topic orders --partition 0", r"(?m)^\d+\s+0\s")
    producer.commit_transaction()


def share_guide():
    """Returns the arguments of the first commands in the guide."""
    commands = SHARE_GUIDE.read_text().split("```")[1].replace("\\\n", "")
    return re.findall(r"(?m)^kafka-\S+ --bootstrap-server \S+ (.*)", commands)


class Queue:
    """The share group of the guide. Each job names its offset."""

    def __init__(self, tools, kafka):
        self.tools, self.kafka, self.end, self.rejected = tools, kafka, 0, []
        create_jobs, create_letters, configure, self.consume, self.describe = share_guide()
        tools.run(TOPICS, create_jobs, "Created topic jobs")
        tools.run(TOPICS, create_letters, "Created topic dlq.jobs")
        tools.run(CONFIGS, configure, "Completed")
        self.work(self.add_jobs())

    def add_jobs(self):
        producer, offsets = self.kafka.producer(), range(self.end, self.end + 3)
        for offset in offsets:
            producer.produce("jobs", f"job-{offset}", partition=0, on_delivery=check_delivery)
        flush(producer)
        self.end = offsets.stop
        return offsets

    def check_start(self, offset):
        self.tools.run(SHARE_GROUPS, self.describe, rf"workers\s+jobs\s+0\s+{offset}\s+{self.end - offset}\b")

    def work(self, offsets, flag=""):
        output = self.tools.run(
            SHARE_CONSUMER, f"{self.consume} --max-messages {len(offsets)} --timeout-ms 120000 {flag}"
        )
        assert re.findall(r"job-\d+", output) == [f"job-{offset}" for offset in offsets]
        self.check_start(offsets.stop)

    def reject_new_jobs(self):
        offsets = self.add_jobs()
        self.check_start(offsets.start)
        self.work(offsets, "--reject")
        self.rejected += [b"job-%d" % offset for offset in offsets]
        assert [letter.value() for letter in self.kafka.read("dlq.jobs", 1)] == self.rejected

    def repeat_all_jobs(self):
        reset = "--reset-offsets --group workers --topic jobs --to-earliest"
        for flag, start in ("--dry-run", self.end), ("--execute", 0):
            self.tools.run(SHARE_GROUPS, f"{reset} {flag}", r"workers\s+jobs\s+0\s+0")
            self.check_start(start)
        self.work(range(self.end))

    def delete(self):
        """After each deletion the group begins with the oldest job again."""
        self.tools.run(SHARE_GROUPS, "--delete-offsets --group workers --topic jobs", "Successful")
        self.work(range(self.end))
        self.tools.run(SHARE_GROUPS, "--list --state", r"workers\s+Empty")
        self.tools.run(SHARE_GROUPS, "--delete --group workers", "was successful")
        assert self.tools.run(SHARE_GROUPS, "--list") == ""
        self.work(range(self.end))


def change_ledger(tools, kafka, number):
    """Gives a topic one more partition and record, and changes a setting and an offset."""
    tools.run(TOPICS, f"--{'alter' if number > 1 else 'create'} --topic ledger --partitions {number}")
    tools.run(CONFIGS, f"--alter --topic ledger --add-config retention.bytes={number}000000", "Completed")
    producer = kafka.producer()
    producer.produce("ledger", b"entry", partition=0, on_delivery=check_delivery)
    flush(producer)
    tools.run(GROUPS, "--reset-offsets --group clerk --topic ledger:0 --to-latest --execute", rf"ledger\s+0\s+{number}")


def check_ledger(tools, number):
    tools.run(TOPICS, "--describe --topic ledger", rf"PartitionCount: {number}\s", f"retention.bytes={number}000000")
    tools.run("GetOffsetShell", "--topic ledger", f"ledger:0:{number}")
    tools.run(GROUPS, "--describe --group clerk", rf"clerk\s+ledger\s+0\s+{number}\s+{number}\s+0")


def with_kills(tools, kafka, cluster):
    queue, number = Queue(tools, kafka), 1
    change_ledger(tools, kafka, number)
    for victim in outages(cluster):
        print(f"killed {victim}", flush=True)
        check_ledger(tools, number)
        number += 1
        change_ledger(tools, kafka, number)
        queue.reject_new_jobs()
        queue.repeat_all_jobs()
    check_ledger(tools, number)
    queue.delete()
    cluster.wait_until_healthy()
    wait_until(lambda: tools.alerts() == [], 120, "the end of the alerts")


with Cluster(sys.argv[1], kafka=2) as cluster:
    kafka = Kafka(*cluster.front_ends)
    tools = AlertTools(sys.argv[2], kafka.settings["bootstrap.servers"])
    topics(tools)
    settings(tools)
    tools.run(CONFIGS, "--alter --topic orders --add-config retention.ms=-1")
    records(tools, kafka)
    placement(tools, cluster.home)
    groups(tools, kafka)
    transactions(tools, kafka)
    with_kills(tools, kafka, cluster)
    # There is no spare, so the chain stays too short.
    cluster.kill([max(cluster.servers("logunit"))])
    wait_until(lambda: tools.alerts() == ["under-replicated", "at-min-isr"], 120, "the alerts")
    for partition in kafka.admin.list_topics("orders", timeout=60).topics["orders"].partitions.values():
        assert (len(partition.replicas), len(partition.isrs)) == (3, 2) and {*partition.isrs} < {*partition.replicas}
    tools.run(TOPICS, "--delete --topic orders")
    assert tools.run(TOPICS, "--list").split() == ["dlq.jobs", "jobs", "ledger"]
    tools.java.stdin.close()
