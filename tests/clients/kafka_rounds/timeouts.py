"""Rounds in which the sessions of `consumer` and share groups end, and locks expire. Each takes the 45 seconds of a session."""

import time

from .consumer import AWAY, ConsumerRound
from .normal import errors_of, values_of
from .share import ACCEPT, REJECT, RELEASE, DeadLetterRound

# The shortest that a group can have.
SESSION_SECONDS, LOCK_MS = 45, 15_000


class ConsumerTimeoutRound(ConsumerRound):
    """One of three members falls silent, perhaps within a rebalance. A static one may have promised to return."""

    def run(self):
        self.set_up()
        for _ in range(3):
            self.add_consumer()
            self.acknowledge()
        silent = self.pick(self.consumers)
        self.beat(silent)
        if silent.instance and self.percent(50):
            self.send_beat(silent, MemberEpoch=AWAY)
        self.retire(silent)
        # The others must beat in time, but not when only one server has removed the member.
        time.sleep(SESSION_SECONDS / 2)
        self.acknowledge_all()
        self.await_removal(silent.id, "ConsumerGroupDescribe", 1, GroupIds=[self.group])
        self.acknowledge_all()
        self.send_beat(silent)
        self.commit(9, MemberId=silent.id, GenerationIdOrMemberEpoch=silent.epoch)
        self.add_consumer(silent)
        self.acknowledge_all()

    def acknowledge_all(self):
        for consumer in self.consumers * 2:
            self.beat(consumer, TopicPartitions=consumer.assigned)
        self.describe_consumers()


class ShareTimeoutRound(DeadLetterRound):
    """The locks of one batch expire twice, which makes letters of it. Meanwhile its first holder misses its heartbeats.

    The batch stays whole: Kafka would free the records of a split one at different times.
    """

    def settings(self):
        locks = {"share.record.lock.duration.ms": LOCK_MS, "share.delivery.count.limit": 2}
        return super().settings() | locks | {"share.auto.offset.reset": "earliest"}

    def run(self):
        self.set_up()
        self.add_worker()
        silent, slow = self.workers
        self.expire_locks(silent, slow)
        self.describe()
        self.beat_as(slow)
        self.await_removal(silent.id, "ShareGroupDescribe", 1, GroupIds=[self.group])
        self.beat_as(slow)
        self.beat_as(silent)
        self.describe()
        self.produce()
        assert self.delivery_counts(slow, LOCK_MS) == {1}

    def expire_locks(self, first, second):
        assert self.delivery_counts(first, LOCK_MS) == {1}
        assert not self.delivery_counts(second, 1000)
        assert self.delivery_counts(second, 2 * LOCK_MS) == {2}
        late = {
            "FirstOffset": 0,
            "LastOffset": self.ends[self.partition] - 1,
            "AcknowledgeTypes": [self.pick([ACCEPT, RELEASE, REJECT])],
        }
        assert errors_of(self.send("ShareAcknowledge", None, first, [late]))
        self.comparison.await_both(lambda it: len(self.read_letters(it)) >= self.ends[self.partition], "the letters")
        self.compare_letters()
        assert not self.delivery_counts(second, 1000)

    def delivery_counts(self, worker, wait_ms):
        response = self.send(
            "ShareFetch", None, worker, [], MaxWaitMs=wait_ms, MinBytes=1, MaxRecords=500, BatchSize=500
        )
        return set(values_of(response, "DeliveryCount"))
