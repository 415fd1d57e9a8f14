"""Prometheus scrapes three machines, a mirror and a backup, with the files of `deploy/`. Each query of the dashboard
and of the alerts must find its metrics. Lags and traffic must add up, also after a machine was killed.

prometheus.py MILONGA FOLDER_WITH_PROMETHEUS_AND_PROMTOOL
"""

import contextlib
import json
import math
import re
import sys
import time
import urllib.parse
from pathlib import Path

import yaml
from confluent_kafka import ShareConsumer, TopicPartition
from harness import output_of, wait_until
from harness.cluster import Cluster, free_port, is_open, open_url, spawn
from harness.etcd import Etcd
from harness.kafka import Kafka, flush, send

MILONGA, PROGRAMS = sys.argv[1], Path(sys.argv[2])
DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
# Enough that each machine leads some.
WIDE_PARTITIONS = 30
# Each must keep its own series, although the format escapes both characters.
ODD_GROUPS = ['a"b', 'a\\"b', "a\\\\b", "a\\b", "a\nb"]


class Prometheus:
    def __init__(self, cluster, other_targets):
        config = yaml.safe_load((DEPLOY / "prometheus/prometheus.yml").read_text())
        config["rule_files"] = [str(DEPLOY / "prometheus" / name) for name in config["rule_files"]]
        config["global"] = {"evaluation_interval": "2s"}
        for job, targets in zip(config["scrape_configs"], [cluster.metrics_addresses, other_targets], strict=True):
            job.update(scrape_interval="1s", static_configs=[{"targets": targets}])
        file = cluster.home / "prometheus.yml"
        file.write_text(yaml.safe_dump(config))

        self.port = free_port()
        flags = [f"--config.file={file}", f"--storage.tsdb.path={cluster.home}/prometheus"]
        start(cluster, "prometheus", [PROGRAMS / "prometheus", *flags, f"--web.listen-address=127.0.0.1:{self.port}"])
        wait_until(self.is_ready, 60, "Prometheus")

    def is_ready(self):
        with contextlib.suppress(OSError):
            return open_url(f"http://127.0.0.1:{self.port}/-/ready", timeout=10)

    def ask(self, path, **parameters):
        url = f"http://127.0.0.1:{self.port}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        return json.load(open_url(url, timeout=60))["data"]

    def query(self, expression):
        """Returns the values by their labels, which are joined in the order of their names."""
        series = self.ask("query", query=expression)["result"]
        return {" ".join(label for _, label in sorted(it["metric"].items())): float(it["value"][1]) for it in series}

    def expect(self, expression, expected):
        try:
            wait_until(lambda: self.query(expression) == expected, 90, expression)
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.query(expression)} in place of {expected}") from None


def start(cluster, name, command):
    with open(cluster.home / f"{name}.log", "w") as log:
        process = spawn(command, stdout=log, stderr=log)
    cluster.cleanup.callback(process.wait)
    cluster.cleanup.callback(process.kill)


def start_copies(cluster, mirror):
    """Starts a mirror and a continuous backup, and returns the addresses of their metrics. Enables the archive."""
    cluster.run("archive", "enable", cluster.home / "archive")
    addresses = []
    for name, *arguments in ("mirror", "--to", mirror.cluster_file()), ("backup", cluster.home / "backup", "--follow"):
        port = free_port()
        addresses.append(f"127.0.0.1:{port}")
        start(cluster, name, cluster.command("cluster", name, *arguments, "--admin", addresses[-1]))
        wait_until(lambda: is_open(port), 60, f"the {name}")
    return addresses


def produce(kafka, topic, partitions, records):
    producer = kafka.producer()
    for partition in range(partitions):
        for _ in range(records):
            send(producer, topic, b"x" * 1000, partition=partition)
    flush(producer)


