"""Kubernetes' own API server, controllers and scheduler, with stand-ins for the kubelet, DNS and storage.

The stand-in for the kubelet runs each pod as the API server describes it, at a new address, and reports the results of
its probes. The name of a Service resolves to its ready pods: there is no kube-proxy.
"""

import base64
import contextlib
import http.client
import json
import os
import re
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

from . import wait_until
from .cluster import open_url
from .container import give_to_group

SERVER, STORE, TOKEN = "https://127.0.0.1:6443", "127.0.0.1:2379", "secret"
CONTROLLERS = (
    "statefulset,job,disruption,endpointslice,serviceaccount,garbagecollector,persistentvolume-binder,pvc-protection"
)
ROUND_SECONDS = 0.5
RESTART_SECONDS = 10


class ApiServer:
    """Runs on `machine`, where its callers must be, too."""

    def __init__(self, machine, programs, home):
        self.machine, self.programs, self.home = machine, programs, home
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home), "KUBECONFIG": str(home / "config")}
        self.tls = ssl._create_unverified_context()
        self.key = home / "accounts.key"
        subprocess.run(["openssl", "genrsa", "-out", self.key, "2048"], check=True, capture_output=True)
        (home / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
        self.kubectl("config", "set-cluster", "test", "--server", SERVER, "--insecure-skip-tls-verify")
        self.kubectl("config", "set-credentials", "admin", "--token", TOKEN)
        self.kubectl("config", "set-context", "test", "--cluster", "test", "--user", "admin")
        self.kubectl("config", "use-context", "test")

    def serve(self, *etcd_flags):
        home, key = self.home, self.key
        self.start(
            self.programs / "kube-apiserver",
            *etcd_flags,
            "--bind-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--cert-dir={home}/server",
            f"--token-auth-file={home}/tokens",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-account-issuer=https://localhost",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--disable-admission-plugins=TaintNodesByCondition",
        )
        wait_until(self.is_ready, 120, "the API server")

    def start(self, program, *arguments):
        with open(self.home / f"{program.name}.log", "w") as log:
            self.machine.spawn([program, *arguments], stdout=log, stderr=log, env=self.environment)

    def is_ready(self):
        with contextlib.suppress(OSError):
            return self.call("GET", "/readyz", parse=bytes) == b"ok"

    def call(self, method, path, body=None, parse=json.loads):
        return parse(self.open(method, path, body).read())

    def open(self, method, path, body=None):
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
        request = urllib.request.Request(SERVER + path, body and json.dumps(body).encode(), headers, method=method)
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls)
        )
        return opener.open(request, timeout=60)

    def kubectl(self, *arguments, stdin=None):
        return self.machine.run([self.programs / "kubectl", *arguments], env=self.environment, input=stdin)


class ControlPlane(ApiServer):
    """Adds controllers and the scheduler. Its etcd is a Milonga of one machine."""

    def __init__(self, machine, programs, milonga, home):
        super().__init__(machine, programs, home)
        self.start(milonga, "start", f"--dir={home}/store", "--listen=127.0.0.1:7000", f"--etcd={STORE}")
        wait_until(lambda: "ready" in (home / f"{milonga.name}.log").read_text().split("\n"), 60, "the store")
        self.serve(f"--etcd-servers=http://{STORE}")

        flags = [f"--kubeconfig={home}/config", "--leader-elect=false", "--secure-port=0"]
        self.start(programs / "kube-controller-manager", *flags, f"--controllers={CONTROLLERS}")
        self.start(programs / "kube-scheduler", *flags)

    def helm(self, *arguments):
        return self.machine.run([self.programs / "helm", *arguments], env=self.environment)

    def add_node(self, name):
        room = {"cpu": "64", "memory": "256Gi", "pods": "100"}
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        self.call("POST", "/api/v1/nodes", {"metadata": metadata, "status": {"capacity": room}})


