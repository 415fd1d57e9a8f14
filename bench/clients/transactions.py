"""Measures transactions over keys and records, and prints tables in Markdown. Values and events have 128 bytes.

rates    64 clients of etcd on unrelated keys: a conditional put alone, and with a record
outbox   orders at a fixed rate until a consumer has them, beside PostgreSQL with Debezium and Kafka
million  the keyspace and the memory during a million sends
stall    the longest waits of other clients when the front end of 64 writers is killed
"""

import argparse
import contextlib
import json
import os
import signal
import statistics
import sys
import time

import generator
import outbox
import systems
from compare import absolute
from harness import MB
from harness.cluster import memory_bytes, open_url

CLIENTS, OUTBOX_CLIENTS = 64, 16
COLUMNS = {
    "rate": ("per second", ",.0f"),
    "p50": ("p50 ms", ".2f"),
    "p99": ("p99 ms", ".1f"),
    "request_p50": ("from the request, p50 ms", ".2f"),
    "request_p99": ("p99 ms", ".1f"),
    "ack_p50": ("from the acknowledgement, p50 ms", ".2f"),
    "ack_p99": ("p99 ms", ".1f"),
    "cpu": ("server CPU µs", ",.1f"),
    "idle": ("idle systems, % of a core", ".0f"),
}
RATIOS = "rate", "request_p50", "ack_p50", "cpu"


def measure_rates(options):
    with systems.Testbed() as bed:
        # Each has its own cluster, since Kafka's front ends follow the keyspace for a minute after a send.
        contenders = {
            "conditional put": (start_milonga(options, bed, 1), "etcd", "put-if-n"),
            "with a record, 1 partition": (start_milonga(options, bed, 1), "etcd", "put-send-n"),
            "with a record, 16 partitions": (start_milonga(options, bed, 16), "etcd", "put-send-n"),
        }
        for name, turns in take_turns(options, bed, contenders, clients=CLIENTS).items():
            sent, failed, errors = (sum(it[key] for it in turns) for key in ("sent", "failed_conditions", "errors"))
            print(f"- {name}: {failed} failed conditions, {errors} errors, {sent:,} records")
            assert failed == errors == 0
            check_records(options, contenders[name][0], sent)

    if options.before:
        measure_plain_writes(options)


def measure_plain_writes(options):
    with systems.Testbed() as bed:
        programs = {"before": options.before, "now": options.program}
        builds = {name: systems.start_milonga(bed, it, "parallel", ["etcd", "kafka"]) for name, it in programs.items()}
        for protocol, verb in ("etcd", "put"), ("kafka", "produce"):
            contenders = {f"plain {verb}, {name}": (it, protocol, f"{verb}-n") for name, it in builds.items()}
            take_turns(options, bed, contenders, clients=CLIENTS)


def measure_outbox(options):
    print(f"\n- {systems.output(options.postgres / 'postgres', '--version')}, Kafka {systems.KAFKA}")
    print(f"- Debezium {outbox.DEBEZIUM} polls after {options.poll_ms} ms, and lingers for {options.linger_ms} ms")

    with systems.Testbed() as bed:
        rival = outbox.start(bed, options), "postgres", "order-rows-n"
        run(options, rival[0], "kafka", "create-orders", partitions=1)
        # The higher rate makes the JVMs compile sooner.
        for rate in 4 * options.rate, options.rate:
            run(options, *rival, options.warm_up / 2, clients=OUTBOX_CLIENTS, rate=rate)

        contenders = {"outbox": rival, "milonga": (start_milonga(options, bed, 1), "etcd", "order-keys-n")}
        take_turns(options, bed, contenders, clients=OUTBOX_CLIENTS, rate=options.rate)
        print("- Each event arrived once. A negative time means that it came before the acknowledgement.")


def measure_million(options):
    with systems.Testbed() as bed:
        system, cluster = start_milonga(options, bed, 16), bed.clusters[0]
        # The memory of a machine also has its log unit's index, which grows with each record.
        front_end = cluster.add_front_end("etcd")
        system.ports["etcd"] = [front_end.port]
        names, tenth = [front_end.name, *cluster.servers()], options.sends // 10

        def print_state(sent, rate):
            status = json.load(open_url(f"http://{front_end.address}/v3/maintenance/status", b"{}", 60))
            memory = (f"{memory_bytes(cluster.pid(name), 'RssAnon') / MB:.1f}" for name in names)
            print_row(f"{sent:,}", rate, status.get("dbSize", 0), status["header"]["revision"], *memory)

        machines = (f"machine {name}, MB" for name in cluster.servers())
        print_header("sends", "per second", "keyspace, bytes", "revision", "`milonga etcd`, MB", *machines)
        print_state(0, "")
        for number in range(1, 11):
            result = run(options, system, "etcd", "send-n", clients=CLIENTS, records=tenth, batch=options.batch)
            print_state(number * tenth, f"{result['rate']:,.0f}")

        check_records(options, system, 10 * tenth)


def measure_stall(options):
    os.environ["ETCD_CLIENT_DEBUG"] = "error"  # Otherwise each writer logs the kill.
    print_header("killed", "its clients", "longest put of each turn, ms", "longest produce to consume, ms")
    for killed in "front end", "machine":
        for name, workload in ("conditional puts", "put-if-n"), ("with a record", "put-send-n"):
            turns = [kill_under_load(options, killed, workload, turn) for turn in range(options.turns)]
            print_row(killed, name, *(" / ".join(f"{it:,.0f}" for it in column) for column in zip(*turns)))


