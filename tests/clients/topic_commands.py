"""`milonga topic` and `milonga group` agree with librdkafka, also after a machine was killed.

topic_commands.py MILONGA
"""

import json
import sys

from harness import wait_until
from harness.cluster import Cluster
from harness.kafka import Kafka, flush, send

KEYS = [f"key-{number}" for number in range(20)]


def rows(cluster, line):
    return [json.loads(it) for it in cluster.run(*line.split(), "-o", "json").splitlines()]


def next_record(consumer):
    record = consumer.poll(60)
    assert record is not None and not record.error(), record
    return record


def keys_get_the_same_partitions(cluster, kafka):
    cluster.run("topic", "create", "keyed", "--partitions", "5")
    lines = "".join(f"{key}:command\n" for key in KEYS)
    assert cluster.attempt("topic", "produce", "keyed", "-K", ":", "-H", "a=b", stdin=lines).returncode == 0
    producer = kafka.producer({"partitioner": "murmur2_random", "compression.type": "zstd"})
    for key in KEYS:
        send(producer, "keyed", b"client" * 100, key=key)
    flush(producer)

    found = rows(cluster, "topic consume keyed")
    assert len(found) == 2 * len(KEYS) == 2 * len({(it["key"], it["partition"]) for it in found})


def only_committed_records_are_printed(cluster, kafka):
    cluster.run("topic", "create", "paid")
    producer = kafka.transactional_producer("payer")
    for value, end in ("aborted", producer.abort_transaction), ("kept", producer.commit_transaction), ("open", None):
        producer.begin_transaction()
        send(producer, "paid", value)
        flush(producer)
        if end:
            end(30)

    assert [it["value"] for it in rows(cluster, "topic consume paid")] == ["kept"]
    producer.abort_transaction(30)


def a_group_is_reset_only_without_members(cluster, kafka, protocol):
    settings = {"group.id": protocol, "group.protocol": protocol, "auto.offset.reset": "earliest"}
    settings |= {"enable.auto.commit": False, "enable.partition.eof": False, "check.crcs": True}
    consumer = kafka.consumer(settings)
    consumer.subscribe(["keyed"])
    first = next_record(consumer)
    assert (first.value(), first.headers()) == (b"command", [("a", b"b")])

    assert rows(cluster, f"group show {protocol}")[0]["lag"] == 2 * len(KEYS)
    assert cluster.attempt("group", "reset", protocol, "--to", "end").returncode == 4
    assert cluster.attempt("group", "delete", protocol).returncode == 4
    consumer.close()
    wait_until(lambda: not rows(cluster, f"group show {protocol}")[0]["members"], 60, "an empty group")

    offsets = {it["partition"]: it["offset"] for it in rows(cluster, f"group reset {protocol} --to -1 -t keyed")}
    consumer = kafka.consumer(settings)
    consumer.subscribe(["keyed"])
    last = next_record(consumer)
    assert last.offset() == offsets[last.partition()] > 0
    consumer.close()


def a_feed_gets_changes(cluster):
    cluster.run("topic", "create", "stock", "--changes", "etcd:/stock/")
    put = json.dumps({"then": [{"put": {"key": "/stock/hats", "value": "7"}}]})
    assert cluster.attempt("txn", "-f", "-", stdin=put).returncode == 0
    assert rows(cluster, "topic consume stock --count 1")[0]["key"] == "/stock/hats"


def main():
    with Cluster(sys.argv[1], kafka=3) as cluster:
        kafka = Kafka(*cluster.serving("kafka"))
        keys_get_the_same_partitions(cluster, kafka)
        only_committed_records_are_printed(cluster, kafka)

        victim = cluster.sequencer()
        cluster.kill([victim])
        for protocol in "classic", "consumer":
            a_group_is_reset_only_without_members(cluster, kafka, protocol)
        a_feed_gets_changes(cluster)
        cluster.restart([victim])


if __name__ == "__main__":
    main()