class Kubelet:
    """Serves all nodes for one namespace, from a thread that runs within a `with` block."""

    def __init__(self, control, network, image, hosts, namespace):
        self.control, self.network, self.image, self.hosts = control, network, image, hosts
        self.namespace, self.path = namespace, f"/api/v1/namespaces/{namespace}"
        self.pods, self.stopped = {}, threading.Event()
        # The number of ready pods after each round.
        self.ready_counts = []

    def __enter__(self):
        self.thread = ThreadPoolExecutor(1).submit(self.run)
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.thread.result()

    def run(self):
        while not self.stopped.wait(ROUND_SECONDS):
            try:
                self.provide_volumes()
                self.run_pods()
                self.publish_names()
            except urllib.error.HTTPError as error:
                # An object was deleted or changed meanwhile.
                assert error.code in (404, 409), error.read()

    def get(self, path):
        return self.control.call("GET", f"{self.path}/{path}")

    def provide_volumes(self):
        for claim in self.get("persistentvolumeclaims")["items"]:
            name, uid = claim["metadata"]["name"], claim["metadata"]["uid"]
            folder = self.control.home / "volumes" / uid
            if not folder.exists():
                (folder / "lost+found").mkdir(parents=True)
                spec = {
                    "accessModes": claim["spec"]["accessModes"],
                    "capacity": claim["spec"]["resources"]["requests"],
                    "claimRef": {"namespace": self.namespace, "name": name, "uid": uid},
                    "hostPath": {"path": str(folder)},
                }
                self.control.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": uid}, "spec": spec})

    def run_pods(self):
        for described in self.get("pods")["items"]:
            name, uid = described["metadata"]["name"], described["metadata"]["uid"]
            if "nodeName" not in described["spec"]:
                continue
            if name not in self.pods or self.pods[name].uid != uid:
                self.pods[name] = Pod(self, described)
            pod = self.pods[name]
            if "deletionTimestamp" not in described["metadata"]:
                pod.supervise()
            elif pod.terminate():
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}
                self.control.call("DELETE", f"{self.path}/pods/{name}", options)
                continue
            if pod.status() != pod.reported:
                self.control.call("PATCH", f"{self.path}/pods/{name}/status", {"status": pod.status()})
                pod.reported = pod.status()
        self.ready_counts.append(sum(pod.is_ready for pod in self.pods.values()))

    def publish_names(self):
        path = f"/apis/discovery.k8s.io/v1/namespaces/{self.namespace}/endpointslices"
        entries = []
        for group in self.control.call("GET", path)["items"]:
            service = f"{group['metadata']['labels']['kubernetes.io/service-name']}.{self.namespace}.svc"
            for endpoint in group.get("endpoints") or []:
                if endpoint["conditions"]["ready"]:
                    names = [service, f"{service}.cluster.local"]
                    if "hostname" in endpoint:
                        names.append(f"{endpoint['hostname']}.{service}.cluster.local")
                    if (name := self.outside_name(group)) is not None:
                        names.append(name)
                    entries += [(endpoint["addresses"][0], name) for name in names]
        self.hosts.write(entries)

    def outside_name(self, group):
        """Returns the name that ExternalDNS would publish for the Service of an endpoint slice."""
        name = group["metadata"]["labels"]["kubernetes.io/service-name"]
        services = self.get("services")["items"] if name.endswith("-outside") else []
        annotations = (it["metadata"]["annotations"] for it in services if it["metadata"]["name"] == name)
        return next((it["external-dns.alpha.kubernetes.io/hostname"] for it in annotations), None)


