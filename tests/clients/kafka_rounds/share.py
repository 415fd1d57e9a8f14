"""Rounds with a share group: its members, sessions, deliveries, offsets and dead letters."""

import dataclasses
from types import SimpleNamespace

from .comparison import poll
from .consumer import JOINING, LEAVING
from .normal import Alias, values_of
from .round import GROUP, Round

OPENING, CLOSING = 0, -1
ACCEPT, RELEASE, REJECT, RENEW = 1, 2, 3, 4


@dataclasses.dataclass
class Worker:
    id: str
    session_epoch: int = OPENING
    held: set = dataclasses.field(default_factory=set)


class ShareRound(Round):
    """Reads one partition: with more, chance decides which of them Kafka answers for.

    Writes no transactions, whose markers only Kafka delivers.
    """

    STEPS = 60

    def set_up(self):
        self.topics = self.topics[:1]
        self.create(self.topics[0], 1)
        self.comparison.facts["assigned"] = self.by_topic(self.partitions(), name=None, with_id=True)
        self.partition, self.workers = (self.topics[0], 0), []
        self.comparison.facts["has fetched"] = self.is_cache_stale = self.has_split = False
        self.produce()
        settings = self.settings()
        self.comparison.facts["whole deliveries"] = max(2, (settings["share.delivery.count.limit"] + 1) // 2)
        self.configure(GROUP, self.group, settings)

    def settings(self):
        return {
            "share.auto.offset.reset": self.pick(["earliest", "latest", "by_duration:PT1H"]),
            "share.delivery.count.limit": self.pick([2, 3, 5]),
            "share.isolation.level": self.pick(["read_committed", "read_uncommitted"]),
            "share.record.lock.duration.ms": 60_000,
            "share.renew.acknowledge.enable": self.mostly("true", "false"),
        }

    def steps(self):
        steps = {self.produce: 8, self.add_worker: 3 * (2 - len(self.workers))}
        steps |= {self.describe: 2, self.describe_offsets: 5, self.alter_offsets: 1, self.delete_share_offsets: 1}
        if self.workers:
            steps |= {
                self.acquire: 18 * (not self.is_cache_stale),
                self.acknowledge: 10,
                self.acknowledge_in_vain: 2,
                self.close: 1,
            }
            steps |= {self.beat: 2, self.beat_in_vain: 1, self.leave: 3, self.use_as_consumer_group: 3}
        return steps

    def produce(self):
        self.send_batches({self.partition: self.batch()})

    def names(self, worker):
        return {"GroupId": self.group, "MemberId": worker.id}

    def add_worker(self):
        """Kafka assigns a topic some time after it has initialised it, in an epoch of its own."""
        worker = Worker(f"{next(self.numbers):A>21}A")
        self.workers.append(worker)
        request = self.names(worker) | {"SubscribedTopicNames": self.topics}
        self.comparison.await_both(
            lambda it: any(values_of(it.call("ShareGroupHeartbeat", 1, **request), "TopicId")), "an assignment"
        )
        self.send_beat(worker, SubscribedTopicNames=self.topics)

    def send_beat(self, worker, **fields):
        """Each server gets the epoch that it has given to the worker."""
        self.call("ShareGroupHeartbeat", **self.names(worker), **fields)
        for server, response in zip(self.comparison.servers, self.comparison.last_responses):
            server.aliases.ids[f"epoch of {worker.id}"] = response["MemberEpoch"]

    def beat(self):
        self.beat_as(self.pick(self.workers))

    def beat_as(self, worker):
        self.send_beat(worker, MemberEpoch=Alias(f"epoch of {worker.id}"))

    def beat_in_vain(self):
        faults = [
            {"MemberEpoch": 999},
            {"MemberEpoch": 1, "MemberId": "stranger"},
            {"MemberEpoch": JOINING},
            {"GroupId": ""},
        ]
        self.call("ShareGroupHeartbeat", **self.names(self.pick(self.workers)) | self.pick(faults))

    def leave(self):
        for worker in self.some(self.workers):
            self.close(worker)
            self.call("ShareGroupHeartbeat", MemberEpoch=LEAVING, **self.names(worker))
            self.workers.remove(worker)

    def use_as_consumer_group(self):
        self.draw(self.group_admin_steps())

    def acknowledgements(self, worker, kinds):
        """Draws ranges of records that the worker holds, with a type for each range or for each record."""
        ranges = []
        for offset in sorted(self.some(sorted(worker.held), 0, 12)):
            if ranges and ranges[-1][-1] == offset - 1:
                ranges[-1].append(offset)
            else:
                ranges.append([offset])
        batches = []
        for offsets in ranges:
            types = self.random.choices(kinds, k=self.pick([1, len(offsets)]))
            worker.held -= {offset for offset, kind in zip(offsets, types * len(offsets)) if kind != RENEW}
            batches.append({"FirstOffset": offsets[0], "LastOffset": offsets[-1], "AcknowledgeTypes": types})
        return batches

    def send(self, api, version, worker, batches, **fields):
        topics = self.by_topic([self.partition], lambda _: {"AcknowledgementBatches": batches}, name=None, with_id=True)
        response = self.call(
            api, version, **self.names(worker) | {"ShareSessionEpoch": worker.session_epoch, "Topics": topics} | fields
        )
        worker.session_epoch += not response["ErrorCode"]
        return response

    def acquire(self):
        """Releases nothing: Kafka may or may not deliver such records in the same response."""
        worker = self.pick(self.workers)
        batches = self.acknowledgements(worker, [ACCEPT]) if self.percent(40) else []
        version, is_exact = self.pick([(1, False), (2, False), (2, True)])
        # Each server may exceed a limit that is not exact, and in batches that were split they do so differently.
        limit = self.pick([1, 3, 500]) if is_exact or not self.has_split else 500
        limits = {"MaxRecords": limit, "BatchSize": 500, "ShareAcquireMode": int(is_exact)}
        self.comparison.facts["has fetched"] = True
        self.has_split |= is_exact
        response = self.send("ShareFetch", version, worker, batches, MaxWaitMs=1000, MinBytes=1, **limits)
        worker.held |= {it["FirstOffset"] for acquired in values_of(response, "AcquiredRecords") for it in acquired}

    def acknowledge(self):
        worker, version = self.pick(self.workers), self.version("ShareAcknowledge")
        is_renewal = version >= 2 and self.percent(15)
        if batches := self.acknowledgements(worker, [RENEW] if is_renewal else [ACCEPT, RELEASE, RELEASE, REJECT]):
            self.send("ShareAcknowledge", version, worker, batches, IsRenewAck=is_renewal)
            self.has_split = True

    def acknowledge_in_vain(self):
        worker = self.pick(self.workers)
        offset = self.pick([it for it in range(self.ends[self.partition] + 3) if it not in worker.held])
        batch = {"FirstOffset": offset, "LastOffset": offset, "AcknowledgeTypes": [ACCEPT]}
        self.comparison.facts["is not held"] = True
        self.send("ShareAcknowledge", None, worker, [batch], **self.pick([{}, {}, {"ShareSessionEpoch": 999}]))
        del self.comparison.facts["is not held"]

    def close(self, worker=None):
        """Names the records to release: Kafka would release them only some time after its response."""
        worker = worker or self.pick(self.workers)
        releases = [{"FirstOffset": it, "LastOffset": it, "AcknowledgeTypes": [RELEASE]} for it in sorted(worker.held)]
        self.send(
            "ShareAcknowledge",
            None,
            worker,
            releases,
            ShareSessionEpoch=CLOSING,
            **({} if releases else {"Topics": []}),
        )
        self.has_split |= bool(worker.held)
        worker.session_epoch, worker.held = OPENING, set()

    def describe(self):
        self.call("ShareGroupDescribe", GroupIds=[self.group], IncludeAuthorizedOperations=self.percent(30))

    def describe_offsets(self):
        topics = self.pick([None, self.by_topic(self.partitions(), name="TopicName")])
        self.call("DescribeShareGroupOffsets", Groups=[{"GroupId": self.group, "Topics": topics}])

    def reset(self, api, topics):
        """Kafka's next fetch would still begin at the old offset."""
        if not self.call(api, GroupId=self.group, Topics=topics)["ErrorCode"]:
            self.is_cache_stale = self.comparison.facts["has fetched"]

    def alter_offsets(self):
        def entry(partition):
            return {"PartitionIndex": partition[1], "StartOffset": self.random.randint(0, self.ends[partition])}

        self.reset("AlterShareGroupOffsets", self.by_topic(self.some_partitions(), entry, "TopicName"))

    def delete_share_offsets(self):
        self.reset("DeleteShareGroupOffsets", [{"TopicName": self.mostly(self.topics[0], self.named("missing"))}])


class DeadLetterRound(ShareRound):
    STEPS = 30

    def set_up(self):
        self.letters = f"dlq.{self.group}"
        self.create(self.letters, 1, {"errors.deadletterqueue.group.enable": "true"})
        super().set_up()
        self.add_worker()

    def settings(self):
        letters = {"topic.name": self.letters, "copy.record.enable": self.pick(["true", "false"])}
        return super().settings() | {f"errors.deadletterqueue.{name}": value for name, value in letters.items()}

    def steps(self):
        return {self.produce: 5, self.acquire: 10, self.acknowledge: 10, self.close: 1}

    def run(self):
        super().run()
        self.compare_letters()

    def compare_letters(self):
        """Kafka writes its letters later, in other batches and in any order."""
        ours = self.read_letters(self.comparison.milonga)
        poll(lambda: len(self.read_letters(self.comparison.kafka)) >= len(ours), "Kafka's dead letters")
        sent = SimpleNamespace(api="Fetch", version=12, request={"Topic": self.letters})
        self.comparison.compare(sent, {"Letters": ours}, {"Letters": self.read_letters(self.comparison.kafka)})

    def read_letters(self, server):
        response = server.call(
            "Fetch", 12, Topics=[{"Topic": self.letters, "Partitions": [{"PartitionMaxBytes": 1 << 20}]}]
        )
        letters = []
        for _, key, value, headers in sum(values_of(response, "Entries"), ()):
            named = {name.decode().removeprefix("__dlq.errors."): text for name, text in headers}
            letters.append(
                named | {"Index": int(named["offset"]), "message": bool(named["message"]), "key": key, "value": value}
            )
        return letters
