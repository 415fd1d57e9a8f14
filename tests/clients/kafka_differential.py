"""Sends the same random requests to Milonga and to Apache Kafka 4.4.0, and compares the responses.

    kafka_differential.py MILONGA JARS_OF_KAFKA [--seed N] [--rounds N] [--only KIND...]

It starts both servers. A round has its own topics, groups and producers, and sends each request in a version that both
offer. Any difference that kafka_rounds/known.py does not explain fails the run. The same seed gives the same requests.
"""

import argparse
import collections
import contextlib
import random
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

from harness.apache_kafka import single_broker
from harness.cluster import Cluster, scratch_folder
from harness.kafka_wire import load_specifications
from kafka_rounds.classic import ClassicRound, ClassicTimeoutRound
from kafka_rounds.comparison import Comparison, Diverged, prepare_kafka
from kafka_rounds.consumer import ConsumerRound
from kafka_rounds.known import KAFKA_SETTINGS, KNOWN
from kafka_rounds.mixed import MixedRound
from kafka_rounds.records import IdempotenceRound, RecordRound
from kafka_rounds.share import DeadLetterRound, ShareRound
from kafka_rounds.timeouts import ConsumerTimeoutRound, ShareTimeoutRound
from kafka_rounds.topics import GroupSettingsRound, TopicRound
from kafka_rounds.transactions import EpochTransactionRound, TransactionRound

KINDS = {
    "topics": TopicRound,
    "records": RecordRound,
    "idempotence": IdempotenceRound,
    "transactions-v1": TransactionRound,
    "transactions-v2": EpochTransactionRound,
    "classic": ClassicRound,
    "classic-timeouts": ClassicTimeoutRound,
    "consumer": ConsumerRound,
    "consumer-timeouts": ConsumerTimeoutRound,
    "mixed": MixedRound,
    "group-settings": GroupSettingsRound,
    "share": ShareRound,
    "share-timeouts": ShareTimeoutRound,
    "dead-letters": DeadLetterRound,
}
# Rounds mostly wait: for timeouts, and for Kafka's work in the background.
CONCURRENT_ROUNDS = 6


def run_round(specifications, addresses, folder, kind, seed):
    name = f"{kind}-{seed}"
    with contextlib.closing(Comparison(specifications, addresses, name, folder / f"{name}.log")) as comparison:
        try:
            KINDS[kind](comparison).run()
        except Diverged:
            comparison.has_diverged = True
        except AssertionError, OSError, LookupError:
            comparison.failures[traceback.format_exc(-3)] = name
    return comparison


def report(comparisons):
    """Prints one example of each kind of failure. Returns their number."""
    calls = sum((it.calls for it in comparisons), collections.Counter())
    known = sum((it.known for it in comparisons), collections.Counter())
    codes = sorted(set().union(*(it.codes for it in comparisons)))
    print(f"compared: {calls.total()} responses of {len({api for api, _ in calls})} APIs in {len(calls)} versions")
    print(f"error codes: {codes}")
    print(f"rounds: {len(comparisons)}, ended early by a difference: {sum(it.has_diverged for it in comparisons)}")
    for rule in KNOWN:
        print(f"known, {known[rule.name]} times: {rule.name}")
    failures = {kind: example for it in comparisons for kind, example in it.failures.items()}
    for kind, example in sorted(failures.items()):
        print(f"DIFFERENT: {kind}: {example}")
    return len(failures)


def compare(options, addresses, folder):
    specifications = load_specifications(options.jars)
    prepare_kafka(specifications, addresses[1])
    rounds = [(kind, options.seed + number) for number in range(options.rounds) for kind in options.only]
    with ThreadPoolExecutor(CONCURRENT_ROUNDS) as pool:
        comparisons = list(pool.map(lambda it: run_round(specifications, addresses, folder, *it), rounds))
    assert not report(comparisons), "the round KIND-N has a log; repeat it with --only KIND --seed N --rounds 1"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("milonga")
    parser.add_argument("jars")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--rounds", type=int, default=8, help="of each kind; each has about 100 requests")
    parser.add_argument("--only", nargs="+", choices=KINDS, default=KINDS, metavar="KIND", help=", ".join(KINDS))
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    print(f"seed {options.seed}")
    with scratch_folder("differential") as folder, Cluster(options.milonga, machines=1, kafka=1) as cluster:
        with single_broker(options.jars, folder, KAFKA_SETTINGS) as kafka:
            compare(options, (cluster.front_ends[0].address, kafka), folder)


if __name__ == "__main__":
    main()
