"""Backups in a real S3 server: backups.py MILONGA FOLDER_WITH_WEED_AND_RCLONE

Two writers follow a cluster under the load of etcd's and Kafka's clients, while they, the store and a log unit are
killed. The cluster is destroyed. Restores to the end and to earlier times must each show one moment of the history.
"""

import contextlib
import datetime
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from confluent_kafka import TopicPartition
from harness import payload, wait_until
from harness.cluster import Cluster, free_port, is_open, open_url, spawn
from harness.etcd import Etcd
from harness.kafka import FOREVER, TIMEOUT_SECONDS, Kafka, flush

PROGRAM, TOOLS = sys.argv[1], Path(sys.argv[2])
BACKUP = "s3://backups/of/milonga"
SECRET = "not-for-messages"
# More than one record of the log can name, so that a restore can end in the middle of a commit.
PARTITIONS = 70


class Process:
    """Runs within a `with` block, and can be started again."""

    def __init__(self, log, command, port):
        self.log, self.command, self.port = log, command, port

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
        wait_until(lambda: self.check_alive() or is_open(self.port), 120, self.log.name)

    def check_alive(self):
        assert self.process.poll() is None, f"{self.log.name} ended by itself: {self.log.read_text()[-1500:]}"

    def kill(self):
        self.check_alive()
        self.process.kill()
        self.process.wait()