def commit(kafka, group, topic, partitions, offset):
    consumer = kafka.consumer({"group.id": group})
    consumer.commit(offsets=[TopicPartition(topic, it, offset) for it in range(partitions)], asynchronous=False)
    consumer.close()


def join(kafka, group, protocol):
    """Returns a member that has read all five records of `orders`, and has committed nothing."""
    consumer = kafka.consumer({"group.id": group, "group.protocol": protocol, "auto.offset.reset": "earliest"})
    consumer.subscribe(["orders"])
    records = []
    wait_until(lambda: records.extend(consumer.consume(5, 0.5)) or len(records) >= 5, 120, f"the records of {group}")
    assert not any(it.error() for it in records), [it.error() for it in records]
    return consumer


def accept_two_jobs(kafka):
    """Leaves a share group that has finished two of the five records of `jobs`."""
    kafka.create("jobs", 1)
    kafka.configure_group("workers", {"share.auto.offset.reset": "earliest"})
    produce(kafka, "jobs", 1, 2)
    with ShareConsumer(kafka.settings | {"group.id": "workers"}) as worker:
        worker.subscribe(["jobs"])
        records = []
        wait_until(lambda: records.extend(worker.poll(0.5)) or len(records) >= 2, 120, "two jobs")
        assert not any(worker.commit_sync().values())
    produce(kafka, "jobs", 1, 3)


def check_lags(prometheus, kafka):
    """Returns the lags of the groups that remain."""
    kafka.create("orders", 1)
    kafka.create("wide", WIDE_PARTITIONS)
    produce(kafka, "orders", 1, 5)
    produce(kafka, "wide", WIDE_PARTITIONS, 5)
    accept_two_jobs(kafka)
    members = [join(kafka, group, group.removeprefix("new-")) for group in ["classic", "consumer", "new-classic"]]
    for member in members[:2]:
        member.commit(offsets=[TopicPartition("orders", 0, 2)], asynchronous=False)
    commit(kafka, "wide", "wide", WIDE_PARTITIONS, 2)
    for number, group in enumerate(ODD_GROUPS):
        commit(kafka, group, "orders", 1, number)

    lags = {"classic": 3, "consumer": 3, "workers": 3, "wide": 3 * WIDE_PARTITIONS}
    lags |= {group: 5 - number for number, group in enumerate(ODD_GROUPS)}
    prometheus.expect("sum by (group) (milonga_kafka_group_lag)", lags | {"new-classic": 5})
    for member in members:
        member.close()
    prometheus.expect("sum by (group) (milonga_kafka_group_lag)", lags)
    return lags


def check_traffic(prometheus, cluster, kafka):
    kafka.create("changes", 2, {"milonga.changes": "etcd:/shop/"})
    kafka.create("small", 1, {"max.message.bytes": 100})
    etcd = Etcd(cluster.serving("etcd")[1]).wait_until_ready()
    etcd.put({b"/shop/a": b"1", b"/shop/b": b"2", b"milonga:send/small": b"sold"})
    producer = kafka.producer()
    send(producer, "small", b"x" * 1000)
    flush(producer)

    records = {"in orders": 5, "out orders": 15, "in wide": 5 * WIDE_PARTITIONS, "in jobs": 5, "out jobs": 2}
    records |= {"in changes": 2, "in small": 1}
    prometheus.expect("sum by (direction, topic) (milonga_kafka_topic_records_total) > 0", records)
    sizes = prometheus.query('sum by (direction) (milonga_kafka_topic_bytes_total{topic="orders"})')
    assert 5000 < sizes["in"] < 5500 and sizes["out"] == 3 * sizes["in"], sizes
    prometheus.expect('sum by (direction, topic) (milonga_kafka_topic_errors_total{code="10"})', {"in small": 1})
    prometheus.expect("sum by (topic) (milonga_kafka_feed_delay_seconds)", {"changes": 0})


