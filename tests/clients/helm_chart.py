"""The chart in deploy/helm under Kubernetes' API server, controllers and scheduler. Its pods run in namespaces,
and must keep all keys and records through a rolling restart, the loss of a volume, scaling, and a restore. Needs root.

    tests/clients/run.sh MILONGA helm_chart
"""

import argparse
import base64
import http.client
import json
import os
import shutil
import ssl
import tempfile
import time
import urllib.error
from pathlib import Path
from types import SimpleNamespace

from harness import wait_until
from harness.backups import SeaweedFs
from harness.container import Hosts, Image
from harness.kafka import FOREVER, Kafka, NumberedTopic, flush
from harness.kubernetes import ControlPlane, Kubelet
from harness.network import Network, require_namespaces
from harness.tiering import await_offload

HELM = Path(__file__).resolve().parents[2] / "deploy" / "helm"
RELEASE, NAMESPACE = "log", "shop"
SERVICE = f"{RELEASE}.{NAMESPACE}.svc"
OUTSIDE_DOMAIN = "log.example"
WAIT_SECONDS = 120
WAIT = ["--wait", f"--timeout={WAIT_SECONDS}s"]


class Clients:
    """Clients of etcd and Kafka that know only the Service, and check the names in the machines' certificates."""

    def __init__(self, certs):
        self.connect(certs)
        self.topic, self.keys = NumberedTopic(self.kafka, "orders", 6, 1000, FOREVER), []

    def connect(self, certs):
        authority, certificate, key = (str(certs / name) for name in ("ca.pem", "app.pem", "app.key"))
        self.tls = ssl.create_default_context(cafile=authority)
        self.tls.load_cert_chain(certificate, key)
        settings = {
            "security.protocol": "ssl",
            "ssl.ca.location": authority,
            "ssl.certificate.location": certificate,
            "ssl.key.location": key,
            "log_level": 0,
        }
        self.settings = settings
        self.kafka = Kafka(SimpleNamespace(address=f"{SERVICE}:9092"), settings=settings)
        self.producer = self.kafka.producer()

    def call_etcd(self, method, **fields):
        connection = http.client.HTTPSConnection(SERVICE, 2379, context=self.tls, timeout=30)
        body = {name: base64.b64encode(text.encode()).decode() for name, text in fields.items()}
        connection.request("POST", f"/v3/kv/{method}", json.dumps(body))
        answer = connection.getresponse()
        assert answer.status == 200, answer.read()
        return json.load(answer)

    def write_and_check(self, key):
        """Writes a key and some records, and reads all that were ever written."""
        self.call_etcd("put", key=key, value=key)
        self.keys.append(key)
        found = self.call_etcd("range", key="a", range_end="{")["kvs"]
        assert [base64.b64decode(pair["value"]).decode() for pair in found] == sorted(self.keys), found
        self.topic.produce(self.producer, 60)
        flush(self.producer)
        self.topic.check(self.kafka)