class SeaweedFs(Process):
    def __init__(self, home):
        rights = {"writer": ["Admin", "Read", "List", "Write"], "reader": ["Read", "List"]}
        users = [
            {"name": name, "credentials": [{"accessKey": name, "secretKey": SECRET}], "actions": actions}
            for name, actions in rights.items()
        ]
        (home / "users.json").write_text(json.dumps({"identities": users}))
        parts = ["master", "volume", "filer", "s3"]
        ports = {f"{part}.port{kind}": free_port() for part in parts for kind in ["", ".grpc"]}
        command = [
            TOOLS / "weed",
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-s3",
            "-s3.port.iceberg=0",
        ]
        command += ["-s3.config=users.json", "-master.volumeSizeLimitMB=64", "-volume.max=100", "-master.raftHashicorp"]
        super().__init__(
            home / "weed.log", command + [f"-{name}={port}" for name, port in ports.items()], ports["s3.port"]
        )
        self.url = f"http://127.0.0.1:{self.port}"

    def request(self, method, path, body=b""):
        command = ["curl", "--silent", "--fail", "--max-time", "60", "--aws-sigv4", "aws:amz:us-east-1:s3"]
        command += ["--user", f"writer:{SECRET}", "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        command += ["--header", "Content-Type: application/octet-stream", "--data-binary", "@-"]
        return subprocess.check_output([*command, "--request", method, f"{self.url}/{path}"], input=body)


class Follower(Process):
    def __init__(self, log, cluster):
        port = free_port()
        flags = ["--follow", "--interval", "500ms", "--admin", f"127.0.0.1:{port}"]
        super().__init__(log, cluster.command("cluster", "backup", BACKUP, *flags), port)
        self.cluster = cluster

    def metric(self, name):
        self.check_alive()
        metrics = open_url(f"http://127.0.0.1:{self.port}/metrics", timeout=60).read().decode()
        return sum(map(float, re.findall(rf"^milonga_backup_{name}\S* (\S+)", metrics, re.MULTILINE)))

    def catch_up(self):
        end = int(self.cluster.run("log", "end"))
        wait_until(lambda: self.metric("end_position") >= end, 180, "the backup")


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


def check_refusals(home, cluster):
    backup = cluster.command("cluster", "backup", BACKUP)
    expect(1, "create the bucket", cluster.command("cluster", "backup", "s3://missing/milonga"))
    expect(1, "AWS_SECRET_ACCESS_KEY", backup, AWS_SECRET_ACCESS_KEY=SECRET + "?")
    expect(1, "AccessDenied", backup, AWS_ACCESS_KEY_ID="reader")
    expect(5, "no finished backup", [PROGRAM, "inspect", BACKUP])
    port = free_port()
    expect(3, "refused", backup, AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}")
    (home / "rclone/backups").mkdir(parents=True)
    rclone = [
        TOOLS / "rclone",
        "serve",
        "s3",
        "rclone",
        "--addr",
        f"127.0.0.1:{port}",
        "--auth-key",
        f"writer,{SECRET}",
    ]
    with Process(home / "rclone.log", rclone, port):
        expect(1, "unfit", backup, AWS_ENDPOINT_URL=f"http://127.0.0.1:{port}")


def cause_faults(store, first, second):
    for _ in range(2):
        for follower in [first, second] * 2:
            follower.catch_up()
            # At any point of a round.
            time.sleep(random.random() / 2)
            follower.kill()
            follower.start()
        first.process.send_signal(signal.SIGSTOP)
        for _ in range(3):
            second.catch_up()
        first.process.send_signal(signal.SIGCONT)
        store.kill()
        wait_until(lambda: first.metric("failures_total") and first.metric("lag_seconds") > 3, 120, "the lag")
        store.start()
        first.catch_up()
        expect(0, "all records are intact", [PROGRAM, "inspect", BACKUP])


def follow_under_faults(home, store, cluster):
    load = Load(cluster)
    with contextlib.ExitStack() as stack:
        first, second = (stack.enter_context(Follower(home / f"backup-{it}.log", cluster)) for it in (1, 2))
        running = stack.enter_context(ThreadPoolExecutor()).submit(load.run)
        stack.callback(load.stopping.set)
        cause_faults(store, first, second)
        load.stopping.set()
        running.result()
        second.kill()
        failures = first.metric("failures_total")
        cluster.kill(cluster.servers("logunit"))
        wait_until(lambda: first.metric("failures_total") > failures, 180, "a failed round")
        cluster.restart(cluster.servers("logunit"))
        cluster.wait_until_healthy()
        first.catch_up()
        first.process.terminate()
        assert first.process.wait(60) == 0
    load.consumer.close()
    return load.steps


def check_repair(store, cluster):
    chunk = re.search(r"<Key>([^<]*/chunks/[^<]+)</Key>", store.request("GET", "backups").decode())[1]
    content = store.request("GET", f"backups/{chunk}")
    store.request("PUT", f"backups/{chunk}", content[:99] + bytes([content[99] ^ 1]) + content[100:])
    expect(10, "1 damaged chunk", [PROGRAM, "inspect", BACKUP])
    expect(0, "copied again", cluster.command("cluster", "backup", BACKUP, "--verify"))
    expect(0, "all records are intact", [PROGRAM, "inspect", BACKUP], AWS_ACCESS_KEY_ID="reader")


def restored_steps(*flags):
    with Cluster(PROGRAM, machines=4, etcd=1, kafka=1, founding=["--restore", BACKUP, *flags]) as cluster:
        load = Load(cluster)
        steps = load.check()
        # The transaction that was open neither blocks the next one, nor becomes a part of it.
        producer = load.kafka.transactional_producer("another shop")
        load.begin_step(producer, steps)
        producer.commit_transaction(TIMEOUT_SECONDS)
        assert load.check() == steps + 1
        load.consumer.close()
        cluster.verify()
        expect(1, "AccessDenied", cluster.command("cluster", "backup", BACKUP))
        expect(4, "another cluster", cluster.command("cluster", "backup", BACKUP), AWS_ACCESS_KEY_ID="writer")
    print(f"restored {steps} steps", *flags)
    return steps


def restorable_times(steps):
    """Returns a time within each step, unless a trim has made that moment inconsistent."""
    report = json.loads(subprocess.check_output([PROGRAM, "inspect", BACKUP, "-o", "json"]))
    for step, times in list(enumerate(steps))[1:]:
        moment = datetime.datetime.fromtimestamp(random.uniform(*times), datetime.UTC).strftime("%FT%T.%f")
        if any(it["since"] < moment < it["until"] for it in report["restorable"]):
            yield step, moment


def main():
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        del os.environ[name]
    with tempfile.TemporaryDirectory() as home, SeaweedFs(Path(home)) as store:
        os.environ.update(AWS_ENDPOINT_URL=store.url, AWS_ACCESS_KEY_ID="writer", AWS_SECRET_ACCESS_KEY=SECRET)
        # As in an image without root certificates.
        os.environ.update(SSL_CERT_FILE="/dev/null", SSL_CERT_DIR=f"{home}/none")
        store.request("PUT", "backups")
        with Cluster(PROGRAM, machines=1, etcd=1, kafka=1) as cluster:
            check_refusals(Path(home), cluster)
            cluster.run("log", "append", "a record to damage " * 10)
            cluster.run("cluster", "backup", BACKUP)
            check_repair(store, cluster)
            steps = follow_under_faults(Path(home), store, cluster)
        os.environ["AWS_ACCESS_KEY_ID"] = "reader"
        assert restored_steps() == len(steps)
        for step, moment in random.sample(list(restorable_times(steps)), 2):
            assert restored_steps("--to", moment) in (step, step + 1), step


main()
