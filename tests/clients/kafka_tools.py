"""Kafka's command-line tools work with two front ends on a chain of three units, or say why they cannot.

kafka_tools.py MILONGA JAR_FOLDER
"""

import json
import re
import subprocess
import sys
from pathlib import Path

from confluent_kafka import TopicPartition

from harness import wait_until
from harness.cluster import Cluster
from harness.kafka import Kafka, check_delivery, flush

TOPICS, CONFIGS, GROUPS = "TopicCommand", "ConfigCommand", "consumer.group.ConsumerGroupCommand"
REASSIGN = "reassign.ReassignPartitionsCommand"
ALERTS = ["under-replicated", "under-min-isr", "at-min-isr", "unavailable"]


class Tools:
    def __init__(self, server):
        self.server = server
        java = ["java", "-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
        java += ["-cp", f"{sys.argv[2]}/*", Path(__file__).parent / "KafkaTools.java"]
        self.java = subprocess.Popen(java, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def run(self, tool, arguments, *patterns, fails=False):
        """Returns the output of a tool, which must match all patterns. `@` stands for the flag with the address."""
        arguments = (arguments if "@" in arguments else f"@ {arguments}").replace("@", f"--bootstrap-server {self.server}")
        print(tool, *arguments.split(), sep="\t", file=self.java.stdin, flush=True)
        output = ""
        while not (line := self.java.stdout.readline()).startswith("@exit"):
            assert line, f"Java has ended: {output}"
            output += line
        output = re.sub(r"(?m)^SLF4J.*\n", "", output).strip()
        print(f"$ {tool} {arguments}\n{output[:1500]}", flush=True)
        assert (line.split()[1] != "0") == fails, line
        for pattern in patterns:
            assert re.search(pattern, output), f"the output lacks {pattern}"
        return output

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


def settings(tools):
    tools.run(CONFIGS, "--alter --topic orders --add-config retention.ms=7200000", "Completed")
    tools.run(CONFIGS, "--describe --entity-type topics", "retention.ms=7200000", "DEFAULT_CONFIG:log.retention.ms=6048")
    tools.run(CONFIGS, "--alter --topic orders --delete-config retention.ms", "Completed")
    tools.run(CONFIGS, "--describe --all --topic orders", " retention.ms=604800000")
    tools.run(CONFIGS, "--describe --all --entity-type brokers", "node.id=0", "node.id=1", "replication.factor=3")
    tools.run(CONFIGS, "--alter --broker 0 --add-config log.retention.ms=1", "read-only", fails=True)
    tools.run(CONFIGS, "--alter --group h --add-config consumer.session.timeout.ms=50", "45000 to 60000", fails=True)
    tools.run(CONFIGS, "--alter --group h --add-config consumer.session.timeout.ms=50000", "Completed")
    tools.run(CONFIGS, "--describe --entity-type groups", "DYNAMIC_GROUP_CONFIG:consumer.session.timeout.ms=50000")
    for kind in "users", "clients", "client-metrics":
        assert tools.run(CONFIGS, f"--describe --entity-type {kind}") == ""
    tools.run("AclCommand", "--list", "there are no ACLs", fails=True)


def records(tools, kafka):
    producer = kafka.producer()
    for time_ms in 1000, 3000, 2000:
        producer.produce("orders", bytes(1000), partition=1, timestamp=time_ms, on_delivery=check_delivery)
    flush(producer)
    tools.run("GetOffsetShell", "--topic orders", "orders:0:0", "orders:1:3")
    tools.run("GetOffsetShell", "--topic orders --time max-timestamp", "orders:1:1")
    brokers = json.loads(tools.run("LogDirsCommand", "--describe").splitlines()[-1])["brokers"]
    sizes = sorted((it["partition"], it["size"] // 1000) for broker in brokers for it in broker["logDirs"][0]["partitions"])
    assert sizes == [("orders-0", 0), ("orders-1", 3), ("orders-2", 0)], sizes


def placement(tools, folder):
    tools.run(REASSIGN, "--list", "No partition reassignments found")
    plan = folder / "plan.json"
    plan.write_text(json.dumps({"version": 1, "partitions": [{"topic": "orders", "partition": 0, "replicas": [1]}]}))
    tools.run(REASSIGN, f"--execute --reassignment-json-file {plan}", "the log places all copies", fails=True)
    tools.run("LeaderElectionCommand", "--election-type preferred --topic orders --partition 0", "Valid replica already")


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


with Cluster(sys.argv[1], replicas=3) as cluster:
    front_ends = [cluster.add_front_end("kafka") for _ in range(2)]
    kafka, tools = Kafka(*front_ends), Tools(front_ends[0].address)
    topics(tools)
    settings(tools)
    tools.run(CONFIGS, "--alter --topic orders --add-config retention.ms=-1")
    records(tools, kafka)
    placement(tools, cluster.dir)
    groups(tools, kafka)
    transactions(tools, kafka)
    # There is no spare, so the chain stays too short.
    cluster.kill([max(cluster.servers("logunit"))])
    wait_until(lambda: tools.alerts() == ["under-replicated", "at-min-isr"], 120, "the alerts")
    for partition in kafka.admin.list_topics("orders", timeout=60).topics["orders"].partitions.values():
        assert (len(partition.replicas), len(partition.isrs)) == (3, 2) and {*partition.isrs} < {*partition.replicas}
    tools.run(TOPICS, "--delete --topic orders")
    assert tools.run(TOPICS, "--list") == ""
    tools.java.stdin.close()
