"""The checks of kafka_java_history.py, for KAFKA-85 to KAFKA-87. Run this file to test them on wrong histories.

A line of a history has a process, an event and its arguments. Each checker has a method for the events that concern it.
"""

import collections
import dataclasses
import unittest

DELIVERY_LIMIT = 4


@dataclasses.dataclass
class Topics:
    """The committed records at the end. A place is a partition and an offset."""

    input: dict  # Values by place.
    output: dict
    letters: list  # The place of each dead letter's record, and its delivery count.


class Unfinished(AssertionError):
    """A violation unless the clients need more time."""


def expect_none(missing, what):
    if missing:
        raise Unfinished(f"{len(missing)} records were {what}, such as {min(missing)}")


class TransactionChecker:
    def __init__(self, topics):
        self.topics, self.sizes = topics, {}
        self.found = collections.Counter(value.rpartition("/")[0] for value in topics.input.values())

    def committing(self, _process, transaction, size):
        self.sizes[transaction] = size

    def committed(self, _process, transaction):
        assert self.found[transaction], f"{transaction} is lost"

    def finish(self):
        assert len(set(self.topics.input.values())) == len(self.topics.input), "a record was written twice"
        for transaction, count in self.found.items():
            assert transaction in self.sizes, f"{transaction} was aborted"
            assert count == self.sizes[transaction], f"{transaction} is torn"


class ConsumerChecker:
    """Groups of the `consumer` protocol. A zombie was killed or paused, and may have lost its partitions unawares."""

    def __init__(self, topics):
        self.topics, self.zombies = topics, set()
        # By group and partition.
        self.holders, self.saved_offsets = collections.defaultdict(set), collections.Counter()
        # By process, group and partition.
        self.may_save, self.floors = {}, {}
        self.places_read = {"read": set(), "copy": set()}

    def stopped(self, process):
        self.zombies.add(process)

    def took(self, process, group, partition):
        holders = self.holders[group, partition]
        if process not in self.zombies:
            assert holders <= self.zombies | {process}, f"two holders, with {holders}"
            holders.clear()
        holders.add(process)
        self.floors[process, group, partition] = self.saved_offsets[group, partition]

    def gave_up(self, process, group, partition):
        self.holders[group, partition].discard(process)

    def read(self, process, group, partition, offset):
        assert (partition, offset) in self.topics.input, "the record is not committed"
        assert offset >= self.floors[process, group, partition], "the group went back"
        self.places_read[group].add((partition, offset))

    def saving(self, process, group, partition):
        self.may_save[process, group, partition] = process in self.holders[group, partition]

    def saved(self, process, group, partition, offset):
        assert self.may_save[process, group, partition], "a former holder was not fenced"
        self.saved_offsets[group, partition] = max(self.saved_offsets[group, partition], offset)

    def finish(self):
        originals, copies = ([it[place] for place in sorted(it)] for it in (self.topics.input, self.topics.output))
        assert len(set(copies)) == len(copies), "a record was copied twice"
        for group, places in self.places_read.items():
            expect_none(self.topics.input.keys() - places, f"skipped by the group `{group}`")
        expect_none(set(originals) - set(copies), "not copied")
        assert copies == originals, "the copies differ"


@dataclasses.dataclass
class Delivery:
    process: str
    count: int
    decision: str
    # The deliveries of this record that were confirmed when the application got this one.
    after: list
    is_confirmed: bool = False
    # The processes that started behind its confirmation.
    later_processes: set = dataclasses.field(default_factory=set)


class ShareChecker:
    """A consumer fetches ahead, so a delivery that is noted late may be old, with a lock that has expired."""

    def __init__(self, topics):
        self.topics, self.deliveries = topics, collections.defaultdict(list)

    def confirmed_at(self, place):
        return [it for it in self.deliveries[place] if it.is_confirmed]

    def started(self, process):
        for place in self.deliveries:
            for delivery in self.confirmed_at(place):
                delivery.later_processes.add(process)

    def delivered(self, process, partition, offset, count, decision):
        place = partition, offset
        assert place in self.topics.input, "the record is not committed"
        assert 1 <= count <= DELIVERY_LIMIT, "the count is beyond the limit"
        for earlier in self.deliveries[place]:
            if process == earlier.process or process in earlier.later_processes or count > earlier.count:
                assert not earlier.is_confirmed or earlier.decision == "release", "delivered after its end"
                assert count >= earlier.count + earlier.is_confirmed, "the count fell behind"
        self.deliveries[place].append(Delivery(process, count, decision, self.confirmed_at(place)))

    def confirmed(self, process, *place):
        delivery = [it for it in self.deliveries[place] if it.process == process][-1]
        delivery.is_confirmed = True
        assert sum(it.decision != "release" for it in self.confirmed_at(place)) <= 1, "two final acknowledgements"
        assert all(it.count < delivery.count for it in delivery.after), "an old delivery was acknowledged"

    def finish(self):
        dead = dict(self.topics.letters)
        assert len(dead) == len(self.topics.letters), "a record has two dead letters"
        for place, count in dead.items():
            assert place in self.topics.input, f"the dead letter of {place} has no record"
            assert all(it.decision != "accept" for it in self.confirmed_at(place)), f"{place} is accepted and dead"
            is_rejected = any(it.decision == "reject" for it in self.deliveries[place])
            assert is_rejected or count == DELIVERY_LIMIT, f"{place} is dead without a reason"
        alive = self.topics.input.keys() - dead.keys()
        rejected = [place for place in alive if any(it.decision == "reject" for it in self.confirmed_at(place))]
        expect_none(rejected, "rejected without a dead letter")
        expect_none([place for place in alive if not self.may_be_accepted(place)], "neither accepted nor dead")

    def may_be_accepted(self, place):
        deliveries = self.deliveries[place]
        return any(
            it.decision == "accept" and all(it.count >= other.count for other in deliveries) for it in deliveries
        )