def kill_under_load(options, killed, workload, turn):
    """Returns the longest put, and the longest delivery in the writers' topic. Each turn kills another machine."""
    with systems.Testbed() as bed, contextlib.ExitStack() as loads:
        start_milonga(options, bed, 16)
        cluster = bed.clusters[0]
        victim = cluster.serving("etcd")[turn % 3] if killed == "machine" else cluster.add_front_end("etcd")

        def survivors(protocol):
            return [it.address for it in cluster.serving(protocol) if it.name != victim.name]

        def begin(*arguments, **variables):
            return loads.enter_context(generator.load(options.load, *arguments, seconds=0, **variables))

        writers = begin(workload, victim.address, clients=CLIENTS)
        time.sleep(2)  # The kill must meet a steady load.

        brokers = ",".join(survivors("kafka"))
        deliveries = begin("deliveries", brokers, brokers=brokers)
        puts = [begin("put-retried", address) for address in survivors("etcd")]
        victim.kill()
        time.sleep(options.seconds)

    assert writers["errors"], "the kill did not hit the writers"
    return max(it["max"] for it in puts), deliveries["max"]


def start_milonga(options, bed, partitions):
    system = systems.start_milonga(bed, options.program, "parallel", ["etcd", "kafka"])
    run(options, system, "kafka", "create-orders", partitions=partitions)
    return system


def check_records(options, system, sent):
    found = run(options, system, "kafka", "count-orders")["count"]
    assert found == sent, f"{sent} records were sent, but a consumer read {found}"


def run(options, system, protocol, workload, seconds=0, others=(), **variables):
    """Adds the CPU time of the system for each request, and the share of a core that the idle `others` took."""

    def clocks():
        return time.monotonic(), system.cpu_seconds(), sum(it.cpu_seconds() for it in others)

    addresses, brokers = system.addresses(protocol), system.addresses("kafka")
    with generator.load(options.load, workload, addresses, seconds, brokers=brokers, **variables) as result:
        before = clocks()

    elapsed, own, idle = (end - start for start, end in zip(before, clocks()))
    return result | {"cpu": own * 1e6 / (result.get("count") or 1), "idle": 100 * idle / elapsed}


def take_turns(options, bed, contenders, **variables):
    """Prints the medians of each system, protocol and workload. Returns all turns, of which the first only warms up."""
    turns = {name: [] for name in contenders}
    for _ in range(1 + options.turns):
        for name, contender in contenders.items():
            os.sync()  # One system's unwritten pages must not slow the next one.
            others = [it[0] for it in contenders.values() if it is not contender]
            turns[name].append(run(options, *contender, options.seconds, others, **variables))
            bed.check_alive()

    print_medians({name: own[1:] for name, own in turns.items()})
    return turns


def print_medians(turns):
    """Each row after the first also has its ratios to that one."""
    first = next(iter(turns.values()))
    keys = [key for key in COLUMNS if key in first[0]]

    def cell(own, key):
        value, base = (statistics.median(it[key] for it in row) for row in (own, first))
        has_ratio = key in RATIOS and own is not first and base > 0
        return format(value, COLUMNS[key][1]) + (f" ({value / base:.2f} ×)" if has_ratio else "")

    print_header("", *(COLUMNS[key][0] for key in keys))
    for name, own in turns.items():
        print_row(name, *(cell(own, key) for key in keys))
    print()


def print_header(*titles):
    print()
    print_row(*titles)
    print("|---|" + "--:|" * (len(titles) - 1))


def print_row(*cells):
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


PARTS = {"rates": measure_rates, "outbox": measure_outbox, "million": measure_million, "stall": measure_stall}


def parse_options():
    parser = argparse.ArgumentParser("transactions.sh", None, __doc__, formatter_class=argparse.RawTextHelpFormatter)
    add, default = parser.add_argument, " (default: %(default)s)"
    add("program", type=absolute, help="Milonga's program")
    add("--parts", nargs="+", choices=PARTS, default=PARTS, metavar="PART", help="default: all")
    add("--seconds", type=float, default=5, help="of a turn" + default)
    add("--turns", type=int, default=3, help="for each row" + default)
    add("--before", type=absolute, metavar="PROGRAM", help="rates: another build, for plain puts and produces")
    add("--rate", type=int, default=500, help="outbox: orders a second" + default)
    add("--warm-up", type=float, default=240, metavar="SECONDS", help="outbox: of the JVMs" + default)
    add("--poll-ms", type=int, default=5, help="outbox: Debezium's poll.interval.ms" + default)
    add("--linger-ms", type=int, default=0, help="outbox: linger.ms of Debezium's producer" + default)
    add("--postgres", type=absolute, default=systems.find_postgres(), metavar="DIR", help="outbox: has initdb")
    add("--sends", type=int, default=1_000_000, help="million: all records" + default)
    add("--batch", type=int, default=10, help="million: records in a transaction" + default)
    add("--cache", type=absolute, default=systems.CACHE, metavar="DIR", help="as for compare.sh")

    options = parser.parse_args()
    if min(options.seconds, options.turns, options.rate, options.warm_up, options.poll_ms, options.batch) <= 0:
        parser.error("times and counts must be positive")
    if "outbox" in options.parts and not options.postgres:
        parser.error("PostgreSQL was not found: install it, give --postgres, or leave `outbox` out of --parts")
    return options


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options.load = generator.build(options.cache)

    for part in options.parts:
        PARTS[part](options)


if __name__ == "__main__":
    main()
