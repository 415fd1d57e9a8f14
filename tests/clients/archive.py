"""The archive in a real S3 server: archive.py MILONGA FOLDER_WITH_WEED

Three machines keep an encrypted archive under the load of etcd's and Kafka's clients, while the machine that copies and
the store are killed. The cluster is destroyed, and a restore must have every step that it had acknowledged.
"""

import base64
import json
import os
import random
import re
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import wait_until
from harness.backups import Load, SeaweedFs, expect
from harness.cluster import Cluster, open_url

PROGRAM, TOOLS = sys.argv[1], Path(sys.argv[2])
ARCHIVE = "s3://backups/of/milonga"


def catch_up(cluster):
    """Returns the name of the member that copies."""
    status = json.loads(cluster.run("archive", "status", "--wait", "--deadline", "120s", "-o", "json"))
    name = next(it["name"] for it in status["archivers"] if it["state"] == "active")
    return name.removeprefix("node-")


def issues(cluster):
    return {it["code"] for it in cluster.status().get("issues", []) if it["code"].startswith("archive")}


def metric(cluster, name):
    texts = (open_url(f"http://{it}/metrics", timeout=60).read().decode() for it in cluster.metrics_addresses)
    return [float(re.search(rf"^milonga_archive_{name} (\S+)", it, re.MULTILINE)[1]) for it in texts]


def kill_archivers(cluster):
    for _ in range(3):
        first = catch_up(cluster)
        # At any point of a round.
        time.sleep(random.random() / 2)
        cluster.kill([first])
        began = time.monotonic()
        assert catch_up(cluster) != first
        print(f"another machine had caught up {time.monotonic() - began:.1f} s after a kill")
        cluster.restart([first])
        cluster.wait_until_healthy()


def kill_store(store, cluster, load):
    store.kill()
    wait_until(lambda: issues(cluster) == {"archive-failing"}, 120, "the issue of a failing archive")
    steps = len(load.steps)
    wait_until(lambda: len(load.steps) > steps + 5, 120, "writes without the store")
    wait_until(lambda: min(metric(cluster, "lag_seconds")) > 3, 60, "a lag in the metrics of all machines")
    expect(3, "--now", cluster.command("archive", "disable"))

    store.start()
    cluster.wait_until_healthy()
    catch_up(cluster)
    assert sum(metric(cluster, "active")) == 1


def check_repair(store, cluster):
    chunk = re.search(r"<Key>([^<]*/chunks/[^<]+)</Key>", store.request("GET", "backups").decode())[1]
    content = store.request("GET", f"backups/{chunk}")
    assert b"a record to damage" not in content
    store.request("PUT", f"backups/{chunk}", content[:99] + bytes([content[99] ^ 1]) + content[100:])

    # The command needs no access to the store.
    verify = cluster.command("archive", "verify")
    expect(0, "1 missing or damaged chunk", verify, AWS_ACCESS_KEY_ID="unknown", MILONGA_BACKUP_KEY_FILE="")
    expect(0, "are intact", verify)


def main():
    with tempfile.TemporaryDirectory() as home, SeaweedFs(TOOLS, Path(home)) as store:
        key = Path(home) / "key"
        key.touch(0o600)
        key.write_bytes(base64.b64encode(os.urandom(32)))
        os.environ["MILONGA_BACKUP_KEY_FILE"] = str(key)

        with Cluster(PROGRAM, separate=False, kafka=3) as cluster:
            # The client of etcd knows only one address.
            cluster.add_front_end("etcd")
            expect(1, "create the bucket", cluster.command("archive", "enable", "s3://missing/a", "--encrypt"))
            cluster.run("log", "append", "a record to damage")
            cluster.run("archive", "enable", ARCHIVE, "--encrypt", "--interval", "500ms")
            catch_up(cluster)
            check_repair(store, cluster)

            load = Load(cluster)
            with ThreadPoolExecutor() as threads:
                running = threads.submit(load.run)
                try:
                    kill_archivers(cluster)
                    kill_store(store, cluster, load)
                finally:
                    load.stopping.set()
                running.result()
            load.consumer.close()
            catch_up(cluster)

        os.environ["AWS_ACCESS_KEY_ID"] = "reader"
        expect(0, "all records are intact", [PROGRAM, "inspect", ARCHIVE])
        with Cluster(PROGRAM, separate=False, etcd=1, kafka=1, founding=["--restore", ARCHIVE]) as cluster:
            restored = Load(cluster)
            assert restored.check() == len(load.steps)
            restored.consumer.close()
        print(f"restored {len(load.steps)} steps")


main()