def check_dashboard(prometheus):
    board = json.loads((DEPLOY / "grafana/milonga.json").read_text())
    queries = [target["expr"] for panel in board["panels"] for target in panel.get("targets", [])]
    assert len(queries) > 30, queries

    def is_drawn(query):
        values = prometheus.query(query.replace("$__rate_interval", "10m")).values()
        return any(not math.isnan(it) for it in values)

    try:
        wait_until(lambda: all(map(is_drawn, queries)), 30, "a value for each query of the dashboard")
    except AssertionError as error:
        raise AssertionError(f"{error}: {[it for it in queries if not is_drawn(it)]}") from None


def check_alerts(prometheus):
    """A healthy cluster matches no alert, so each metric in them is looked up with its job and its label names."""
    rules = [rule for group in prometheus.ask("rules")["groups"] for rule in group["rules"]]
    assert len(rules) > 20 and not [it["name"] for it in rules if it["health"] != "ok" or it["state"] == "firing"], (
        rules
    )

    missing = []
    for rule in rules:
        selectors = re.findall(r"\b(up|milonga_\w+)(?:\{([^}]*)\})?", rule["query"])
        assert selectors, rule
        for name, matchers in selectors:
            present = re.sub(r'\b(?!job\b)(\w+)(=|=~|!=|!~)"[^"]*"', r'\1!=""', matchers)
            if not prometheus.query(f"{name}{{{present}}}"):
                missing.append(f"{rule['name']}: {name}{{{present}}}")
    assert not missing, missing


def check_formats(cluster):
    output_of([PROGRAMS / "promtool", "test", "rules", DEPLOY / "prometheus/alerts-test.yml"])
    for address in cluster.metrics_addresses:
        lines = open_url(f"http://{address}/metrics", timeout=60).read().decode().splitlines()
        own = [line for line in lines if re.match(r"(# \w+ )?milonga_(kafka_|denials)", line)]
        output_of([PROGRAMS / "promtool", "check", "metrics"], input="\n".join(own) + "\n")


def check_failover(prometheus, cluster, lags):
    """Kills the machine that runs the feed. The others must report its part, and give that back at its return."""
    (address,) = prometheus.query("count by (instance) (milonga_kafka_feed_delay_seconds)")
    name = str(cluster.metrics_addresses.index(address) + 1)
    assert address in prometheus.query("count by (instance) (milonga_kafka_group_lag)")

    for change, is_up in (cluster.kill, False), (cluster.restart, True):
        change([name])
        since = time.monotonic()
        prometheus.expect(f'count(milonga_kafka_group_lag{{instance="{address}"}}) > bool 0', {"": 1} if is_up else {})
        prometheus.expect("sum by (group) (milonga_kafka_group_lag)", lags)
        prometheus.expect("count by (topic) (milonga_kafka_feed_delay_seconds)", {"changes": 1})
        print(f"the sums were right {time.monotonic() - since:.0f} s after the {change.__name__}", flush=True)


def check_deletions(prometheus, cluster, kafka):
    for group in "classic", "workers":
        cluster.run("group", "delete", group)
    for topic in "wide", "changes", "small":
        kafka.delete(topic)

    prometheus.expect('{group=~"classic|workers|wide"}', {})
    prometheus.expect('{topic=~"wide|changes|small"}', {})


with Cluster(MILONGA, separate=False, kafka=3, etcd=3) as cluster, Cluster(MILONGA, 1, separate=True) as mirror:
    prometheus = Prometheus(cluster, start_copies(cluster, mirror))
    prometheus.expect("count by (job) (up == 1)", {"milonga": 3, "milonga-clients": 2})
    kafka = Kafka(*cluster.serving("kafka"))

    lags = check_lags(prometheus, kafka)
    check_traffic(prometheus, cluster, kafka)
    check_dashboard(prometheus)
    check_alerts(prometheus)
    check_formats(cluster)
    check_failover(prometheus, cluster, lags)
    check_deletions(prometheus, cluster, kafka)
