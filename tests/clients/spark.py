"""Spark's Structured Streaming copies a topic while each machine is killed, and goes on from its checkpoint after a
stop. Its sink promises each record at least once. Batch queries then read by offsets and by time, and write.

spark.py MILONGA JAR_FOLDER
"""

import json
import os
import sys
from pathlib import Path

from harness import wait_until
from harness.cluster import Cluster
from harness.kafka import Kafka, check_delivery, flush
from harness.outages import outages
from pyspark.sql import SparkSession

MILONGA, JARS = sys.argv[1], Path(sys.argv[2])
PARTITIONS = 4
ROUND_RECORDS = 100
FIRST_TIME_MS = 1_700_000_000_000


def start_spark(folder):
    os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
    # Spark has the connector's other dependencies.
    jars = [jar for start in ["spark-", "kafka-clients", "commons-pool2"] for jar in JARS.glob(f"{start}*.jar")]
    settings = {
        "spark.jars": ",".join(map(str, jars)),
        "spark.local.dir": folder,
        "spark.sql.warehouse.dir": folder,
        "spark.ui.enabled": False,
        "spark.ui.showConsoleProgress": False,
        "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
    }
    # Each task has four tries, as in a cluster.
    return SparkSession.builder.master("local[2,4]").config(map=settings).getOrCreate()


class CopyJob:
    def __init__(self, cluster, kafka, spark):
        self.kafka, self.spark, self.producer, self.sent = kafka, spark, kafka.producer(), 0
        self.servers = {"kafka.bootstrap.servers": kafka.settings["bootstrap.servers"]}
        self.checkpoint = str(cluster.home / "checkpoint")
        self.start()

    def start(self):
        source = self.spark.readStream.format("kafka").options(**self.servers, includeHeaders=True)
        # See "Particular clients" in docs/compatibility.md.
        source = source.options(**{"kafka.default.api.timeout.ms": 10_000, "kafka.request.timeout.ms": 10_000})
        records = source.options(subscribe="input", startingOffsets="earliest").load()
        sink = records.select("key", "value", "headers").writeStream.format("kafka").options(**self.servers)
        self.query = sink.options(topic="output", checkpointLocation=self.checkpoint).start()

    def send_round(self):
        """The number of a record is its value, its header and its time, and determines its partition."""
        for number in range(self.sent, self.sent + ROUND_RECORDS):
            place = {"partition": number % PARTITIONS, "timestamp": FIRST_TIME_MS + number}
            self.producer.produce("input", str(number), headers={"n": str(number)}, on_delivery=check_delivery, **place)
        flush(self.producer)
        self.sent += ROUND_RECORDS

    def copied(self):
        assert self.query.isActive, self.query.exception()
        records = list(self.kafka.read("output", PARTITIONS))
        assert all(it.headers() == [("n", it.value())] for it in records)
        return [int(it.value()) for it in records]

    def catch_up(self, event):
        self.send_round()
        wait_until(lambda: set(self.copied()) == set(range(self.sent)), 240, f"the records after {event}")
        print(f"{self.sent} records were copied after {event}", flush=True)

    def read_batch(self, **options):
        return self.spark.read.format("kafka").options(**self.servers, subscribe="input", **options).load()


def numbers_in(frame):
    return sorted(int(row.value) for row in frame.collect())


with Cluster(MILONGA, kafka=3) as cluster:
    kafka = Kafka(*cluster.front_ends)
    for topic in "input", "output", "batch":
        kafka.create(topic, PARTITIONS, {"retention.ms": -1})
    spark = start_spark(str(cluster.home / "spark"))
    cluster.cleanup.callback(spark.stop)

    job = CopyJob(cluster, kafka, spark)
    job.catch_up("the start")
    for name in outages(cluster):
        job.catch_up(f"the kill of {name}")

    job.query.processAllAvailable()
    before = len(job.copied())
    job.query.stop()
    job.start()
    job.catch_up("a restart from the checkpoint")
    assert len(job.copied()) == before + ROUND_RECORDS
    job.query.stop()

    ends = json.dumps({"input": dict.fromkeys(range(PARTITIONS), 5)})
    assert numbers_in(job.read_batch(endingOffsets=ends)) == list(range(5 * PARTITIONS))
    assert numbers_in(job.read_batch(startingTimestamp=FIRST_TIME_MS + 42)) == list(range(42, job.sent))
    job.read_batch().select("value").write.format("kafka").options(**job.servers, topic="batch").save()
    assert sorted(int(it.value()) for it in kafka.read("batch", PARTITIONS)) == list(range(job.sent))
