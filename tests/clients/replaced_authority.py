"""Clients with four TLS libraries keep their files while the machines replace their authority, under load.

replaced_authority.py MILONGA JAR_FOLDER ETCDCTL

The libraries are OpenSSL (librdkafka), BoringSSL (gRPC), and those of Java and Go. There are enough replacements for
the longest chain that a machine shows. Then a machine is removed, and the former authorities are dropped.
"""

import itertools
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

from confluent_kafka import KafkaException
from harness import output_of, wait_until
from harness.cluster import Cluster
from harness.etcd import OPTIONS, grpc, rpc
from harness.java_tools import Tools
from harness.kafka import Kafka, NumberedTopic, flush

REPLACEMENTS = 11
CHAIN_MAX = 10


def read(*paths):
    return [Path(path).read_bytes() for path in paths]


class Holder:
    """Copies of a new certificate from a machine, its key, and the `ca.pem` of this moment."""

    def __init__(self, machine, name):
        certs, self.home = cluster.directory(machine) / "certs", cluster.home / f"client-{name}"
        output_of([program, "certs", "issue", "--dir", certs, "--role", "admin", "--name", name])
        self.home.mkdir()
        self.ca, self.certificate, self.key = (
            str(shutil.copy(certs / file, self.home)) for file in ["ca.pem", f"{name}.pem", f"{name}.key"]
        )

    def kafka(self, *front_ends, **settings):
        files = {"ssl.ca.location": self.ca, "ssl.certificate.location": self.certificate, "ssl.key.location": self.key}
        return Kafka(*front_ends, settings={"security.protocol": "SSL"} | files | settings)

    def etcd(self, front_end):
        credentials = grpc.ssl_channel_credentials(*read(self.ca, self.key, self.certificate))
        # Otherwise a new channel may use the connection of an earlier one.
        options = OPTIONS | {"grpc.use_local_subchannel_pool": 1}
        return rpc.KVStub(grpc.secure_channel(front_end.address, credentials, list(options.items())))

    def served_clients(self, machine):
        """Returns the clients that a machine serves on new connections."""
        kafka, etcd = (cluster.serving(protocol)[int(machine) - 1] for protocol in ["kafka", "etcd"])
        answers = {
            "librdkafka": self.lists_topics(kafka),
            "java": self.describes_broker(kafka),
            "grpc": self.reads_key(etcd),
            "etcdctl": self.runs_etcdctl(etcd),
        }
        return {name for name, is_served in answers.items() if is_served}

    def lists_topics(self, front_end):
        try:
            return "load" in self.kafka(front_end, log_level=0).admin.list_topics(timeout=10).topics
        except KafkaException:
            return False

    def describes_broker(self, front_end):
        store, settings = self.home / "keystore.pem", self.home / "java.properties"
        store.write_bytes(b"".join(read(self.key, self.certificate)))
        settings.write_text(
            f"security.protocol=SSL\nssl.truststore.type=PEM\nssl.truststore.location={self.ca}\n"
            f"ssl.keystore.type=PEM\nssl.keystore.location={store}\ndefault.api.timeout.ms=30000\n"
        )
        tools.server = front_end.address
        return "load" in tools.run("TopicCommand", f"--command-config {settings} --list", fails=None).split()

    def reads_key(self, front_end):
        try:
            return self.etcd(front_end).Range(rpc.RangeRequest(key=b"load"), 10).count == 1
        except grpc.RpcError:
            return False

    def runs_etcdctl(self, front_end):
        files = ["--cacert", self.ca, "--cert", self.certificate, "--key", self.key]
        command = [etcdctl, f"--endpoints=https://{front_end.address}", *files, "get", "load"]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0


class Load(threading.Thread):
    """Produces records, and puts a key at the first two machines. No put is repeated, and none may fail."""

    def __init__(self, holder):
        super().__init__(daemon=True)
        self.kafka = holder.kafka(*cluster.serving("kafka"))
        self.topic = NumberedTopic(self.kafka, "load", 6, 200)
        self.etcds = [holder.etcd(front_end) for front_end in cluster.serving("etcd")[:2]]
        self.stopping, self.errors, self.longest_seconds = threading.Event(), [], 0

    def run(self):
        producer = self.kafka.producer({"error_cb": self.errors.append})
        for etcd in itertools.cycle(self.etcds):
            began = time.monotonic()
            etcd.Put(rpc.PutRequest(key=b"load", value=b"x"), 60)
            self.longest_seconds = max(self.longest_seconds, time.monotonic() - began)
            self.topic.produce(producer, 20)
            producer.poll(0)
            if self.stopping.wait(0.01):
                return flush(producer)

    def goes_on(self, step):
        before = self.topic.sent
        wait_until(lambda: not self.is_alive() or self.topic.sent > before, 120, "the load")
        assert self.is_alive(), f"the load has failed: {step}"
        print(f"{step}: longest put {self.longest_seconds:.2f} s, {len(self.errors)} errors of connections", flush=True)

    def finish(self):
        self.goes_on("the end")
        self.stopping.set()
        self.join()
        self.topic.check(self.kafka)


def check_access(holder, machines, expected):
    for machine in machines:
        served = holder.served_clients(machine)
        assert served == expected, f"{holder.home.name} is served at machine {machine} with: {served}"


def chain_length(machine):
    (file,) = (cluster.directory(machine) / "certs").glob("node-*.pem")
    return file.read_text().count("BEGIN CERTIFICATE")


ALL = {"librdkafka", "java", "grpc", "etcdctl"}
program, jars, etcdctl = sys.argv[1:]
tools = Tools(jars, None)
with Cluster(program, separate=False, flags=["--etcd-option=tls", "--kafka-option=tls"], etcd=3, kafka=3) as cluster:
    first, thief = Holder("1", "first"), Holder("3", "thief")
    load = Load(first)
    load.start()
    load.goes_on("the start")

    for number in range(1, REPLACEMENTS + 1):
        began = time.monotonic()
        cluster.run("certs", "replace")
        load.goes_on(f"replacement {number} took {time.monotonic() - began:.1f} s")
        if number == 1:
            second = Holder("2", "second")
            check_access(first, "1", ALL)

    assert chain_length("1") == CHAIN_MAX
    for holder, machine in [(first, "1"), (second, "2"), (thief, "3")]:
        check_access(holder, machine, ALL)

    cluster.run("cluster", "set", "replicas=2")
    cluster.run("node", "remove", "node-3")
    assert int(cluster.ask("wait", "3")) == 0
    load.goes_on("the removal")
    check_access(thief, "1", set())
    check_access(first, "2", ALL)
    load.finish()

    last = Holder("2", "last")
    cluster.run("certs", "drop-former")
    wait_until(lambda: last.served_clients("1") == ALL, 60, "the new authority")
    # With this it trusts the machines, so that any refusal is theirs.
    shutil.copy(last.ca, first.ca)
    check_access(first, "1", set())
    assert chain_length("1") == 1
