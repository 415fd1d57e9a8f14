"""Clients on two networks use one cluster, each through its own listeners, while a machine is killed. Needs root.

Inside, clients log in with plain text at the machines' addresses. Outside, they do so over TLS, at second addresses of
the machines. The router lets neither side reach the addresses of the other.

    tests/clients/run.sh MILONGA two_networks
"""

import argparse
import base64
import collections
import http.client
import json
import shutil
import ssl
import subprocess
import tempfile
from pathlib import Path
from types import SimpleNamespace

from harness import wait_until
from harness.kafka import Kafka, NumberedTopic, flush
from harness.machines import PORTS, MachineCluster
from harness.network import Network, require_namespaces

OUTSIDE_PORTS = {"etcd": 12379, "kafka": 19092}
USER, PASSWORD = "shop", "a-long-password"
PARTITIONS, RECORDS = 12, 240


def outside_host(machine):
    return f"10.201.{machine.number}.3"


class ClusterWithListeners(MachineCluster):
    def launch(self, machine, *flags):
        for protocol, port in OUTSIDE_PORTS.items():
            flags += f"--{protocol}-listener", f"outside={outside_host(machine)}:{port},require-login"
        super().launch(machine, *flags, "--plaintext-passwords", "--zone", f"eu.z{machine.number}")


class Side:
    """The clients of one network, with a topic and a group that consumes it."""

    def __init__(self, name, machine, hosts, ports, authority=None):
        self.name, self.machine, self.hosts, self.ports, self.authority = name, machine, hosts, ports, authority
        self.consumed, self.token = set(), None
        settings = {"log_level": 0, "security.protocol": "sasl_plaintext"}
        settings |= {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": USER, "sasl.password": PASSWORD}
        if authority:
            settings |= {"security.protocol": "sasl_ssl", "ssl.ca.location": str(authority)}

        with machine.inside():
            self.kafka = Kafka(SimpleNamespace(address=f"{hosts[0]}:{ports['kafka']}"), settings=settings)
            self.topic = NumberedTopic(self.kafka, name, PARTITIONS, 100)
            self.producer = self.kafka.producer()
            self.consumer = self.kafka.consumer({"group.id": name, "auto.offset.reset": "earliest"})
            self.consumer.subscribe([name])
            self.token = self.call_etcd("auth/authenticate", name=USER, password=PASSWORD)["token"]

    def call_etcd(self, method, host=None, **fields):
        place = host or self.hosts[0], self.ports["etcd"]
        if self.authority:
            tls = ssl.create_default_context(cafile=self.authority)
            connection = http.client.HTTPSConnection(*place, context=tls, timeout=60)
        else:
            connection = http.client.HTTPConnection(*place, timeout=60)
        connection.request("POST", f"/v3/{method}", json.dumps(fields), {"Authorization": self.token or ""})
        answer = connection.getresponse()
        assert answer.status == 200, answer.read()
        return json.load(answer)

    def member_urls(self):
        return sorted(url for it in self.call_etcd("cluster/member/list")["members"] for url in it["clientURLs"])

    def check_addresses(self):
        with self.machine.inside():
            metadata = self.kafka.admin.list_topics(timeout=60)
            brokers = sorted((it.host, it.port) for it in metadata.brokers.values())
            assert brokers == [(host, self.ports["kafka"]) for host in self.hosts], brokers
            leaders = collections.Counter(it.leader for it in metadata.topics[self.name].partitions.values())
            assert list(leaders.values()) == [PARTITIONS // 3] * 3, leaders
            racks = sorted(it.rack for it in self.kafka.admin.describe_cluster().result().nodes)
            assert racks == ["eu.z1", "eu.z2", "eu.z3"], racks

            scheme = "https" if self.authority else "http"
            urls = [f"{scheme}://{host}:{self.ports['etcd']}" for host in self.hosts]
            wait_until(lambda: self.member_urls() == urls, 60, f"the members for {self.name}")

    def send(self):
        with self.machine.inside():
            self.topic.produce(self.producer, RECORDS)

    def finish(self, key):
        """Waits until the group has all records, and puts a key."""

        def has_all():
            records = self.consumer.consume(RECORDS, 0.2)
            self.consumed |= {(it.partition(), it.offset()) for it in records if not it.error()}
            return len(self.consumed) == self.topic.sent

        with self.machine.inside():
            flush(self.producer)
            wait_until(has_all, 180, f"the records of {self.name}")
            self.call_etcd("kv/put", key=base64.b64encode(f"/{self.name}/{key}".encode()).decode())


def run_steps(cluster, network, machines, inner, outer):
    for machine in machines:
        machine.run(["ip", "addr", "add", f"{outside_host(machine)}/24", "dev", "eth0"])
        network.ask("block", f"from {outer.host} to {machine.host}")
        network.ask("block", f"from {inner.host} to {outside_host(machine)}")
    cluster.form(machines)
    subprocess.run(cluster.command("user", "add", USER, "--password-stdin"), input=PASSWORD, text=True, check=True)
    cluster.run("user", "grant", USER, "write", "--topic", "*", "--group", "*", "--key", "/*")

    authority = cluster.directory(machines[0]) / "certs" / "ca.pem"
    inside = Side("inside", inner, [it.host for it in machines], PORTS)
    outside = Side("outside", outer, [outside_host(it) for it in machines], OUTSIDE_PORTS, authority)
    steps = {
        "all": lambda: None,
        "killed": lambda: cluster.end("kill", machines[1]),
        "back": lambda: cluster.start(machines[1]),
    }
    for name, step in steps.items():
        inside.send(), outside.send()
        step()
        for side in inside, outside:
            side.send()
            side.finish(name)
            if name != "killed":
                side.check_addresses()
        print(f"{name}: both sides have {inside.topic.sent} records", flush=True)

    for side, other in (inside, outside), (outside, inside):
        with side.machine.inside():
            other.topic.check(side.kafka)
            assert side.call_etcd("kv/range", key="Lw==", range_end="MA==")["count"] == str(2 * len(steps))
            side.consumer.close()
    cluster.wait_until_healthy()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("milonga", type=lambda path: Path(path).resolve())
    program = parser.parse_args().milonga
    require_namespaces()

    home = Path(tempfile.mkdtemp(prefix="milonga-networks-"))
    print(f"logs, until the test has passed: {home}", flush=True)
    with Network() as network:
        *machines, inner, outer = (network.add_machine() for _ in range(5))
        with inner.inside():
            run_steps(ClusterWithListeners(program, home), network, machines, inner, outer)
    shutil.rmtree(home)


if __name__ == "__main__":
    main()