class Release:
    def __init__(self, control, kubelet, milonga):
        self.control, self.kubelet, self.milonga = control, kubelet, milonga

    def kubectl(self, *arguments, **options):
        return self.control.kubectl("--namespace", NAMESPACE, *arguments, **options)

    def helm(self, verb, *flags):
        return self.control.helm(verb, RELEASE, HELM / "milonga", "--namespace", NAMESPACE, *flags)

    def pod(self, number):
        return self.kubelet.pods[f"{RELEASE}-{number}"]

    def create_authority(self, name):
        self.certs = self.control.home / name
        for command in ["init"], ["issue", "--role=admin", "--name=admin"], ["issue", "--role=writer", "--name=app"]:
            self.control.machine.run([self.milonga, "certs", *command, "--dir", self.certs])
        self.apply_secret(3)

    def uninstall(self):
        self.control.helm("uninstall", RELEASE, "--namespace", NAMESPACE)
        wait_until(lambda: not self.kubelet.get("pods")["items"], WAIT_SECONDS, "the end of all pods")

    def run(self, *arguments):
        """Runs a command as the admin, whose key no pod has."""
        machines = [f"{RELEASE}-{number}.{RELEASE}-peers.{NAMESPACE}.svc.cluster.local:7000" for number in range(3)]
        file = self.certs / "milonga.toml"
        file.write_text(f'layout = {json.dumps(machines)}\nca = "ca.pem"\ncert = "admin.pem"\nkey = "admin.key"\n')
        return self.control.machine.run([self.milonga, "--cluster", file, *arguments])

    def apply_secret(self, replicas):
        command = [HELM / "secret.sh", RELEASE, NAMESPACE, replicas, self.certs]
        variables = {"MILONGA": str(self.milonga), "OUTSIDE_DOMAIN": OUTSIDE_DOMAIN}
        secret = self.control.machine.run(command, env=os.environ | variables)
        self.kubectl("apply", "-f", "-", stdin=secret)

    def check_machines(self, count):
        listed = self.pod(0).execute("/milonga", "node", "list", "-o", "json")
        names = [row["name"] for row in map(json.loads, listed.splitlines()) if row["state"] != "removed"]
        assert sorted(names) == [f"{RELEASE}-{number}" for number in range(count)], listed
        self.pod(0).execute("/milonga", "cluster", "status", "--wait", f"--deadline={WAIT_SECONDS}s")

    def wait_for_successor(self, pod):
        pods = self.kubelet.pods
        wait_until(lambda: pods[pod.name] is not pod and pods[pod.name].is_ready, WAIT_SECONDS, pod.name)

    def evict(self, pod):
        """Returns false if the disruption budget forbids it."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        try:
            return bool(self.control.call("POST", f"{self.kubelet.path}/pods/{pod.name}/eviction", eviction))
        except urllib.error.HTTPError as error:
            assert error.code == 429, error.read()
            return False


def install(release):
    """`--wait` would never end if the Job that begins the cluster were a hook."""
    release.kubectl("create", "namespace", NAMESPACE)
    release.kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    release.create_authority("certs")
    for number in range(3):
        release.control.add_node(f"node-{number}")
    release.helm("install", *WAIT, "--wait-for-jobs")
    keys = {name for name in release.kubelet.get(f"secrets/{RELEASE}-certs")["data"] if name.endswith(".key")}
    assert keys == {f"{RELEASE}-{number}.key" for number in range(3)}, keys
    release.check_machines(3)


def restart_in_turn(release):
    before = [release.pod(number) for number in range(3)]
    release.kubelet.ready_counts.clear()
    release.kubectl("rollout", "restart", f"statefulset/{RELEASE}")
    for pod in reversed(before):
        release.wait_for_successor(pod)
    assert min(release.kubelet.ready_counts) == 2, release.kubelet.ready_counts
    assert [pod.exit_codes for pod in before] == [[0]] * 3
    assert not any("without a hand-over" in pod.log.read_text() for pod in before)


def evict_one_of_two(release):
    first, second = release.pod(1), release.pod(2)
    wait_until(lambda: release.evict(first), WAIT_SECONDS, "an eviction")
    assert not release.evict(second), "the budget allows two evictions at once"
    release.wait_for_successor(first)


def replace_volume(release):
    """Takes that of the machine that began the cluster: it must not begin another."""
    pod = release.pod(0)
    release.kubectl("delete", "pvc", f"data-{pod.name}", "--wait=false")
    release.kubectl("delete", "pod", pod.name)
    release.wait_for_successor(pod)
    assert release.pod(0).mounts[0] != pod.mounts[0], "the pod has its old volume"
    release.check_machines(3)


def scale_up(release):
    before = [release.pod(number) for number in range(3)]
    release.apply_secret(4)
    release.helm("upgrade", "--reuse-values", "--set=replicas=4")
    # Its events keep the first reason, which is a volume that is not bound yet.
    reasons = ("get", "pods", "-o", "jsonpath={.items[*].status.conditions[*].message}")
    wait_until(lambda: "anti-affinity" in release.kubectl(*reasons), WAIT_SECONDS, "a pod without a node")
    release.control.add_node("node-3")
    release.kubectl("rollout", "status", f"statefulset/{RELEASE}", f"--timeout={WAIT_SECONDS}s")
    release.check_machines(4)
    assert before == [release.pod(number) for number in range(3)], "other pods were restarted"
    assert not release.kubectl("get", "jobs", "-o", "name"), "an upgrade may begin a cluster"


def scale_down(release):
    release.pod(0).execute("/milonga", "node", "remove", f"{RELEASE}-3")
    release.helm("upgrade", "--reuse-values", "--set=replicas=3", *WAIT)
    release.kubectl("delete", "pvc", f"data-{RELEASE}-3")
    release.check_machines(3)


def reinstall(release):
    """All machines stop at once, and come back at other addresses. The Job must leave their cluster alone."""
    release.uninstall()
    release.helm("install", *WAIT, "--wait-for-jobs")
    release.check_machines(3)


def serve_outside(release, clients):
    """The listeners come with a rolling update. No load balancer runs here, so their names lead to the pods."""
    outside = f"--set=outside.domain={OUTSIDE_DOMAIN},outside.serviceType=ClusterIP"
    release.helm("upgrade", "--reuse-values", outside)
    release.kubectl("rollout", "status", f"statefulset/{RELEASE}", f"--timeout={WAIT_SECONDS * 2}s")
    release.check_machines(3)

    kafka = Kafka(SimpleNamespace(address=f"{RELEASE}-1.{OUTSIDE_DOMAIN}:19092"), settings=clients.settings)
    # librdkafka is still told of the removed machine, with the address of a running one.
    hosts = {broker.host for broker in kafka.admin.list_topics(timeout=60).brokers.values()}
    assert hosts == {f"{RELEASE}-{number}.{OUTSIDE_DOMAIN}" for number in range(3)}, hosts
    clients.topic.check(kafka)
    clients.write_and_check("serve_outside")


def restore(release, clients):
    """All volumes are lost. A new installation begins with an encrypted archive, and reads the old records there."""
    variables = [f"--from-literal={name}={value}" for name, value in os.environ.items() if name.startswith("AWS_")]
    release.kubectl("create", "secret", "generic", "s3", *variables)
    release.kubectl("create", "secret", "generic", "key", f"--from-literal=key={'A' * 43}=")
    secrets = "--set=archive.secretName=s3,archive.keySecretName=key"
    release.helm("upgrade", "--reuse-values", secrets)
    release.kubectl("rollout", "status", f"statefulset/{RELEASE}", f"--timeout={WAIT_SECONDS * 2}s")

    release.run("archive", "enable", "s3://backups/a", "--encrypt", "--interval=1s")
    release.run("topic", "set", "orders", "remote.storage.enable=true", "local.retention.ms=1")
    await_offload(release, "orders", clients.topic.sent_bytes)
    release.run("archive", "status", "--wait")

    release.uninstall()
    release.kubectl("delete", "pvc", "--all")
    release.create_authority("new-certs")
    release.helm("install", secrets, "--set=restore.url=s3://backups/a", *WAIT, "--wait-for-jobs")
    release.check_machines(3)

    assert json.loads(release.run("cluster", "status", "-o", "json"))["base_archive"]
    clients.connect(release.certs)
    clients.write_and_check("restore")


def run_steps(release):
    clients = None
    for step in install, restart_in_turn, evict_one_of_two, replace_volume, scale_up, scale_down, reinstall:
        began = time.monotonic()
        step(release)
        clients = clients or Clients(release.certs)
        clients.write_and_check(step.__name__)
        print(f"{step.__name__}: {time.monotonic() - began:.0f} s", flush=True)
    serve_outside(release, clients)
    control = release.control
    with SeaweedFs(control.programs, control.home, control.machine.host):
        restore(release, clients)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("milonga", type=Path)
    parser.add_argument("programs", type=Path, help="folder with helm, kubectl, Kubernetes' servers and weed")
    arguments = parser.parse_args()
    require_namespaces()
    os.umask(0o022)
    home = Path(tempfile.mkdtemp(prefix="milonga-chart-", dir=os.environ.get("TMPDIR", "/var/tmp")))
    print(f"logs, until the test has passed: {home}", flush=True)
    hosts, image = Hosts(home / "hosts"), Image(home / "image", arguments.milonga)
    milonga = image.root / "milonga"
    with Network() as network:
        machine = network.add_machine()
        with machine.inside():
            control = ControlPlane(machine, arguments.programs.resolve(), milonga, home)
            with Kubelet(control, network, image, hosts, NAMESPACE) as kubelet:
                run_steps(Release(control, kubelet, milonga))
    shutil.rmtree(home)


if __name__ == "__main__":
    main()
