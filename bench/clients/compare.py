"""Compares Milonga with Apache Kafka, etcd and PostgreSQL: the same clients, three nodes each, in turns.

bench/README.md describes the workloads and the method.
"""

import argparse
import dataclasses
import json
import os
import platform
import re
import shutil
import signal
import statistics
import subprocess
import sys
import time
import traceback
from pathlib import Path

import generator
import plot
import systems
from systems import output
from workloads import CURVE_CLIENTS, CURVES, GROUPS, is_supported, measure, sync_files

PEERS = {"kafka": ["kafka", "kafka-sync"], "etcd": ["etcd", "postgres"]}
BUILDS = ["milonga", "before"]
FRONT_ENDS = {"kafka": ["kafka"], "etcd": ["etcd"], "mixed": ["kafka", "etcd"]}
COLUMNS = {
    "rate": ("per second", ",.0f"),
    "p50": ("p50 ms", ".2f"),
    "p99": ("p99 ms", ".1f"),
    "cpu": ("server CPU µs", ",.1f"),
    "memory": ("resident MB", ",.0f"),
    "idle": ("idle systems, % of a core", ".0f"),
}
WARM_UP_SHARES = {"produce-100": 0.25, "transaction": 0.25, "produce-one": 0.5}
# These run other code of Kafka, so each gets a warm-up of its own.
CONSUMERS = ["commit-100", "replay-small", "tail-10-groups", "share-50"]
FREE_BYTES_MIN = 5e9


def parse_options():
    parser = argparse.ArgumentParser(prog="compare.sh", description=__doc__)
    workloads, names = sum(GROUPS.values(), []), sum(PEERS.values(), BUILDS)
    add, choice = parser.add_argument, {"nargs": "+", "metavar": "NAME", "help": "default: all of %(choices)s"}
    add("milonga", type=absolute, help="the program")
    add("--before", type=absolute, metavar="PROGRAM", help="another build, which takes the same turns")
    add("--writes", choices=["chain", "parallel"], default="parallel", help="default: %(default)s")
    add("--nodes", type=int, choices=[3, 6], default=3, help="of Milonga and Kafka; default: %(default)s")
    add("--workloads", choices=workloads, default=workloads, **choice)
    add("--systems", choices=names, **choice)
    add("--seconds", type=float, default=3, help="of a turn, halved for curves and appends; default: %(default)s")
    add("--turns", type=int, default=3, help="default: %(default)s")
    add("--curve-turns", type=int, default=1, metavar="TURNS", help="for each point of a curve; default: %(default)s")
    add("--warm-up", type=float, default=240, metavar="SECONDS", help="of Kafka's JVMs; default: %(default)s")
    add("--cache", type=absolute, default=systems.CACHE, metavar="DIR", help="keeps Kafka, etcd and the load generator")
    add(
        "--postgres",
        type=absolute,
        default=systems.find_postgres(),
        metavar="DIR",
        help="has initdb; default: %(default)s",
    )
    add("--json", type=absolute, metavar="FILE", help="gets the results, with every turn")
    add("--plot", type=absolute, metavar="DIR", help="gets an SVG for each curve")
    options = parser.parse_args()
    options.systems = options.systems or [it for it in names if it != "before" or options.before]
    if min(options.seconds, options.turns, options.curve_turns) <= 0 or options.warm_up < 0:
        parser.error("times and turns must be positive")
    if ("before" in options.systems) != bool(options.before):
        parser.error("the system `before` and --before need each other")
    if "postgres" in participants(options, "etcd") and not options.postgres:
        parser.error("PostgreSQL was not found: install it, give --postgres, or leave it out of --systems")
    if options.plot and not CURVES.keys() & options.workloads:
        parser.error(f"--plot needs the workload {' or '.join(CURVES)}")
    return options


def absolute(path):
    return Path(path).resolve()


def chosen(options, group):
    return [it for it in GROUPS[group] if it in options.workloads]


def participants(options, group):
    names = [it for it in PEERS.get(group, []) + BUILDS if it in options.systems]
    return [name for name in names if any(is_supported(it, name) for it in chosen(options, group))]


def describe(options):
    """Returns the machine, the method and the versions. Installs the peers, so that no download follows a measurement."""
    names = {name for group in GROUPS for name in participants(options, group)}
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE") / 1e9
    disk = output("df", "--output=fstype", os.environ.get("TMPDIR", "/var/tmp")).split()[-1]
    modules = re.findall(r"dep\t(\S+(?:franz-go|client/v3|pq))\t(\S+)", output("go", "version", "-m", options.load))
    facts = {
        "date": time.strftime("%F %R %Z"),
        "machine": f"{len(os.sched_getaffinity(0))} cores of {model[1] if model else platform.machine()}, {memory:.0f} GB, "
        f"Linux {platform.release()}, {disk}, load average {os.getloadavg()[0]:.1f} at the start",
        "method": f"{options.turns} turns of {options.seconds:g} s, {options.nodes} nodes, {options.writes} writes; "
        f"curves have {options.curve_turns}; curves and appends take half the time",
        "clients": ", ".join(map(" ".join, modules)),
    }
    for name in filter(names.__contains__, BUILDS):
        facts[name] = f"{output(getattr(options, name), '--version')} ({getattr(options, name).name})"
    if names.intersection(PEERS["kafka"]):
        systems.kafka_jars(options.cache)
        facts["kafka"] = (
            f"{systems.KAFKA} on {output('java', '--version').splitlines()[0]}, warmed up for {options.warm_up:g} s"
        )
    if "etcd" in names:
        facts["etcd"] = output(systems.etcd_program(options.cache), "--version").split()[2]
    if "postgres" in names:
        facts["postgres"] = output(options.postgres / "postgres", "--version")
    return facts


