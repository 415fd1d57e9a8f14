"""A transaction over 2,000 partitions and a group's offset is whole or absent, wherever in its commit the front end
is killed. The producer either repeats its request, or dies too, so that the next front end has to finish alone.

wide_transactions.py MILONGA
"""

import collections
import os
import signal
import subprocess
import sys
import time
import types

from confluent_kafka import TopicPartition

from harness import wait_until
from harness.cluster import Cluster, spawn
from harness.kafka import TIMEOUT_SECONDS, Kafka, check_delivery, flush

PARTITIONS = 2000
# Moments of the kills, as shares of the time that an undisturbed commit took, and whether the producer dies.
KILLS = [(0, True), (0.1, True), (0.3, True), (0.5, False), (0.6, True), (0.9, True)]


def transact(address, number):
    """Runs in the producer's process."""
    kafka = Kafka(types.SimpleNamespace(address=address))
    producer = kafka.transactional_producer("wide", {"transaction.timeout.ms": 600_000})
    producer.begin_transaction()
    for partition in range(PARTITIONS):
        producer.produce("wide", number, partition=partition, on_delivery=check_delivery)
    flush(producer)
    group = kafka.consumer().consumer_group_metadata()
    producer.send_offsets_to_transaction([TopicPartition("wide", 0, int(number))], group, TIMEOUT_SECONDS)
    print("committing", flush=True)
    producer.commit_transaction(TIMEOUT_SECONDS)
    print("committed", flush=True)


def begin_commit(front_end, number):
    producer = spawn([sys.executable, __file__, front_end.address, number], stdout=subprocess.PIPE, text=True)
    assert producer.stdout.readline() == "committing\n", "the producer has failed"
    return producer


def read_transactions(kafka):
    """Returns the numbers of the committed transactions in each partition."""
    found = collections.defaultdict(list)
    for record in kafka.read("wide", PARTITIONS):
        found[record.partition()].append(int(record.value()))
    return [found[partition] for partition in range(PARTITIONS)]


def count_partitions(kafka, number):
    return sum(number in numbers for numbers in read_transactions(kafka))


def committed_offset(kafka):
    consumer = kafka.consumer()
    [found] = consumer.committed([TopicPartition("wide", 0)], TIMEOUT_SECONDS)
    consumer.close()
    return found.offset


def main(cluster):
    [front_end] = cluster.front_ends
    kafka = Kafka(front_end)
    kafka.create("wide", PARTITIONS)
    producer, since = begin_commit(front_end, 1), time.monotonic()
    assert producer.stdout.readline() == "committed\n"
    commit_seconds, committed = time.monotonic() - since, [1]
    producer.wait()

    for number, (share, producer_dies) in enumerate(KILLS, 2):
        pid = cluster.pid(front_end.name)
        producer = begin_commit(front_end, number)
        time.sleep(share * commit_seconds)
        # The commit must not go on while the request to kill is on its way.
        os.kill(pid, signal.SIGSTOP)
        front_end.kill()
        if producer_dies:
            producer.kill()
        front_end.start()
        is_acknowledged = producer.stdout.read() == "committed\n"
        assert producer.wait() == 0 or producer_dies, "the commit has failed"

        at_first = count_partitions(kafka, number)
        if at_first < PARTITIONS and (at_first or is_acknowledged):
            wait_until(lambda: count_partitions(kafka, number) == PARTITIONS, 120, "the rest of a transaction")
        # A successor aborts the transaction if it is undecided.
        kafka.transactional_producer("wide")
        if at_first or is_acknowledged or committed_offset(kafka) == number:
            committed.append(number)
        assert committed_offset(kafka) == committed[-1]
        outcome = "whole" if number in committed else "absent"
        print(f"killed after {share * commit_seconds:.3f} s: in {at_first} partitions at first, {outcome}", flush=True)

    # A partition with an open transaction would hide this one.
    committed.append(len(KILLS) + 2)
    assert begin_commit(front_end, committed[-1]).wait() == 0
    front_end.restart()
    wait_until(lambda: read_transactions(kafka) == [committed] * PARTITIONS, 60, f"{committed} in all partitions")
    cluster.verify()


if len(sys.argv) > 2:
    transact(*sys.argv[1:])
else:
    # Four machines have more than one chain.
    with Cluster(sys.argv[1], machines=4, kafka=1) as started:
        main(started)
