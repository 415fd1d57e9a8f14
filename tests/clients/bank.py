"""A checked history of a bank: bank.py MILONGA TRANSACT_LINES SECONDS

Tellers make transfers in all ways of docs/transactions.md, and two groups count them exactly once, while machines and
clients are killed and paused. Keys, records and offsets must agree at every revision: in the cluster, in a mirror that
is promoted by force, after trims and a restart of all machines, and after restores. WRITES=chain sets the write mode.
"""

import base64
import collections
import json
import os
import random
import re
import statistics
import sys
import threading
import time

from bank_history import ACCOUNTS, EMPTY_TOTAL, FEED, GROUPS, OPENING_ENTRY, PARTITIONS, PREFIX, TOPIC, WAYS
from bank_history import Change, as_change, offset_key, read_ends, read_state, total_key
from bank_history.checks import Ledger, Record, check_equal
from bank_history.clients import HttpTeller, encode
from bank_history.load import TELLERS, Load, addresses
from confluent_kafka import TopicPartition
from harness import wait_until
from harness.cluster import Cluster, scratch_folder, spawn
from harness.etcd import Etcd, prefix_range, rpc
from harness.kafka import FOREVER, Kafka

PROGRAM, TRANSACT_LINES, SECONDS = os.path.abspath(sys.argv[1]), os.path.abspath(sys.argv[2]), int(sys.argv[3])
WRITES = f"--writes={os.environ.get('WRITES', 'parallel')}"


class Bank:
    """Reads a cluster. It remembers the changes and records that the cluster was told to forget."""

    def __init__(self, cluster):
        self.cluster, self.kafka = cluster, Kafka(*cluster.serving("kafka"))
        self.etcds = [Etcd(it).wait_until_ready() for it in cluster.serving("etcd")]
        self.etcd = random.choice(self.etcds)
        self.compacted_revision, self.compacted_changes, self.deleted_records = 0, [], []

    def open(self):
        self.kafka.create(TOPIC, PARTITIONS, FOREVER)
        self.kafka.create(FEED, 1, FOREVER | {"milonga.changes": f"etcd:{PREFIX.decode()}", "milonga.writable": "true"})
        keys = dict.fromkeys(ACCOUNTS, OPENING_ENTRY)
        keys |= {total_key(group, it): EMPTY_TOTAL for group in GROUPS for it in range(PARTITIONS)}
        self.etcd.put({key.encode(): encode(value) for key, value in keys.items()})

    def check(self):
        """Checks a bank whose clients have ended, and returns its ledger."""
        records = self.deleted_records + self.records()
        ledger = Ledger(self.compacted_changes + list(self.watch()), records)
        ledger.check()
        for etcd in self.etcds:
            ledger.check_state(read_state(etcd))

        wait_until(lambda: self.feed_has(ledger.changes), 60, "the feed")
        return ledger

    def records(self):
        wait_until(self.has_no_open_transaction, 60, "the end of all transactions")
        records = self.kafka.read(TOPIC, PARTITIONS, {"auto.offset.reset": "earliest"})
        return [Record(it.partition(), it.offset(), it.key().decode(), json.loads(it.value())) for it in records]

    def has_no_open_transaction(self):
        ends = read_ends(self.kafka, "READ_COMMITTED")
        return ends and ends == read_ends(self.kafka)

    def last_revision(self):
        return max(it.revision for it in read_state(self.etcd)[1])

    def watch(self):
        revision, last = self.compacted_revision, self.last_revision()
        request = rpc.WatchRequest(create_request=prefix_range(PREFIX) | {"start_revision": revision + 1})
        answers = self.etcd.watches.Watch(iter([request]), self.etcd.timeout)
        while revision < last:
            for event in next(answers).events:
                revision = event.kv.mod_revision
                yield as_change(event.kv)
        answers.cancel()

    def feed_has(self, changes):
        records = self.kafka.read(FEED, 1)
        found = [
            Change(int(dict(it.headers())["revision"]), it.key().decode(), json.loads(it.value())) for it in records
        ]
        check_equal(found, changes[: len(found)], "the feed")
        return len(found) == len(changes)

    def wait_for_groups(self):
        ends = {offset_key(group, it.partition): it.offset + 1 for it in self.records() for group in GROUPS}
        wait_until(lambda: all(read_state(self.etcd)[2].get(it, 0) >= ends[it] for it in ends), 120, "the groups")


def ask(cluster, *arguments):
    return [json.loads(line) for line in cluster.run(*arguments, "-o", "json").splitlines()]


def finish_and_check(bank, load):
    load.kill(TELLERS)
    bank.wait_for_groups()
    load.kill(list(load.processes))
    load.read_journals()

    ledger = bank.check()
    ledger.check_answers(load.attempts)
    for audit in load.audits:
        ledger.check_state(**audit)
    bank.cluster.verify()

    outcomes = collections.Counter(it["outcome"] for it in load.attempts.values())
    print(f"{ledger.changes[-1].revision} revisions agree: {dict(outcomes)}, {dict(load.counts)}")
    return ledger


def run_with_mirror(bank, load, mirror):
    """The mirror loses its source at an arbitrary moment."""
    copier = spawn(bank.cluster.command("cluster", "mirror", "--to", mirror.cluster_file()))
    with load:
        load.wait_for_progress()
        loss = threading.Timer(random.uniform(SECONDS / 3, SECONDS), copier.kill)
        loss.daemon = True
        loss.start()

        deadline = time.monotonic() + SECONDS
        while time.monotonic() < deadline or not load.counts["paused machines"]:
            load.cause_faults()

        assert copier.wait() == -9, "the copier ended by itself"
        return finish_and_check(bank, load)


