"""Kafka's clients: topics with each kind of retention, topics that are deleted, transactions and a group's offsets.

A partition has one idempotent producer that never gives up, so its record number N must be at offset N.
"""

import array
import collections
import random
import time

from confluent_kafka import KafkaError, KafkaException, TopicPartition

from harness import payload
from harness.kafka import FOREVER, NumberedTopic, flush, send
from workers import OUTAGE_SECONDS_MAX, RETENTION_SECONDS, retry

RECORD_BYTES = 20_000
TICK_SECONDS = 0.5
KEYS = 53
NO_OFFSET = "kafka: deliveries without an offset"


class KeptTopic:
    """The history of a topic of one partition. Subclasses say which records it may drop."""

    settings = FOREVER

    def __init__(self, name, records_per_second):
        self.name, self.records_per_second = name, records_per_second
        self.sent_at, self.due, self.acknowledged = array.array("d"), 0, 0

    def record(self, number):
        return None, payload(self.name, number, 100)

    def may_trim(self, _number):
        return False

    def may_compact(self, _number):
        return False


class ExpiringTopic(KeptTopic):
    settings = {"retention.ms": RETENTION_SECONDS * 1000}

    def record(self, number):
        return None, payload(self.name, number, RECORD_BYTES)

    def may_trim(self, number):
        # Kafka's times are whole milliseconds.
        return time.time() - self.sent_at[number] >= RETENTION_SECONDS - 0.001


class SizedTopic(ExpiringTopic):
    settings = {"retention.bytes": 250 * RECORD_BYTES}

    def may_trim(self, number):
        # The rest must still reach the limit, with the headers of its batches.
        return (len(self.sent_at) - number - 1) * (RECORD_BYTES + 100) >= self.settings["retention.bytes"]


class CompactedTopic(KeptTopic):
    """Every twentieth record has a key of its own, and so has to survive all compactions."""

    settings = {"cleanup.policy": "compact"}

    def record(self, number):
        if number % 20 == 0:
            return b"once-%d" % number, payload(self.name, number, 100)
        return b"often-%d" % (number % KEYS), payload(self.name, number, RECORD_BYTES)

    def may_compact(self, number):
        successor = number + KEYS if (number + KEYS) % 20 else number + 2 * KEYS
        return number % 20 != 0 and successor < len(self.sent_at)


class Reader:
    """Reads topics from offset 0, and demands a reason for each record that it does not get."""

    def __init__(self, kafka, workers, topics):
        self.workers, self.topics = workers, {topic.name: topic for topic in topics}
        self.next = dict.fromkeys(self.topics, 0)
        self.consumer = kafka.consumer()
        self.consumer.incremental_assign([TopicPartition(name, 0, 0) for name in self.topics])

    def poll(self):
        for record in self.consumer.consume(500, TICK_SECONDS):
            if not record.error():
                self.check(self.topics[record.topic()], record)
            elif record.error().code() == KafkaError._AUTO_OFFSET_RESET:
                self.skip_trimmed(self.topics[record.topic()])
            else:
                self.workers.count(f"kafka: errors of consumers, {record.error().name()}")

    def check(self, topic, record):
        offset, expected = record.offset(), self.next[topic.name]
        assert offset >= expected, f"{topic.name} went back from {expected} to {offset}"
        assert all(map(topic.may_compact, range(expected, offset))), f"{topic.name} lacks {expected}..{offset}"
        assert (record.key(), record.value()) == topic.record(offset), f"{record.value()[:40]} is at {offset}"
        self.next[topic.name] = offset + 1
        self.workers.count("kafka: records read")

    def skip_trimmed(self, topic):
        partition, offset = TopicPartition(topic.name, 0), self.next[topic.name]
        start, end = retry(lambda: self.consumer.get_watermark_offsets(partition, 10), KafkaException)
        assert offset < start, f"{offset} was out of range, but {topic.name} has {start}..{end}"
        is_allowed = topic.may_trim(start - 1) or all(map(topic.may_compact, range(offset, start)))
        assert is_allowed, f"{topic.name} was trimmed to {start} of {end}, which its retention forbids"
        self.next[topic.name] = partition.offset = start
        self.consumer.incremental_unassign([partition])
        self.consumer.incremental_assign([partition])
        self.workers.count("kafka: trims met")

    def finish(self):
        """Reads all that has been acknowledged so far."""
        ends = {name: topic.acknowledged for name, topic in self.topics.items()}
        deadline = time.monotonic() + OUTAGE_SECONDS_MAX
        while any(self.next[name] < end for name, end in ends.items()):
            assert time.monotonic() < deadline, f"a reader got to {self.next}, but {ends} were acknowledged"
            self.poll()
        self.consumer.close()