class Pod:
    def __init__(self, kubelet, described):
        self.kubelet, self.spec = kubelet, described["spec"]
        self.name, self.uid = described["metadata"]["name"], described["metadata"]["uid"]
        (self.container,) = self.spec["containers"]
        self.user, self.group = (self.spec["securityContext"][key] for key in ("runAsUser", "fsGroup"))
        self.environment = {}
        for source in self.container.get("envFrom", []):
            encoded = kubelet.get(f"secrets/{source['secretRef']['name']}")["data"]
            self.environment |= {name: base64.b64decode(text).decode() for name, text in encoded.items()}
        for variable in self.container.get("env", []):
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            self.environment[variable["name"]] = {None: variable.get("value"), "metadata.name": self.name}[field]
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        self.mounts = [
            (self.prepare_volume(volumes[mount["name"]]), mount["mountPath"], mount.get("readOnly", False))
            for mount in self.container["volumeMounts"]
        ]
        self.machine = kubelet.network.add_machine()
        self.log = kubelet.control.home / f"pod-{self.name}.log"
        self.process = self.reported = self.kill_time = None
        self.is_ready, self.start_time, self.exit_codes = False, 0, []

    def prepare_volume(self, volume):
        home = self.kubelet.control.home
        if claim := volume.get("persistentVolumeClaim"):
            bound = self.kubelet.get(f"persistentvolumeclaims/{claim['claimName']}")
            folder = home / "volumes" / bound["spec"]["volumeName"]
            give_to_group(folder, self.group, 0o2775)
            return folder
        if source := volume.get("secret"):
            encoded = self.kubelet.get(f"secrets/{source['secretName']}")["data"]
            files = {name: base64.b64decode(text) for name, text in encoded.items()}
        else:
            source = volume["configMap"]
            texts = self.kubelet.get(f"configmaps/{source['name']}")["data"]
            files = {name: text.encode() for name, text in texts.items()}
        # As under the kubelet, the files are links, and fsGroup can read them.
        folder = home / "pods" / self.uid / volume["name"]
        (folder / "..data").mkdir(parents=True)
        for name, contents in files.items():
            (folder / "..data" / name).write_bytes(contents)
            give_to_group(folder / "..data" / name, self.group, source["defaultMode"] | 0o440)
            (folder / name).symlink_to(f"..data/{name}")
        return folder

    def command(self, arguments):
        return self.kubelet.image.command(arguments, self.environment, self.mounts, self.user, self.group)

    def execute(self, *arguments):
        """Does what `kubectl exec` does."""
        return self.machine.run(self.command(arguments))

    def start(self):
        words = self.container.get("command", [self.kubelet.image.ENTRYPOINT]) + self.container["args"]
        arguments = [re.sub(r"\$\((\w+)\)", lambda found: self.environment[found[1]], word) for word in words]
        with open(self.log, "a") as log:
            self.process = self.machine.spawn(self.command(arguments), stdout=log, stderr=log)
        self.start_time = time.monotonic()
        self.probes = {
            kind: Probe(self, self.container[f"{kind}Probe"])
            for kind in ("startup", "liveness", "readiness")
            if f"{kind}Probe" in self.container
        }

    def has_ended(self):
        if self.process and self.process.poll() is not None:
            self.exit_codes.append(self.process.returncode)
            self.process, self.is_ready = None, False
        return self.process is None

    def supervise(self):
        if self.has_ended():
            restarts = self.spec["restartPolicy"] == "Always" and time.monotonic() > self.start_time + RESTART_SECONDS
            if restarts or not self.exit_codes:
                self.start()
        elif self.probes:
            startup = self.probes["startup"]
            has_started = startup.verdict or startup.poll()
            is_live = has_started and self.probes["liveness"].poll()
            assert is_live is not False, f"a probe would have killed {self.name}"
            self.is_ready = bool(has_started and self.probes["readiness"].poll())

    def terminate(self):
        """Returns true once the pod has ended."""
        self.is_ready = False
        if self.has_ended():
            self.machine.cut_power()
            return True
        if not self.kill_time:
            self.kill_time = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
            self.process.terminate()
        assert time.monotonic() < self.kill_time, f"{self.name} has outlasted its grace period"
        return False

    def status(self):
        phase = "Running"
        if self.spec["restartPolicy"] == "Never" and self.exit_codes:
            phase = "Failed" if self.exit_codes[-1] else "Succeeded"
        ready = {"type": "Ready", "status": str(self.is_ready)}
        if self.is_ready:
            ready["lastTransitionTime"] = "2000-01-01T00:00:00Z"
        host = self.machine.host
        return {"phase": phase, "conditions": [ready], "podIP": host, "podIPs": [{"ip": host}]}


class Probe:
    def __init__(self, pod, spec):
        ports = {port["name"]: port["containerPort"] for port in pod.container["ports"]}
        self.url = f"http://{pod.machine.host}:{ports[spec['httpGet']['port']]}{spec['httpGet']['path']}"
        self.spec, self.log = spec, pod.log
        self.due, self.failures, self.verdict = 0, 0, None

    def poll(self):
        """Returns true after a success, false after too many failures, and None before either."""
        if time.monotonic() >= self.due:
            self.due = time.monotonic() + self.spec["periodSeconds"]
            try:
                open_url(self.url, timeout=self.spec["timeoutSeconds"]).close()
                self.failures, self.verdict = 0, True
            except (OSError, http.client.HTTPException) as error:
                why = error.read().decode().strip() if isinstance(error, urllib.error.HTTPError) else error
                with open(self.log, "a") as log:
                    print(f"probe of {self.url} failed: {why}", file=log)
                self.failures += 1
                if self.failures >= self.spec["failureThreshold"]:
                    self.verdict = False
        return self.verdict
