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
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import wait_until
from harness.backups import SECRET, Load, Process, SeaweedFs, expect
from harness.cluster import Cluster, free_port, open_url
from harness.kafka import TIMEOUT_SECONDS

PROGRAM, TOOLS = sys.argv[1], Path(sys.argv[2])
BACKUP = "s3://backups/of/milonga"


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
    with tempfile.TemporaryDirectory() as home, SeaweedFs(TOOLS, Path(home)) as store:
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
