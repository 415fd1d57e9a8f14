"""Two workers of Kafka Connect run Debezium as an exactly-once source. Each SQL transaction changes 70 tables of
PostgreSQL, while each front end, the sequencer, a log unit and a worker are killed. Then a sink's offsets are reset.

debezium.py MILONGA JARS_OF_CONNECT PLUGIN_FOLDER PROGRAMS_OF_POSTGRESQL
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request

import psycopg2

from harness import wait_until
from harness.cluster import Cluster, free_port, open_url, spawn
from harness.kafka import Kafka
from harness.outages import outages
from harness.pipeline import PipelineAudit, compile_java

MILONGA, JARS, PLUGINS, POSTGRESQL = sys.argv[1:]
TABLES = [f"table{number}" for number in range(70)]
TOPICS = [f"shop.public.{table}" for table in TABLES]
SOURCE = {
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "database.hostname": "127.0.0.1",
    "database.user": "postgres",
    "database.dbname": "postgres",
    "topic.prefix": "shop",
    "topic.creation.default.partitions": 1,
    "topic.creation.default.replication.factor": 3,
    "exactly.once.support": "required",
    # A kill mostly finds a transaction open.
    "transaction.boundary": "interval",
    "transaction.boundary.interval.ms": 2000,
    "transforms": "number",
    "transforms.number.type": "org.apache.kafka.connect.transforms.ExtractField$Value",
    "transforms.number.field.syntax.version": "V2",
    "transforms.number.field": "after.number",
}
SINK = {"connector.class": "FileSink", "topics": ",".join(TOPICS[:2])}


@contextlib.contextmanager
def postgresql(logs, port):
    """Yields a cursor of a new server. Each of its calls is one transaction."""
    # PostgreSQL does not run as root.
    user = {"user": 65534} if os.geteuid() == 0 else {}
    with tempfile.TemporaryDirectory() as folder, open(logs / "postgresql.log", "w") as log:
        os.chmod(folder, 0o777)
        options = {"cwd": folder, "stdout": log, "stderr": log} | user
        subprocess.run(
            [f"{POSTGRESQL}/initdb", "--no-sync", "-U", "postgres", "-E", "UTF8", "data"], check=True, **options
        )
        flags = ["-D", "data", "-h", "127.0.0.1", "-p", port, "-k", folder, "--wal_level=logical", "--fsync=off"]
        with spawn([f"{POSTGRESQL}/postgres", *flags], **options) as server:
            try:
                probe = [f"{POSTGRESQL}/pg_isready", "-q", "-h", folder, "-p", str(port)]
                wait_until(lambda: subprocess.call(probe) == 0, 60, "PostgreSQL")
                connection = psycopg2.connect(host=folder, port=port, user="postgres")
                connection.autocommit = True
                yield connection.cursor()
            finally:
                server.send_signal(signal.SIGQUIT)


class ConnectCluster:
    def __init__(self, cluster, kafka):
        self.workers, self.classes = {}, cluster.home / "classes"
        compile_java("FileSink", JARS, self.classes)
        (services := self.classes / "META-INF/services").mkdir(parents=True)
        (services / "org.apache.kafka.connect.sink.SinkConnector").write_text("FileSink")
        while len(self.workers) < 2:
            if (address := f"127.0.0.1:{free_port()}") not in self.workers:
                self.workers[address] = self.start_worker(cluster, kafka, address)

    def start_worker(self, cluster, kafka, address):
        config = cluster.home / f"worker-{len(self.workers)}.properties"
        config.write_text(f"""
            bootstrap.servers={kafka.settings["bootstrap.servers"]}
            listeners=http://{address}
            group.id=connect
            config.storage.topic=connect-configs
            offset.storage.topic=connect-offsets
            offset.storage.partitions=1
            status.storage.topic=connect-status
            key.converter=org.apache.kafka.connect.storage.StringConverter
            value.converter=org.apache.kafka.connect.storage.StringConverter
            exactly.once.source.support=enabled
            offset.flush.interval.ms=1000
            scheduled.rebalance.max.delay.ms=0
            consumer.session.timeout.ms=10000
            consumer.isolation.level=read_committed
            plugin.path={PLUGINS}
            plugin.discovery=service_load""")
        java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.showDateTime=true"]
        java += ["-cp", f"{JARS}/*:{self.classes}", "org.apache.kafka.connect.cli.ConnectDistributed", config]
        with open(config.with_suffix(".log"), "w") as log:
            return spawn(java, stdout=log, stderr=log)

    def is_ready(self):
        assert all(worker.poll() is None for worker in self.workers.values()), "a worker has failed"
        with contextlib.suppress(OSError):
            return all(open_url(f"http://{address}/health", timeout=60) for address in self.workers)

    def call(self, method, path, body=None):
        url, headers = f"http://{min(self.workers)}/connectors{path}", {"Content-Type": "application/json"}
        request = urllib.request.Request(url, body and json.dumps(body).encode(), headers, method=method)

        def attempt():
            try:
                return open_url(request, timeout=120).read() or "null"
            except urllib.error.HTTPError as error:
                # 409 means that the workers are in a rebalance.
                assert error.code == 409, f"{method} {path}: {error.read()}"

        return json.loads(wait_until(attempt, 120, f"{method} {path}"))

    def check_alive(self):
        for connector in self.call("GET", "?expand=status").values():
            for part in connector["status"]["connector"], *connector["status"]["tasks"]:
                assert part["state"] != "FAILED", part["trace"]

    def tasks(self, connector):
        return self.call("GET", f"/{connector}/status")["tasks"]

    def kill(self, address):
        with self.workers.pop(address) as worker:
            worker.kill()


class FileSink:
    """Writes the values of two topics to a file, at least once."""

    def __init__(self, connect, file):
        self.connect, self.file = connect, file
        connect.call("PUT", "/sink/config", SINK | {"file": str(file)})

    def offsets(self):
        listed = self.connect.call("GET", "/sink/offsets")["offsets"]
        return {entry["partition"]["kafka_topic"]: entry["offset"]["kafka_offset"] for entry in listed}

    def run_until(self, ends):
        """Stops the sink once it has committed these offsets. Returns the numbers that it wrote since the last call."""
        self.connect.call("PUT", "/sink/resume")
        wait_until(lambda: self.offsets() == ends, 120, "the sink's offsets")
        self.connect.call("PUT", "/sink/stop")
        wait_until(lambda: not self.connect.tasks("sink"), 120, "the end of the sink's task")
        numbers = sorted(map(int, self.file.read_text().split()))
        self.file.unlink()
        return numbers

    def move(self, topic, offset):
        change = {"partition": {"kafka_topic": topic, "kafka_partition": 0}, "offset": offset}
        self.connect.call("PATCH", "/sink/offsets", {"offsets": [change]})


def copies_in_one_transaction(kafka, audit):
    """Tells if the next SQL transaction becomes a single one of Kafka. Each of those writes the source's offset once."""
    before = len(list(kafka.read("connect-offsets", 1)))
    audit.send()
    audit.drain()
    return len(list(kafka.read("connect-offsets", 1))) == before + 1


