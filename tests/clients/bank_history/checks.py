"""The checks of a history. They call no cluster."""

import bisect
import collections
import itertools

from . import ACCOUNTS, EMPTY_TOTAL, GROUPS, PARTITIONS, TOPIC, Change, offset_key, total_key

Record = collections.namedtuple("Record", "partition offset key value")


def group_by(items, key):
    groups = collections.defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return groups


def check_equal(found, expected, what):
    for one, other in itertools.zip_longest(found, expected):
        assert one == other, f"{what}: found {one}, expected {other}"


class Ledger:
    """All changes of the keys in the order of their revisions, and all committed records in that of their offsets."""

    def __init__(self, changes, records):
        self.changes, self.records = changes, records
        self.changes_of = group_by(changes, lambda it: it.key)
        self.records_of = group_by(records, lambda it: it.key)
        self.transfers = group_by((it for it in changes if "transfer" in it.value), lambda it: it.value["transfer"])

    def check(self):
        self.check_balances()
        for partition in range(PARTITIONS):
            self.check_totals(partition)

    def check_balances(self):
        """Each revision has both entries of a transfer, and each entry is the next record of its account."""
        for entries in self.transfers.values():
            assert len(entries) == 2 and entries[0].revision == entries[1].revision, f"a torn transfer: {entries}"

        for account in ACCOUNTS:
            entries, records = [it.value for it in self.changes_of[account]], self.records_of[account]
            for old, new in itertools.pairwise(entries):
                expected = old["number"] + 1, old["balance"] + new["amount"]
                assert (new["number"], new["balance"]) == expected, f"a lost update of {account}: {old}, {new}"

            assert len({it.partition for it in records}) <= 1, f"{account} is in several partitions"
            check_equal([it.value for it in records], entries[1:], f"the records of {account}")

    def check_totals(self, partition):
        """Each total that was ever stored counts each record below its offset once, and only earlier transfers."""
        totals, amount, newest = {0: (EMPTY_TOTAL, 0)}, 0, 0
        for count, record in enumerate((it for it in self.records if it.partition == partition), 1):
            amount += record.value["amount"]
            newest = max(newest, self.revision_of(record.value["transfer"]))
            totals[record.offset + 1] = {"offset": record.offset + 1, "records": count, "sum": amount}, newest

        for group in GROUPS:
            for change in self.changes_of[total_key(group, partition)]:
                expected, newest = totals.get(change.value["offset"], (None, 0))
                assert change.value == expected, f"a wrong total: {change}, expected {expected}"
                assert change.revision > newest, f"{change} counts a transfer of revision {newest}"

    def check_state(self, state, ends=None):
        """One transaction has read `state`. The partitions had those `ends` afterwards."""
        revision, keys, offsets = state
        keys = [Change(*it) for it in keys]
        check_equal(keys, [self.change_at(key, revision) for key in sorted(self.changes_of)], f"keys at {revision}")

        for place in itertools.product(GROUPS, range(PARTITIONS)):
            total, offset = self.change_at(total_key(*place), revision), offsets.get(offset_key(*place), 0)
            assert total.value["offset"] == offset, f"at {revision}, {total} was read with the offset {offset}"

        for change in keys:
            if ends and "transfer" in change.value:
                record = self.record_of(change)
                assert record.offset < ends[record.partition], f"{change} was visible before {record}: ends {ends}"

    def check_answers(self, attempts):
        """The tellers were told the truth."""
        assert self.transfers.keys() <= attempts.keys(), "there are transfers that no teller made"

        # An answer may lack an offset, but only during an outage.
        offsets = [told["offset"] for it in attempts.values() if it.get("succeeded") for told in it["records"]]
        assert offsets.count(None) < len(offsets) / 10, f"{offsets.count(None)} of {len(offsets)} offsets are null"

        for transfer, attempt in attempts.items():
            writes = [Change(*it) for it in attempt["writes"]]
            if attempt["outcome"] == "committed":
                assert transfer in self.transfers, f"an acknowledged transfer is lost: {attempt}"
                self.check_receipt(attempt, writes)
            elif attempt["outcome"] != "unknown":
                assert transfer not in self.transfers, f"a refused transfer took place: {attempt}"

            if attempt["outcome"] == "conflict":
                is_stale = any(self.change_at(it.key, attempt["revision"]).revision != it.revision for it in writes)
                assert is_stale, f"a transfer failed although its conditions held: {attempt}"

    def check_receipt(self, attempt, writes):
        revision = self.revision_of(attempt["transfer"])
        assert attempt.get("revision", revision) == revision, f"the true revision is {revision}: {attempt}"

        if "records" in attempt:
            for told, record in zip(attempt["records"], map(self.record_of, writes), strict=True):
                place = {"topic": TOPIC, "partition": record.partition, "offset": record.offset}
                assert told in (place, place | {"offset": None}), f"the true place is {place}: {attempt}"

    def revision_of(self, transfer):
        return self.transfers[transfer][0].revision

    def record_of(self, change):
        return self.records_of[change.key][change.value["number"] - 1]

    def change_at(self, key, revision):
        changes = self.changes_of[key]
        return changes[bisect.bisect(changes, revision, key=lambda it: it.revision) - 1]