class Transactions:
    """Each writes to the partitions of a topic that is kept, and to a topic that expires."""

    PARTITIONS = 3

    def __init__(self, kafka, workers):
        self.kafka, self.workers, self.producer = kafka, workers, None
        # By number: committed, aborted, or None if unknown.
        self.outcomes = []
        kafka.create("ledger", self.PARTITIONS, FOREVER)
        kafka.create("notices", 1, ExpiringTopic.settings)

    def connect(self):
        """Also ends the transaction of the previous producer."""
        return retry(lambda: self.kafka.transactional_producer("soak"), KafkaException)

    def write(self):
        if self.producer is None:
            self.producer = self.connect()
        value, commits = str(len(self.outcomes)), random.random() < 0.7
        self.outcomes.append(False)
        try:
            self.producer.begin_transaction()
            self.producer.produce("notices", value.ljust(1000))
            for partition in range(self.PARTITIONS):
                self.producer.produce("ledger", value, partition=partition)
            self.producer.flush(60)
            if commits:
                self.outcomes[-1] = None
                self.producer.commit_transaction(60)
                self.outcomes[-1] = True
                self.workers.count("kafka: transactions committed")
            else:
                self.producer.abort_transaction(60)
        except KafkaException:
            self.producer = None

    def check(self):
        self.connect()
        found = [[] for _ in range(self.PARTITIONS)]
        for record in self.kafka.read("ledger", self.PARTITIONS):
            found[record.partition()].append(int(record.value()))
        seen = set().union(*found)
        expected = [number for number, it in enumerate(self.outcomes) if it or (it is None and number in seen)]
        for numbers in found:
            assert numbers == expected, f"transactions are out of order, or torn: {set(numbers) ^ set(expected)}"


