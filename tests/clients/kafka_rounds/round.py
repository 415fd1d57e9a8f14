"""The base of all rounds: topics, and the requests about records and offsets that most kinds need."""

import collections
import itertools

from .batches import GZIP
from .normal import STARTED_MS, errors_of, values_of

TOPIC, GROUP = 2, 32
UNKNOWN_TOPIC_ID = 1 << 100
LONG_MS = 600_000
# Records are older than any time that a server gives them, and too young to expire.
BASE_MS = STARTED_MS - LONG_MS
LATEST, EARLIEST, MAX_TIMESTAMP = -1, -2, -3


class Round:
    """`steps` returns the weight of each method that `run` may draw."""

    STEPS = 80

    def __init__(self, comparison):
        self.comparison, self.random = comparison, comparison.random
        self.call, self.version, self.pick = comparison.call, comparison.version, comparison.random.choice
        self.topics, self.group = [self.named("a"), self.named("b")], self.named("group")
        self.ids, self.sizes, self.ends = {}, {}, collections.Counter()
        self.numbers = itertools.count(10)

    def run(self):
        self.set_up()
        for _ in range(self.STEPS):
            self.draw(self.steps())

    def set_up(self):
        for topic in self.topics:
            self.create(topic, self.random.randint(1, 3))

    def draw(self, steps):
        self.random.choices(list(steps), steps.values())[0]()

    def named(self, suffix):
        return f"{self.comparison.name}-{suffix}"

    def percent(self, percent):
        return self.random.randrange(100) < percent

    def mostly(self, usual, *others):
        return self.pick(others) if self.percent(12) else usual

    def some(self, items, least=1, most=3):
        return self.random.sample(list(items), min(len(items), self.random.randint(least, most)))

    def create(self, topic, partitions, settings=None):
        configs = [{"Name": name, "Value": value} for name, value in (settings or {}).items()]
        asked = {"Name": topic, "NumPartitions": partitions, "ReplicationFactor": 1, "Configs": configs}
        (created,) = self.call("CreateTopics", 7, Topics=[asked])["Topics"]
        assert not errors_of(created), created
        self.ids[topic], self.sizes[topic] = created["TopicId"], partitions

    def create_again(self, topic=None):
        topic = topic or self.pick(self.topics)
        self.call("DeleteTopics", Topics=[{"Name": topic}], TopicNames=[topic], TimeoutMs=LONG_MS)
        self.create(topic, self.sizes[topic])
        self.ends = collections.Counter({it: end for it, end in self.ends.items() if it[0] != topic})

    def grow(self, topic):
        self.sizes[topic] += 1
        self.call(
            "CreatePartitions",
            Topics=[{"Name": topic, "Count": self.sizes[topic], "Assignments": None}],
            TimeoutMs=LONG_MS,
        )

    def configure(self, kind, name, settings):
        configs = [{"Name": setting, "Value": str(value)} for setting, value in settings.items()]
        response = self.call(
            "IncrementalAlterConfigs", Resources=[{"ResourceType": kind, "ResourceName": name, "Configs": configs}]
        )
        assert not errors_of(response), response

    def partitions(self):
        return [(topic, number) for topic in self.topics for number in range(self.sizes[topic])]

    def some_partitions(self):
        """Sometimes one of them does not exist."""
        return self.some(self.partitions() + self.mostly([], [(self.topics[0], 99)], [(self.named("missing"), 0)]))

    def by_topic(self, partitions, entry=lambda it: it[1], name="Name", entries="Partitions", with_id=False):
        """Returns the list of topics for a request. `name` and `entries` are the names of their fields."""
        topics = {}
        for partition in partitions:
            topic = partition[0]
            head = ({name: topic} if name else {}) | (
                {"TopicId": self.ids.get(topic, UNKNOWN_TOPIC_ID)} if with_id else {}
            )
            topics.setdefault(topic, head | {entries: []})[entries].append(entry(partition))
        return list(topics.values())

    def record(self):
        value = self.pick([None, b"", self.random.randbytes(3), b"v" * 40])
        return (
            BASE_MS + self.random.randrange(100),
            self.mostly(b"key", None, b""),
            value,
            self.mostly((), ((b"h", b"1"),)),
        )

    def batch(self, attributes=0, **producer):
        records = tuple(self.record() for _ in range(self.random.randint(1, 4)))
        return {"Attributes": attributes | self.pick([0, 0, GZIP]), "Entries": records, **producer}

    def send_batches(self, batches, version=None, **fields):
        """Returns true if all are stored."""
        topics = self.by_topic(
            batches, lambda it: {"Index": it[1], "Records": batches[it]}, entries="PartitionData", with_id=True
        )
        response = self.call("Produce", version, **{"Acks": -1, "TimeoutMs": 30_000} | fields, TopicData=topics)
        for (topic, number), batch in batches.items():
            for answer in response["Responses"]:
                if answer.get("Name") == topic or answer.get("TopicId", 0) == self.ids.get(topic):
                    (offset,) = (it["BaseOffset"] for it in answer["PartitionResponses"] if it["Index"] == number)
                    if offset >= 0:
                        self.ends[topic, number] = max(self.ends[topic, number], offset + len(batch["Entries"]))
        return not errors_of(response)

    def produce(self):
        self.send_batches({it: self.batch() for it in self.some_partitions()})

    def offset_in(self, partition):
        return self.mostly(
            self.random.randint(0, self.ends[partition]), 0, self.ends[partition], self.ends[partition] + 3
        )

    def leader_epoch(self):
        return self.mostly(self.pick([-1, 0]), 0, 0, 5)

    def fetched(self, partition):
        wanted = {"Partition": partition[1], "FetchOffset": self.offset_in(partition), "PartitionMaxBytes": 1 << 20}
        return wanted | {"CurrentLeaderEpoch": self.leader_epoch()}

    def fetch(self):
        topics = self.by_topic(self.some_partitions(), self.fetched, "Topic", with_id=True)
        self.call("Fetch", Topics=topics, IsolationLevel=self.pick([0, 1]))

    def list_offsets(self, queries=(LATEST, EARLIEST), version=None):
        def entry(partition):
            return {
                "PartitionIndex": partition[1],
                "Timestamp": self.pick(queries),
                "CurrentLeaderEpoch": self.leader_epoch(),
            }

        topics = self.by_topic(self.some_partitions(), entry)
        self.call(
            "ListOffsets", version, ReplicaId=-1, IsolationLevel=self.pick([0, 1]), Topics=topics, TimeoutMs=30_000
        )

    def offsets(self):
        def entry(partition):
            metadata = self.mostly("", None, "note", "note", "m" * 4096, "m" * 4097)
            offset = {"CommittedOffset": self.random.randrange(100), "CommittedLeaderEpoch": self.pick([-1, 0])}
            return {"PartitionIndex": partition[1], "CommittedMetadata": metadata} | offset

        return self.by_topic(self.some_partitions(), entry, with_id=True)

    def commit(self, version=None, **member):
        self.call("OffsetCommit", version, GroupId=self.group, Topics=self.offsets(), **member)

    def fetch_offsets(self, **member):
        version = self.version("OffsetFetch", 9 if member else 0)
        topics = self.by_topic(self.some_partitions(), entries="PartitionIndexes", with_id=version >= 8)
        asked = {"GroupId": self.group, "Topics": None if version >= 2 and self.percent(40) else topics}
        self.call(
            "OffsetFetch",
            version,
            RequireStable=self.percent(50),
            **{"Groups": [asked | member]} if version >= 8 else asked,
        )

    def delete_offsets(self):
        self.call(
            "OffsetDelete",
            GroupId=self.group,
            Topics=self.by_topic(self.some_partitions(), lambda it: {"PartitionIndex": it[1]}),
        )

    def delete_group(self):
        return not errors_of(self.call("DeleteGroups", GroupsNames=[self.group]))

    def describe_classic(self):
        self.call("DescribeGroups", Groups=[self.group], IncludeAuthorizedOperations=self.percent(30))

    def describe_consumers(self):
        self.call("ConsumerGroupDescribe", GroupIds=[self.group], IncludeAuthorizedOperations=self.percent(30))

    def list_groups(self):
        states = self.pick([[], self.some(["Stable", "empty", "PreparingRebalance", "Reconciling", "Assigning"])])
        self.call("ListGroups", StatesFilter=states, TypesFilter=self.mostly([], ["classic"], ["Consumer", "share"]))

    def group_admin_steps(self):
        steps = {self.commit: 2, self.fetch_offsets: 4, self.delete_offsets: 1, self.delete_group: 1}
        return steps | {self.describe_classic: 1, self.describe_consumers: 1, self.list_groups: 2}

    def await_removal(self, member_id, api, version, **request):
        self.comparison.await_both(
            lambda it: member_id not in values_of(it.call(api, version, **request), "MemberId"), "a timeout"
        )