def start_group(options, group, bed):
    names, running = participants(options, group), {}
    if set(names).intersection(PEERS["kafka"]):
        running["kafka"] = systems.start_kafka(bed, systems.kafka_jars(options.cache), options.nodes)
        running["kafka-sync"] = dataclasses.replace(running["kafka"], settings=("flush.messages=1",))
    if "etcd" in names:
        running["etcd"] = systems.start_etcd(bed, systems.etcd_program(options.cache))
    if "postgres" in names:
        running["postgres"] = systems.start_postgres(bed, options.postgres)
    writes = "chain" if group == "chain" else options.writes
    for name in filter(names.__contains__, BUILDS):
        protocols = FRONT_ENDS.get(group, [])
        running[name] = systems.start_milonga(bed, getattr(options, name), writes, protocols, options.nodes)
    time.sleep(10 if group in PEERS else 2)  # Servers that have just started still prepare their files.
    if "kafka" in running and options.warm_up:  # Three JVMs on few cores compile for minutes.
        for workload, share in WARM_UP_SHARES.items():
            measure(options.load, workload, running["kafka"], options.warm_up * share)
        for workload in filter(options.workloads.__contains__, CONSUMERS):
            measure(options.load, workload, running["kafka"], options.warm_up / 4)
    return {name: running[name] for name in names}


def take_turn(options, bed, running, workload, seconds, clients=1):
    turn = {}
    for name, system in running.items():
        if is_supported(workload, name):
            bed.check_alive()
            assert shutil.disk_usage(bed.folder).free > FREE_BYTES_MIN, (
                "the disk is nearly full: use fewer seconds or turns"
            )
            turn[name] = measure(options.load, workload, system, seconds, running.values(), clients)
    return turn


def summarise(label, turns):
    """Prints and returns the medians of each system."""
    rows = {}
    for name, first in turns[0].items():
        own = [turn[name] for turn in turns]
        row = {key: statistics.median(it[key] for it in own) for key in first if first[key] is not None}
        cells = [format(row[key], form) if key in row else "" for key, (_, form) in COLUMNS.items()]
        beside = f", {row['other_rate']:,.0f} records a second" if "other_rate" in row else ""
        print(f"| {label}{beside} | {name} | {' | '.join(cells)} |", flush=True)
        rows[name] = row | {"turns": own}
    return rows


def trace_curves(options, bed, running, workload):
    curves = {}
    for clients in CURVE_CLIENTS:
        turns = [
            take_turn(options, bed, running, workload, options.seconds / 2, clients) for _ in range(options.curve_turns)
        ]
        for name, row in summarise(f"{workload}, {clients}", turns).items():
            curves.setdefault(name, {})[clients] = row
    if options.plot:
        title = f"{workload.removesuffix('-curve').title()}, 128 B, three copies: latency against load"
        write(options.plot / f"{workload}.svg", plot.draw(title, curves))
    return curves


def run_group(options, group, bed):
    """Prints a table, and yields each workload with its results."""
    print(f"\n| workload | system | {' | '.join(title for title, _ in COLUMNS.values())} |")
    print("|---|---|" + "--:|" * len(COLUMNS), flush=True)
    if group == "disk":
        turns = [{"disk": sync_files(bed.folder, options.seconds)} for _ in range(options.turns)]
        yield "disk", summarise("MB synced to each of three files", turns)
        return
    running = start_group(options, group, bed)
    for workload in chosen(options, group):
        if workload in CURVES:
            yield workload, trace_curves(options, bed, running, workload)
            continue
        is_warm = workload.endswith("-cold") and workload.removesuffix("-cold") in options.workloads
        if group in FRONT_ENDS and not is_warm:
            take_turn(options, bed, running, workload, 2 * options.seconds)
        seconds = options.seconds if group in FRONT_ENDS else options.seconds / 2
        turns = [take_turn(options, bed, running, workload, seconds) for _ in range(options.turns)]
        yield workload, summarise(workload, turns)


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)


def main():
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    options.load = generator.build(options.cache)
    facts, results, failed = describe(options), {}, []
    print("\n".join(f"- {name}: {fact}" for name, fact in facts.items()))
    for group in GROUPS:
        if not (chosen(options, group) if group == "disk" else participants(options, group)):
            continue
        try:
            with systems.Testbed() as bed:
                for workload, rows in run_group(options, group, bed):
                    results[workload] = rows
                    if options.json:
                        write(options.json, json.dumps({"run": facts, "results": results}, indent=1))
        except AssertionError, OSError, subprocess.SubprocessError:  # The other groups do not depend on this one.
            traceback.print_exc()
            failed.append(group)
    if failed:
        sys.exit(f"incomplete groups of workloads: {', '.join(failed)}")


if __name__ == "__main__":
    main()