class KafkaLoad:
    EVENTS = [f"kafka: {it}" for it in ["trims met", "topics deleted", "offsets committed", "transactions committed"]]

    def __init__(self, kafka, workers, bytes_per_second):
        self.workers, self.kafka = workers, kafka
        self.rate = rate = bytes_per_second / RECORD_BYTES
        self.topics = [KeptTopic("kept", 5), SizedTopic("sized", 0.3 * rate), CompactedTopic("compacted", 0.05 * rate)]
        self.topics += [ExpiringTopic(f"expiring-{number}", 0.2 * rate) for number in range(2)]
        for topic in self.topics:
            self.kafka.create(topic.name, 1, topic.settings)
        self.producer, self.follower = self.kafka.producer(), Reader(self.kafka, workers, self.topics)
        self.transactions = Transactions(self.kafka, workers)
        self.group, self.committed, self.deleted = self.kafka.consumer({"group.id": "soak"}), 0, 0
        # The number of attempts, by the name of a topic that is deleted.
        self.creations = collections.Counter()
        self.idle = NumberedTopic(self.kafka, "idle", 4, 1000)
        self.idle.produce(self.producer, 1000)
        flush(self.producer)

    def start(self):
        self.workers.repeat(TICK_SECONDS, self.produce, catch_up=True)
        self.workers.repeat(10, lambda: self.fill_and_delete(round(10 * 0.25 * self.rate)), catch_up=True)
        self.workers.repeat(2, self.transactions.write)
        self.workers.repeat(2, self.commit)
        self.workers.repeat(0, self.follower.poll)
        self.workers.repeat(20, lambda: Reader(self.kafka, self.workers, [random.choice(self.topics)]).finish())

    def produce(self):
        for topic in self.topics:
            topic.due += topic.records_per_second * TICK_SECONDS
            while len(topic.sent_at) < topic.due:
                self.send_next(topic)
        self.producer.poll(0)

    def send_next(self, topic):
        def delivered(error, record):
            assert error is None, f"{topic.name}: {error}"
            # See "Particular clients" in docs/compatibility.md. The readers check the place of such a record, too.
            if record.offset() is None:
                self.workers.count(NO_OFFSET)
            else:
                assert record.offset() == number, f"record {number} of {topic.name} was stored at {record.offset()}"
            topic.acknowledged = number + 1
            self.workers.count("bytes", len(value))

        number = len(topic.sent_at)
        key, value = topic.record(number)
        topic.sent_at.append(time.time())
        send(self.producer, topic.name, value, key=key, partition=0, on_delivery=delivered)

    def fill_and_delete(self, records):
        def administer(call, code_if_repeated):
            try:
                call()
            except KafkaException as error:
                if error.args[0].code() != code_if_repeated:
                    raise

        def create():
            self.creations[name] += 1
            self.kafka.create(name, 4)

        name = f"passing-{self.deleted}"
        retry(lambda: administer(create, KafkaError.TOPIC_ALREADY_EXISTS), KafkaException)
        producer, errors = self.kafka.producer({"allow.auto.create.topics": False}), []
        for number in range(records):
            value = payload(name, number, RECORD_BYTES)
            send(producer, name, value, partition=number % 4, on_delivery=lambda error, _: errors.append(error))
        flush(producer)
        assert not any(errors), f"{name}: {set(map(str, errors))}"
        retry(lambda: administer(lambda: self.kafka.delete(name), KafkaError.UNKNOWN_TOPIC_OR_PART), KafkaException)
        self.deleted += 1
        self.workers.count("bytes", records * RECORD_BYTES)
        self.workers.count("kafka: topics deleted")

    def commit(self):
        def only(partitions):
            if partitions[0].error:
                raise KafkaException(partitions[0].error)
            return max(0, partitions[0].offset)

        found = retry(lambda: only(self.group.committed([TopicPartition("kept", 0)], 30)), KafkaException)
        assert found == self.committed, f"the group committed {self.committed}, and is at {found}"
        offsets = [TopicPartition("kept", 0, found + 1)]
        self.committed = retry(lambda: only(self.group.commit(offsets=offsets, asynchronous=False)), KafkaException)
        self.workers.count("kafka: offsets committed")

    def finish(self):
        flush(self.producer)
        self.follower.finish()

    def check(self):
        Reader(self.kafka, self.workers, self.topics).finish()
        unplaced, delivered = self.workers.counts[NO_OFFSET], sum(it.acknowledged for it in self.topics)
        assert unplaced < delivered / 10, f"{unplaced} of {delivered} deliveries had no offset"
        self.idle.check(self.kafka)
        self.transactions.check()
        self.commit()
        self.check_deletions()

    def check_deletions(self):
        """A creation that had to be repeated may take effect after the deletion, as in Kafka. That topic is empty."""
        # The deletion of the last one has been acknowledged, too.
        left = [name for name in self.kafka.admin.list_topics(timeout=60).topics if name.startswith("passing-")]
        for name in left:
            assert self.creations[name] > 1, f"the deleted topic {name} is back"
            ends = [self.group.get_watermark_offsets(TopicPartition(name, it), 60)[1] for it in range(4)]
            assert not any(ends), f"the deleted topic {name} is back, with the ends {ends}"
            self.workers.count("kafka: topics created late")