def check(lines, topics):
    checkers = [TransactionChecker(topics), ConsumerChecker(topics), ShareChecker(topics)]
    for number, line in enumerate(lines, 1):
        process, event, *arguments = (int(word) if word.isdigit() else word for word in line.split())
        try:
            for checker in checkers:
                if hasattr(checker, event):
                    getattr(checker, event)(process, *arguments)
        except AssertionError as violation:
            raise AssertionError(f"line {number}, `{line}`: {violation}") from None
    for checker in checkers:
        checker.finish()


class WrongHistories(unittest.TestCase):
    SOUND = """a committing x 2; a committed x; a took copy 0; a read copy 0 0; a read copy 0 1;
        a took read 0; a read read 0 0; a saving read 0; a saved read 0 1; a stopped; b took read 0; b read read 0 1;
        a delivered 0 0 1 release; a confirmed 0 0; b delivered 0 0 2 accept; b confirmed 0 0;
        a delivered 0 1 1 reject; a confirmed 0 1; c started"""
    RECORDS = {(0, 0): "x/0", (0, 1): "x/1"}
    TOPICS = Topics(RECORDS, RECORDS, [((0, 1), 1)])

    def assert_found(self, violation, history, **topics):
        with self.subTest(violation), self.assertRaisesRegex(AssertionError, violation):
            check(history.split(";"), dataclasses.replace(self.TOPICS, **topics))

    def test_a_sound_history_passes_also_with_an_old_delivery(self):
        check(f"{self.SOUND}; d delivered 0 0 1 reject".split(";"), self.TOPICS)

    def test_a_wrong_event_is_found(self):
        for events, violation in [
            ("a committed y", "is lost"),
            ("a committing x 3", "is torn"),
            ("c took read 0", "two holders"),
            ("a saving read 0; a saved read 0 1", "not fenced"),
            ("b read read 0 0", "went back"),
            ("b read read 0 2", "not committed"),
            ("b delivered 0 2 1 accept", "not committed"),
            ("b delivered 0 0 5 accept", "beyond the limit"),
            ("a delivered 0 1 1 accept", "after its end"),
            ("b delivered 0 1 2 accept", "after its end"),
            ("c delivered 0 1 1 accept", "after its end"),
            ("a delivered 0 0 1 accept", "fell behind"),
            ("b delivered 0 1 1 accept; b confirmed 0 1", "two final"),
            ("d delivered 0 0 1 release; d confirmed 0 0", "an old delivery"),
        ]:
            self.assert_found(violation, f"{self.SOUND}; {events}")

    def test_a_missing_event_is_found(self):
        for events, violation in [
            ("a committing x 2;", "was aborted"),
            ("b read read 0 1;", "skipped"),
            ("b delivered 0 0 2 accept; b confirmed 0 0;", "neither accepted nor dead"),
            ("a delivered 0 1 1 reject; a confirmed 0 1;", "without a reason"),
        ]:
            self.assert_found(violation, self.SOUND.replace(events, ""))

    def test_wrong_topics_are_found(self):
        repeated = self.RECORDS | {(0, 2): "x/1"}
        self.assert_found("written twice", self.SOUND, input=repeated)
        self.assert_found("copied twice", self.SOUND, output=repeated)
        self.assert_found("not copied", self.SOUND, output={})
        self.assert_found("copies differ", self.SOUND, output={(0, 0): "x/1", (0, 1): "x/0"})
        self.assert_found("without a dead letter", self.SOUND, letters=[])
        self.assert_found("two dead letters", self.SOUND, letters=self.TOPICS.letters * 2)
        self.assert_found("accepted and dead", self.SOUND, letters=[((0, 0), 4)])
        self.assert_found("has no record", self.SOUND, letters=[((0, 2), 4)])


if __name__ == "__main__":
    unittest.main()
