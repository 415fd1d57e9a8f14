"""A history of confluent-kafka's clients while front ends, servers and clients die, and its check.

kafka_history.py SECONDS. Idempotent and transactional producers write to four partitions, and a group with three
members reads them. One process with a transactional producer and a member is killed again and again. Then every
record is read again:

- an acknowledged record is there once, at its offset, and each producer's records are in order;
- offsets are dense, but for the marks at the ends of transactions;
- a committed transaction is there as a whole, and nothing of an aborted one;
- a group never goes back behind an offset that it has committed.

kafka_java_history.py has transactions v2, and the newer kinds of group.
"""

import collections
import json
import os
import random
import subprocess
import sys
import threading
import time

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

SERVERS = {"bootstrap.servers": f"{os.environ['KAFKA_1']},{os.environ['KAFKA_2']}", "log_level": 2}
PARTITIONS = 4
# The process that is killed gets the topic, and its name.
TOPIC, KILLED = sys.argv[2:] if len(sys.argv) > 2 else (f"history-{time.time():.0f}", None)
GROUP = TOPIC
until = time.monotonic() + float(sys.argv[1])
acknowledged, transactions, marks = {}, {}, collections.Counter()
committed = collections.Counter()


def is_running():
    return time.monotonic() < until


def fail(failure):
    """Ends all threads with the one that failed, or the rest would pass without it."""
    sys.excepthook(*failure[:3])
    os._exit(1)


def write_plainly(name):
    # A producer that gives up a record sends those behind it again, under another number.
    producer = Producer(SERVERS | {"enable.idempotence": True, "message.timeout.ms": 0})

    def delivered(error, record):
        assert error is None, error
        acknowledged[record.value().decode()] = (record.partition(), record.offset())

    number = 0
    while is_running():
        number += 1
        producer.produce(TOPIC, f"{name}/{number}", partition=random.randrange(PARTITIONS), callback=delivered)
        producer.poll(0.005)
    assert producer.flush(200) == 0


def note_transaction(records, outcome):
    """Notes a transaction before it begins, and its outcome."""
    values = tuple(value for value, _ in records)
    if values not in transactions:
        marks.update({partition for _, partition in records})
    transactions[values] = outcome
    if KILLED:
        print(json.dumps([records, outcome]), flush=True)


def write_in_transactions(name, transactional_id):
    producer, number = None, 0
    while is_running():
        number += 1
        records = [(f"{name}/{number}/{index}", random.randrange(PARTITIONS)) for index in range(3)]
        outcome = None
        try:
            if producer is None:
                producer = Producer(SERVERS | {"transactional.id": f"{TOPIC}-{transactional_id}"})
                producer.init_transactions(100)
            note_transaction(records, None)
            producer.begin_transaction()
            for value, partition in records:
                producer.produce(TOPIC, value, partition=partition)
            if random.random() < 0.3:
                producer.abort_transaction(100)
                outcome = False
            else:
                producer.commit_transaction(100)
                outcome = True
        except KafkaException as error:
            try:
                if error.args[0].txn_requires_abort():
                    producer.abort_transaction(100)
                    outcome = False
                else:
                    producer = None
            except KafkaException:
                producer = None
        note_transaction(records, outcome)
        time.sleep(0.05)


def note_commit(partition, offset):
    committed[partition] = max(committed[partition], offset)
    if KILLED:
        print(json.dumps([partition, offset]), flush=True)


def kill_clients():
    number = 0
    while is_running():
        number += 1
        command = [sys.executable, __file__, "inf", TOPIC, f"killed{number}"]
        client = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        time.sleep(random.uniform(5, 20))
        assert client.poll() is None, "a client ended by itself"
        client.kill()
        for line in client.communicate()[0].splitlines():
            try:
                first, second = json.loads(line)
                if isinstance(first, list):
                    note_transaction(first, second)
                else:
                    note_commit(first, second)
            except ValueError:
                # It was killed while it wrote this, or lost a commit.
                pass


