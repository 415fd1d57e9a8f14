"""A topic that is larger than its disks: tiering.py MILONGA FOLDER_WITH_WEED [TOPIC_MB DISK_MB]

Three machines with small disks keep a topic forever, with its old records in a real S3 server. Machines and the store
are killed while it grows. Then librdkafka reads every record back, and no disk or process may have grown with it.
A restored copy on disks of the same size must still have all records after the original has deleted the topic.
"""

import itertools
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from confluent_kafka import TopicPartition
from confluent_kafka.admin import OffsetSpec
from harness import MB, wait_until
from harness.backups import SeaweedFs, expect
from harness.cluster import Cluster, memory_bytes, scratch_folder
from harness.kafka import TIMEOUT_SECONDS, Kafka, NumberedTopic, flush
from harness.tiering import await_offload, stream_of, tiered

PROGRAM, TOOLS = sys.argv[1], Path(sys.argv[2])
TOPIC_BYTES, DISK_BYTES = (int(it) * MB for it in sys.argv[3:5] or [900, 300])
PARTITIONS, RECORD_BYTES, STEPS = 6, 10_000, 10


def kill_machine(cluster, _store, name):
    cluster.kill([name])
    time.sleep(3)
    cluster.restart([name])


def kill_store(_cluster, store, _name):
    store.kill()
    time.sleep(3)
    store.start()


def grow(cluster, store, kafka, topic):
    """Returns the most bytes that a machine had on its disk and in memory, after each step."""
    producer, levels = kafka.producer(), []
    faults = itertools.cycle([kill_machine, kill_store, kill_machine, None])
    with ThreadPoolExecutor(1) as threads:
        for step, fault, name in zip(range(1, STEPS + 1), faults, itertools.cycle(cluster.servers())):
            began = time.monotonic()
            # A process dies with the thread that has started it.
            writing = threads.submit(
                lambda size: (topic.grow_to(producer, size), flush(producer)), TOPIC_BYTES * step / STEPS
            )
            if fault:
                time.sleep(1)
                fault(cluster, store, name)
            writing.result()

            disk = max(cluster.stored_bytes(it) for it in cluster.servers())
            memory = max(memory_bytes(cluster.pid(it), "RssAnon") for it in cluster.servers())
            levels.append((disk, memory))
            took = time.monotonic() - began
            print(
                f"{topic.sent_bytes // MB} MB after {took:.0f} s: disk {disk // MB} MB, memory {memory // MB} MB",
                flush=True,
            )
    return levels


def read_one(kafka, offset, seconds):
    """Returns the record at an offset of the first partition, or None after that time."""
    consumer = kafka.consumer()
    consumer.assign([TopicPartition("events", 0, offset)])
    record = consumer.poll(seconds)
    consumer.close()
    assert not (record and record.error()), record.error()
    return record


def check_outage(cluster, store, kafka, topic):
    """Only old reads wait for the store."""
    store.kill()
    producer = kafka.producer()
    topic.produce(producer, PARTITIONS)
    flush(producer)

    asked = TopicPartition("events", 0)
    end = kafka.admin.list_offsets({asked: OffsetSpec.latest()})[asked].result().offset
    assert read_one(kafka, end - 1, TIMEOUT_SECONDS).offset() == end - 1
    assert read_one(kafka, 0, 5) is None
    read_notes = ["log", "read", "0..", "--stream", "notes"]
    expect(3, "milonga archive status", cluster.command(*read_notes, "--deadline", "30s"))

    store.start()
    assert read_one(kafka, 0, TIMEOUT_SECONDS).offset() == 0
    assert "an old note" in cluster.run(*read_notes)


def check_deletion(cluster, store, kafka, topic):
    expect(4, "only the archive has", cluster.command("archive", "disable"))
    cluster.run("archive", "status", "--wait")

    restore = ["--restore", "s3://backups/a"]
    with Cluster(PROGRAM, separate=False, kafka=3, disk_bytes=DISK_BYTES, founding=restore) as copy:
        kafka.delete("events")
        cluster.run("archive", "enable", "s3://backups/a", "--keep", "1s")
        chunks_min = TOPIC_BYTES / (10 * MB)
        wait_until(lambda: cluster.status()["archive"]["held_chunks"] > chunks_min, 900, "the original to prune")
        copy.wait_until_healthy()
        topic.check(Kafka(*copy.serving("kafka")))
        hold = copy.status()["base_archive"]["hold"]

    cluster.run("archive", "release", "s3://backups/a", hold, "--yes")
    cluster.run("log", "append", "the next copy deletes them")
    wait_until(lambda: store.stored_bytes() < TOPIC_BYTES / 20, 900, "the deleted topic to leave the bucket")


def main():
    with scratch_folder("tiering") as home, SeaweedFs(TOOLS, home) as store:
        with Cluster(PROGRAM, separate=False, kafka=3, disk_bytes=DISK_BYTES) as cluster:
            cluster.run("archive", "enable", "s3://backups/a", "--interval", "2s")
            cluster.run("log", "append", "--stream", "notes", "an old note")
            cluster.run("stream", "retention", "notes", "--local-age", "1s")
            kafka = Kafka(*cluster.serving("kafka"))
            topic = NumberedTopic(kafka, "events", PARTITIONS, RECORD_BYTES, tiered(DISK_BYTES // 20 // PARTITIONS))

            levels = grow(cluster, store, kafka, topic)
            cluster.wait_until_healthy()
            await_offload(cluster, "events", TOPIC_BYTES - DISK_BYTES // 5)
            early, late = (max(memory for _, memory in it) for it in (levels[: STEPS // 2], levels[STEPS // 2 :]))
            assert late < early * 1.25 + 50 * MB, "memory grows with the topic"
            check_outage(cluster, store, kafka, topic)

            began = time.monotonic()
            topic.check(kafka)
            memory = max(memory_bytes(cluster.pid(it), "RssAnon") for it in cluster.servers())
            stream = stream_of(cluster, "events")
            print(f"read {topic.sent} records in {time.monotonic() - began:.0f} s, with {memory // MB} MB of memory")
            print(
                f"{stream['offloaded_bytes'] // MB} of {stream['bytes'] // MB} MB are only in the archive", flush=True
            )
            check_deletion(cluster, store, kafka, topic)


main()