def reset_offsets(kafka, sink, numbers):
    first, second = TOPICS[:2]
    ends = {topic: list(kafka.read(topic, 1))[-1].offset() + 1 for topic in (first, second)}
    assert set(sink.run_until(ends)) == set(numbers)

    sink.move(first, None)
    assert sink.offsets() == {second: ends[second]}
    assert sink.run_until(ends) == numbers

    sink.move(second, {"kafka_offset": ends[second] - 1})
    assert sink.run_until(ends) == numbers[-1:]

    sink.connect.call("DELETE", "/sink/offsets")
    assert sink.offsets() == {}
    assert sink.run_until(ends) == sorted(2 * numbers)
    print("the sink repeated what each reset of its offsets asked for")


def insert(number):
    sql.execute("".join(f"insert into {table} values ({number});" for table in TABLES))


with Cluster(MILONGA, kafka=2) as cluster, postgresql(cluster.home, port := free_port()) as sql:
    kafka = Kafka(*cluster.front_ends)
    connect = ConnectCluster(cluster, kafka)
    audit = PipelineAudit(kafka, TOPICS, 1, insert, connect.check_alive)
    sql.execute("".join(f"create table {table} (number int primary key);" for table in TABLES))
    audit.send()  # For Debezium's snapshot.
    wait_until(connect.is_ready, 240, "the workers")
    connect.call("PUT", "/source/config", SOURCE | {"database.port": port})
    wait_until(
        lambda: connect.check_alive() or {*TOPICS} <= {*kafka.admin.list_topics(timeout=60).topics}, 240, "topics"
    )
    sink = FileSink(connect, cluster.home / "sink.txt")
    audit.read_from_start()
    audit.drain()
    wait_until(lambda: copies_in_one_transaction(kafka, audit), 120, "a transaction over all topics")
    audit.catch_up("the snapshot")
    for name in outages(cluster):
        audit.catch_up(f"the kill of {name}")
    connect.kill(connect.tasks("source")[0]["worker_id"])
    audit.catch_up("the kill of the source's worker")
    audit.finish()
    reset_offsets(kafka, sink, list(range(audit.sent)))
    connect.kill(*connect.workers)
