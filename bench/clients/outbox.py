"""An outbox table in PostgreSQL, which Debezium copies to Kafka.

Each choice spares this system work: Connect is one standalone worker that delivers at least once, events are plain
strings, the outbox has no index and is never emptied, and Kafka does not sync. Debezium also reads a commit before the
standbys have it.
"""

import contextlib
import os
import subprocess
from pathlib import Path

import systems
from harness.cluster import free_port

DEBEZIUM = "3.8.0.Final"
SCHEMA = """
    CREATE TABLE stock (key text PRIMARY KEY, version bigint, value bytea);
    CREATE TABLE outbox (id bigserial, aggregatetype text, aggregateid text, payload text);
    CREATE PUBLICATION dbz_publication FOR TABLE outbox"""


class OutboxSystem(systems.System):
    def cpu_seconds(self):
        return sum(map(family_cpu_seconds, self.pids))


def install(cache):
    """Returns the folders of Kafka, of Connect and of its plug-ins."""
    plugins = cache / f"debezium-{DEBEZIUM}"
    systems.install(plugins / "postgres", "maven_jars.sh", f"io.debezium:debezium-connector-postgres:{DEBEZIUM}")

    runtime = "org.slf4j:slf4j-simple:2.0.20", f"org.apache.kafka:connect-runtime:{systems.KAFKA}"
    connect = systems.install(cache / f"connect-{systems.KAFKA}", "maven_jars.sh", *runtime)
    return systems.kafka_jars(cache), connect, plugins


def start(bed, options):
    kafka_jars, connect_jars, plugins = install(options.cache)
    kafka = systems.start_kafka(bed, kafka_jars)
    postgres = systems.start_postgres(bed, options.postgres, "--wal_level=logical")
    psql = options.postgres / "psql", f"postgres://bench@{postgres.addresses('postgres')}/postgres", "-XAtc"
    systems.output(*psql, SCHEMA)

    (worker := bed.folder / "worker.properties").write_text(f"""
        bootstrap.servers={kafka.addresses("kafka")}
        listeners=http://127.0.0.1:{free_port()}
        offset.storage.file.filename={bed.folder}/offsets
        key.converter=org.apache.kafka.connect.storage.StringConverter
        value.converter=org.apache.kafka.connect.storage.StringConverter
        producer.linger.ms={options.linger_ms}
        plugin.path={plugins}
        plugin.discovery=service_load""")
    (source := bed.folder / "source.properties").write_text(f"""
        name=outbox
        connector.class=io.debezium.connector.postgresql.PostgresConnector
        plugin.name=pgoutput
        database.hostname=127.0.0.1
        database.port={postgres.ports["postgres"][0]}
        database.user=bench
        database.dbname=postgres
        topic.prefix=shop
        table.include.list=public.outbox
        poll.interval.ms={options.poll_ms}
        extended.headers.enabled=false
        transforms=outbox
        transforms.outbox.type=io.debezium.transforms.outbox.EventRouter
        transforms.outbox.route.topic.replacement=orders""")

    bed.start(*systems.java(connect_jars), "org.apache.kafka.connect.cli.ConnectStandalone", worker, source)
    replicas = "SELECT sync_state FROM pg_stat_replication WHERE state = 'streaming' ORDER BY 1"
    bed.wait_for(lambda: systems.output(*psql, replicas).split() == ["async", "sync", "sync"])
    return OutboxSystem(kafka.ports | postgres.ports, frozenset(process.pid for process in bed.logs))


def family_cpu_seconds(parent):
    """Includes the running and the ended children, since PostgreSQL has a process for each connection."""

    def children():
        return subprocess.run(["pgrep", "-P", str(parent)], capture_output=True, text=True).stdout.split()

    def ticks(pid):
        return sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))

    # The time of a child moves to the parent when it ends, so the count then begins again.
    while True:
        running = children()
        total = ticks(parent)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            return (total + sum(map(ticks, running))) / os.sysconf("SC_CLK_TCK")
