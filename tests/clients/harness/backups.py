"""A real S3 server, and a load whose restored state shows the moment that it is of."""

import json
import os
import re
import subprocess
import sys
import threading
import time
import urllib.parse

from confluent_kafka import TopicPartition

from . import payload, wait_until
from .cluster import free_port, is_open, spawn
from .etcd import Etcd
from .kafka import FOREVER, TIMEOUT_SECONDS, Kafka, flush

SECRET = "not-for-messages"
# More than one record of the log can name, so that a restore can end in the middle of a commit.
PARTITIONS = 70


class Process:
    """Runs within a `with` block, and can be started again."""

    def __init__(self, log, command, port, host="127.0.0.1"):
        self.log, self.command, self.port, self.host = log, command, port, host

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, _kind, error, _trace):
        self.process.kill()
        self.process.wait()
        if error:
            print(f"{self.log.name}:\n{self.log.read_text()[-1500:]}", file=sys.stderr)

    def start(self):
        with open(self.log, "a") as log:
            self.process = spawn(self.command, stdout=log, stderr=log, cwd=self.log.parent)
        wait_until(lambda: self.check_alive() or is_open(self.port, self.host), 120, self.log.name)

    def check_alive(self):
        assert self.process.poll() is None, f"{self.log.name} ended by itself: {self.log.read_text()[-1500:]}"

    def kill(self):
        self.check_alive()
        self.process.kill()
        self.process.wait()


class SeaweedFs(Process):
    """An S3 server with the bucket `backups`. Within the `with` block, new processes have its variables."""

    def __init__(self, tools, home, host="127.0.0.1"):
        rights = {"writer": ["Admin", "Read", "List", "Write"], "reader": ["Read", "List"]}
        users = [
            {"name": name, "credentials": [{"accessKey": name, "secretKey": SECRET}], "actions": actions}
            for name, actions in rights.items()
        ]
        (home / "users.json").write_text(json.dumps({"identities": users}))
        parts = ["master", "volume", "filer", "s3"]
        ports = {f"{part}.port{kind}": free_port() for part in parts for kind in ["", ".grpc"]}
        command = [
            tools / "weed",
            "server",
            "-dir=.",
            f"-ip={host}",
            f"-ip.bind={host}",
            "-s3",
            "-s3.port.iceberg=0",
        ]
        command += [
            "-s3.config=users.json",
            "-master.volumeSizeLimitMB=256",
            "-volume.max=100",
            "-master.raftHashicorp",
        ]
        command += [f"-{name}={port}" for name, port in ports.items()]
        super().__init__(home / "weed.log", command, ports["s3.port"], host)
        self.url = f"http://{host}:{self.port}"

    def __enter__(self):
        super().__enter__()
        for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
            del os.environ[name]
        os.environ.update(AWS_ENDPOINT_URL=self.url, AWS_ACCESS_KEY_ID="writer", AWS_SECRET_ACCESS_KEY=SECRET)
        # As in an image without root certificates.
        os.environ.update(SSL_CERT_FILE="/dev/null", SSL_CERT_DIR=f"{self.log.parent}/none")
        self.request("PUT", "backups")
        return self

    def stored_bytes(self):
        """Returns the size of all objects."""
        total, token = 0, ""
        while token is not None:
            page = self.request("GET", f"backups?{token}list-type=2").decode()
            total += sum(map(int, re.findall(r"<Size>(\d+)</Size>", page)))
            more = re.search(r"<NextContinuationToken>([^<]+)<", page)
            token = more and f"continuation-token={urllib.parse.quote(more[1], safe='')}&"
        return total

    def request(self, method, path, body=b""):
        command = ["curl", "--silent", "--fail", "--max-time", "60", "--aws-sigv4", "aws:amz:us-east-1:s3"]
        command += ["--user", f"writer:{SECRET}", "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        command += ["--header", "Content-Type: application/octet-stream", "--data-binary", "@-"]
        return subprocess.check_output([*command, "--request", method, f"{self.url}/{path}"], input=body)


class Load:
    """Step N writes two keys, and then commits a record in each partition together with a group's offset."""

    def __init__(self, cluster):
        self.etcd = Etcd(*cluster.serving("etcd")).wait_until_ready()
        self.kafka = Kafka(*cluster.serving("kafka"))
        self.consumer = self.kafka.consumer({"group.id": "billing"})
        # The times before and after each step.
        self.steps, self.stopping = [], threading.Event()

    def run(self):
        self.kafka.create("orders", PARTITIONS, FOREVER)
        self.etcd.put({b"leased": b"yes"}, self.etcd.grant(3600))
        producer = self.kafka.transactional_producer("shop", {"transaction.timeout.ms": 900_000})
        while not self.stopping.is_set():
            began = time.time()
            self.begin_step(producer, len(self.steps))
            producer.commit_transaction(TIMEOUT_SECONDS)
            self.steps.append((began, time.time()))
        # The cluster is lost with an open transaction.
        self.begin_step(producer, len(self.steps))

    def begin_step(self, producer, step):
        self.etcd.put({b"step/%06d" % step: payload("key", step, 2000), b"count": b"%d" % (step + 1)})
        producer.begin_transaction()
        for partition in range(PARTITIONS):
            producer.produce("orders", payload(partition, step, 500), partition=partition)
        offsets = [TopicPartition("orders", 0, step + 1)]
        producer.send_offsets_to_transaction(offsets, self.consumer.consumer_group_metadata(), TIMEOUT_SECONDS)
        flush(producer)

    def check(self):
        """Checks that keys, records and offsets are of one moment, and returns its number of whole steps."""
        keys = [value for _, value in self.etcd.scan(b"step/")]
        assert keys == [payload("key", step, 2000) for step in range(int(self.etcd.range(key=b"count").kvs[0].value))]
        assert self.etcd.range(key=b"leased").kvs[0].lease
        steps = self.consumer.committed([TopicPartition("orders", 0)], TIMEOUT_SECONDS)[0].offset
        assert len(keys) - steps in (0, 1), f"{len(keys)} keys, but the offset {steps}"
        # A transaction that was decided at that moment may still be getting its markers.
        wait_until(lambda: self.has_records(steps), 30, f"the records of {steps} steps")
        return steps

    def has_records(self, steps):
        counts = [0] * PARTITIONS
        for record in self.kafka.read("orders", PARTITIONS):
            partition = record.partition()
            assert counts[partition] < steps and record.value() == payload(partition, counts[partition], 500)
            counts[partition] += 1
        return min(counts) == steps


def expect(code, text, command, **variables):
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=120)
    said = done.stdout + done.stderr
    assert done.returncode == code and text in said and SECRET not in said, (command, done.returncode, said)
    print(said.strip())
