"""Rounds that write, read, search and delete records."""

import collections

from .normal import STARTED_MS
from .round import BASE_MS, EARLIEST, LATEST, LONG_MS, MAX_TIMESTAMP, Round

# The first version of ListOffsets for each special time.
QUERIES = {LATEST: 0, EARLIEST: 0, MAX_TIMESTAMP: 7, -4: 8, -5: 9, -6: 11}
SETTINGS = [
    {"cleanup.policy": "compact", "min.compaction.lag.ms": "86400000"},
    {"max.message.bytes": "150"},
    {"message.timestamp.type": "LogAppendTime"},
    {"message.timestamp.before.max.ms": "86400000"},
    {"max.decompressed.message.bytes": "30"},
]


class RecordRound(Round):
    def set_up(self):
        settings = self.pick(SETTINGS)
        # Two batches may get the same time from one server's clock, and not from the other's.
        self.is_newest_known = "message.timestamp.type" not in settings
        self.create(self.topics[0], 2)
        self.create(self.topics[1], 1, settings)

    def steps(self):
        steps = {
            self.produce: 20,
            self.produce_untimely: 2,
            self.fetch: 10,
            self.fetch_limited: 5,
            self.fetch_in_session: 2,
        }
        return steps | {
            self.search: 15,
            self.delete_records: 2,
            self.find_epoch_end: 2,
            self.metadata: 1,
            self.create_again: 0.5,
        }

    def produce_untimely(self):
        """The batch has no other fault, since each server could name another one."""
        times = BASE_MS, STARTED_MS + self.pick([-2, 2]) * 86_400_000
        records = tuple((time_ms, b"key", b"value", ()) for time_ms in times)
        self.send_batches({self.pick(self.partitions()): {"Attributes": 0, "Entries": records}})

    def fetch_limited(self):
        def entry(partition):
            return self.fetched(partition) | {"PartitionMaxBytes": self.pick([0, 1, 200, 400])}

        self.call(
            "Fetch",
            Topics=self.by_topic(self.some_partitions(), entry, "Topic", with_id=True),
            MaxBytes=self.pick([0, 1 << 20]),
        )

    def fetch_in_session(self):
        version, session = self.version("Fetch", 7), 0
        for epoch in [0, 1, 2, self.mostly(3, 2, 9), -1, 4]:
            changed = self.some(self.partitions(), int(epoch == 0), 2)
            forgotten = self.some([it for it in self.partitions() if it not in changed], 0, int(epoch > 0))
            topics = {"Topics": self.by_topic(changed, self.fetched, "Topic", with_id=True)}
            topics["ForgottenTopicsData"] = self.by_topic(forgotten, name="Topic", with_id=True)
            session = (
                self.call("Fetch", version, SessionId=session, SessionEpoch=epoch, **topics)["SessionId"] or session
            )
            if self.percent(50):
                self.produce()

    def search(self):
        version = self.version("ListOffsets")
        queries = [
            it for it, first in QUERIES.items() if first <= version and (self.is_newest_known or it != MAX_TIMESTAMP)
        ]
        self.list_offsets(queries + [BASE_MS + self.random.randrange(110) for _ in range(4)], version)

    def delete_records(self):
        # Kafka's search for the greatest time would find deleted records.
        self.is_newest_known = False
        topics = self.by_topic(
            self.some_partitions(), lambda it: {"PartitionIndex": it[1], "Offset": self.mostly(self.offset_in(it), -1)}
        )
        self.call("DeleteRecords", Topics=topics, TimeoutMs=LONG_MS)

    def find_epoch_end(self):
        def entry(partition):
            return {
                "Partition": partition[1],
                "CurrentLeaderEpoch": self.leader_epoch(),
                "LeaderEpoch": self.mostly(0, -1, 1),
            }

        self.call("OffsetForLeaderEpoch", ReplicaId=-1, Topics=self.by_topic(self.some_partitions(), entry, "Topic"))

    def metadata(self):
        self.call("Metadata", Topics=[{"Name": it} for it in self.some(self.topics)])


class Producer:
    def __init__(self, response):
        self.id, self.epoch = response["ProducerId"], response["ProducerEpoch"]
        self.sequences = collections.Counter()

    def fields(self):
        return {"ProducerId": self.id, "ProducerEpoch": self.epoch}


class IdempotenceRound(Round):
    def set_up(self):
        for topic in self.topics:
            self.create(topic, 1)
        self.producers = [Producer(self.call("InitProducerId", TransactionalId=None)) for _ in range(2)]
        self.sent = []
        self.send_next()

    def steps(self):
        return {self.send_next: 20, self.repeat: 8, self.raise_epoch: 1, self.fetch: 3, self.describe_producers: 3}

    def send_next(self):
        producer, partition = self.pick(self.producers), self.pick(self.partitions())
        batch = self.batch(Sequence=producer.sequences[partition] + self.mostly(0, 1, 7), **producer.fields())
        self.sent.append({partition: batch})
        if self.send_batches({partition: batch}):
            producer.sequences[partition] = batch["Sequence"] + len(batch["Entries"])

    def repeat(self):
        self.send_batches(self.pick(self.sent[-25:]))

    def raise_epoch(self):
        producer = self.pick(self.producers)
        producer.epoch += 1
        producer.sequences.clear()

    def describe_producers(self):
        self.call("DescribeProducers", Topics=self.by_topic(self.some_partitions(), entries="PartitionIndexes"))