def compare_commits(consumer, partitions):
    for found in consumer.committed(partitions, 100):
        known = committed[found.partition]
        assert max(found.offset, 0) >= known, f"partition {found.partition}: committed {known}, found {found.offset}"


def read_in_group():
    settings = {"group.id": GROUP, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    # A group waits for its dead members.
    consumer = Consumer(SERVERS | settings | {"session.timeout.ms": 6000})
    consumer.subscribe([TOPIC], on_assign=compare_commits)
    while is_running():
        if not [record for record in consumer.consume(500, 0.2) if not record.error()]:
            continue
        try:
            for done in consumer.commit(asynchronous=False) or []:
                if done.error is None:
                    note_commit(done.partition, done.offset)
        except KafkaException as error:
            # The group has changed, or its coordinator.
            print("no commit:", error.args[0].name(), flush=True)
    consumer.close()


def read_all(level):
    consumer = Consumer(SERVERS | {"group.id": "all", "isolation.level": level, "enable.partition.eof": True})
    consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
    records, ended = [[] for _ in range(PARTITIONS)], set()
    while len(ended) < PARTITIONS:
        record = consumer.poll(60)
        assert record is not None, "no end"
        if record.error():
            assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
            ended.add(record.partition())
        else:
            records[record.partition()].append((record.offset(), record.value().decode()))
    ends = [consumer.get_watermark_offsets(TopicPartition(TOPIC, partition))[1] for partition in range(PARTITIONS)]
    consumer.close()
    return records, ends


def check():
    # Aborts what the last producers left open: it would hide later records from a reader of committed ones.
    for name in "c", "d", "killed":
        Producer(SERVERS | {"transactional.id": f"{TOPIC}-{name}"}).init_transactions(100)
    everything, ends = read_all("read_uncommitted")
    places = collections.defaultdict(list)
    for partition, records in enumerate(everything):
        last = collections.Counter()
        for offset, value in records:
            places[value].append((partition, offset))
            name, number = value.split("/")[:2]
            assert last[name] <= int(number), f"{value} comes late in partition {partition}"
            last[name] = int(number)
        gaps = ends[partition] - len(records)
        assert gaps <= marks[partition], f"{gaps} offsets, {marks[partition]} marks in partition {partition}"
    for value, place in acknowledged.items():
        assert places[value] == [place], f"{value} was acknowledged at {place}, and is at {places[value]}"
    assert all(len(found) == 1 for found in places.values())
    seen = {value for records in read_all("read_committed")[0] for _, value in records}
    for values, outcome in transactions.items():
        found = sum(value in seen for value in values)
        expected = {True: [3], False: [0], None: [0, 3]}[outcome]
        assert found in expected, f"{found} records of {values}, whose outcome was {outcome}"
    compare_commits(Consumer(SERVERS | {"group.id": GROUP}), [TopicPartition(TOPIC, it) for it in range(PARTITIONS)])
    outcomes = collections.Counter(transactions.values())
    done = f"{len(acknowledged)} records and {dict(outcomes)} transactions; commits at {dict(committed)}"
    assert len(acknowledged) >= 1000 and outcomes[True] >= 10 and len(committed) == PARTITIONS, f"too few: {done}"
    print(f"sound: {done}")


threading.excepthook = fail
if KILLED:
    work = [(write_in_transactions, KILLED, "killed"), (read_in_group,)]
else:
    created = AdminClient(SERVERS)
    created.create_topics([NewTopic(TOPIC, PARTITIONS)])[TOPIC].result(60)
    work = [(write_plainly, "a"), (write_plainly, "b"), (write_in_transactions, "c", "c")]
    work += [(write_in_transactions, "d", "d"), (read_in_group,), (read_in_group,), (kill_clients,)]
threads = [threading.Thread(target=run, args=args) for run, *args in work]
for thread in threads:
    thread.start()
while is_running() and not KILLED:
    subprocess.run(["kafka_losses.sh"], check=True)
    # They also have to get something done.
    time.sleep(5)
for thread in threads:
    thread.join()
check()