def find_positions(cluster, ledger, attempts):
    """Returns the position of each transfer whose teller was told it, or that is in the keys' stream only once."""
    mentions = collections.defaultdict(set)
    for entry in ask(cluster, "log", "read", "0..", "--stream", ask(cluster, "stream", "show", "etcd")[0]["stream"]):
        for transfer in re.findall(rb'"transfer": "(\w+)"', base64.b64decode(entry.get("data", ""))):
            mentions[transfer.decode()].add(entry["position"])

    positions = {it: min(mentions[it]) for it in ledger.transfers if len(mentions[it]) == 1}
    for transfer in ledger.transfers:
        if told := attempts[transfer].get("position"):
            assert told in mentions[transfer], f"the true position is in {mentions[transfer]}: {attempts[transfer]}"
            positions[transfer] = told
    return positions


def check_copy(cluster, end, source, positions, began):
    """A mirror or a restored cluster has exactly the transfers below its end, and takes new ones."""
    bank = Bank(cluster)
    # The copy has compacted its history. Its keys must be those of one revision of the source.
    bank.compacted_revision, last = read_state(bank.etcd)[0], bank.last_revision()
    bank.compacted_changes = [it for it in source.changes if it.revision <= last]
    read_seconds = time.monotonic() - began

    teller = HttpTeller("http", "http", addresses(cluster))
    teller.etcds = bank.etcds  # These wait longer.
    transfer, writes = teller.prepare()
    answer = teller.commit(transfer, writes)
    assert answer["succeeded"], answer
    write_seconds = time.monotonic() - began

    ledger = bank.check()
    ledger.check_receipt(answer | {"transfer": transfer}, writes)
    for record in ledger.records:
        assert record.value["transfer"] == transfer or record == source.record_of(record), f"{record} has moved"
    for transfer, position in positions.items():
        assert (transfer in ledger.transfers) == (position < end), f"{transfer} is at {position}, and the end at {end}"

    times = f"read after {read_seconds:.1f} s, written after {write_seconds:.1f} s"
    print(f"  {last} revisions agree below position {end}: {times}, checked after {time.monotonic() - began:.1f} s")


def check_mirror(mirror, ledger, positions):
    print("the promoted mirror")
    began = time.monotonic()
    [promotion] = ask(mirror, "cluster", "promote", "--force-lose-data")
    assert promotion["end"] > min(positions.values()), "the mirror has no transfer"

    mirror.add_front_end("etcd")
    mirror.add_front_end("kafka")
    check_copy(mirror, promotion["end"], ledger, positions, began)


def check_trims(bank, load, ledger, positions):
    """Trims the keys and one partition under load. The other partitions keep their parts of the same transactions."""
    cluster = bank.cluster
    bank.compacted_revision, bank.compacted_changes = ledger.changes[-1].revision, ledger.changes
    bank.deleted_records = [it for it in ledger.records if it.partition == 0]

    def trim_point(name):
        return next(it["trimmed"] for it in ask(cluster, "stream", "list", "--all") if it["name"].split("@")[0] == name)

    with load:
        load.wait_for_progress()
        bank.etcd.compact(bank.compacted_revision)
        start = TopicPartition(TOPIC, 0, bank.deleted_records[-1].offset + 1)
        bank.kafka.admin.delete_records([start])[start].result()
        for cursor in ask(cluster, "cursor", "list"):
            cluster.run("cursor", "delete", cursor["name"])

        for name in ["etcd", f"kafka/{TOPIC}/0"]:
            wait_until(lambda: trim_point(name) > statistics.median(positions.values()), 180, f"a trim of {name}")
            print(f"{name} is trimmed to position {trim_point(name)}")

        victims = dict.fromkeys(cluster.servers() + [it.name for it in cluster.front_ends])
        cluster.kill(victims)
        cluster.restart(victims)
        cluster.wait_until_healthy()
        load.wait_for_progress()
        finish_and_check(bank, load)


def check_restores(backup, ledger, positions, attempts):
    ends = {"just before a transfer": random.choice(list(positions.values()))}
    ends["an arbitrary position"] = random.randrange(min(positions.values()), max(positions.values()))
    for way in WAYS:
        own = [position for transfer, position in positions.items() if attempts[transfer]["way"] == way]
        ends[f"just after a transfer by {way}"] = random.choice(own) + 1

    for moment, end in ends.items():
        print(f"a restore to {moment}")
        began = time.monotonic()
        with Cluster(PROGRAM, etcd=3, kafka=3, founding=[WRITES, f"--restore={backup}", f"--to={end}"]) as cluster:
            check_copy(cluster, end, ledger, positions, began)


def main(backup):
    with Cluster(PROGRAM, etcd=3, kafka=3, founding=[WRITES]) as cluster:
        # Snapshots fall among the transactions, but trims wait until the backup has every position.
        cluster.run("log", "retention", "--snapshot-updates", 500)
        cluster.run("cursor", "set", "backup", 0)
        bank, load = Bank(cluster), Load(cluster, TRANSACT_LINES)
        bank.open()

        with Cluster(PROGRAM, machines=1) as mirror:
            ledger = run_with_mirror(bank, load, mirror)
            positions = find_positions(cluster, ledger, load.attempts)
            check_mirror(mirror, ledger, positions)

        cluster.run("cluster", "backup", backup)
        check_trims(bank, load, ledger, positions)

    check_restores(backup, ledger, positions, load.attempts)


with scratch_folder("bank") as folder:
    main(folder / "backup")
