"""A member of a share group with confluent-kafka: confluent.py SERVERS. `share_consumers.py` has its rules."""

import sys

from confluent_kafka import AcknowledgeType, ShareConsumer


def verdict_on(job, delivery):
    if job.startswith("bad"):
        return AcknowledgeType.REJECT
    return AcknowledgeType.RELEASE if job.startswith("again") and delivery == 1 else AcknowledgeType.ACCEPT


settings = {"bootstrap.servers": sys.argv[1], "group.id": "workers", "share.acknowledgement.mode": "explicit"}
consumer = ShareConsumer(settings | {"reconnect.backoff.max.ms": 1000, "log_level": 2})
consumer.subscribe(["jobs"])
while True:
    for record in consumer.poll(0.5):
        assert not record.error(), record.error()
        job, delivery = record.value().decode(), record.delivery_count()
        # One write for each line, since the workers share a file.
        print(f"{job} {delivery}\n", end="", flush=True)
        consumer.acknowledge(record, verdict_on(job, delivery))
    # The jobs of a failed acknowledgement come again.
    consumer.commit_sync()
