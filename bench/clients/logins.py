"""Compares a cluster without users and one with logins and 10,000 grants, the latter also under a flood of wrong passwords.

Both have three replicas, and take turns. Results are medians of the turns, and ratios are medians of each turn's ratio.
In the case `unchecked token`, etcd's clients send a token to the cluster without users: that shows what carrying it costs.
The exit code is 1 if a target is missed.
"""

import argparse
import contextlib
import statistics
import sys

from generator import build, cpu_seconds, load
from harness.cluster import Cluster

WORKLOADS = {"produce-100": "kafka", "put-256": "etcd", "get-256": "etcd", "produce-one": "kafka", "put-one": "etcd"}
RATE_RATIO_MIN, P99_RATIO_MAX = 0.95, 2
GRANTS, USERS, PASSWORD = 10_000, 10, "correct-horse"


def add_users(cluster):
    """The measured user has all grants, on names around those that it uses. The flood tries these users, and unknown ones."""
    for number in range(USERS):
        cluster.attempt("user", "add", f"user-{number}", "--password-stdin", stdin=PASSWORD).check_returncode()
    cluster.run("user", "grant", "user-0", "write", "--topic", "produce-*")
    for flag, name in ("--topic", "produce{}"), ("--key", "key-{}"):
        cluster.run(
            "user", "grant", "user-0", "write", *(f"{flag}={name.format(number)}" for number in range(GRANTS // 2))
        )


def measure(options, workload, cluster, login="", is_flooded=False):
    (front_end,) = cluster.serving(WORKLOADS[workload])
    pids = [it.pid for it in cluster.processes().values()]
    flood = load(options.load, f"flood-{front_end.protocol}", front_end.address, options.seconds + 120)
    with flood if is_flooded else contextlib.nullcontext({"rate": 0}) as refusals:
        with load(options.load, workload, front_end.address, options.seconds, login=login) as result:
            before = cpu_seconds(pids)
        result["cpu"] = (cpu_seconds(pids) - before) * 1e6 / result["count"]
    return result | {"refusals": refusals["rate"]}


def compare(options, workload, cases):
    """Prints a row for each case. Returns true if both targets are met."""
    for name in "no logins", "logins":
        measure(options, workload, *cases[name])
    orders = [list(cases)[:: (-1) ** turn] for turn in range(options.turns)]
    turns = [{name: measure(options, workload, *cases[name]) for name in order} for order in orders]
    rates = [it["logins"]["rate"] / it["no logins"]["rate"] for it in turns]
    delays = [it["flood"]["p99"] / it["logins"]["p99"] for it in turns]
    for name in cases:
        ratio = (
            f"p99 {spread(delays)}"
            if name == "flood"
            else spread([it[name]["rate"] / it["no logins"]["rate"] for it in turns])
        )
        row = {key: statistics.median(it[name][key] for it in turns) for key in turns[0][name]}
        cells = "{rate:,.0f} | {cpu:,.1f} | {p99:.2f} | {refusals:.0f}".format(**row)
        print(f"| {workload} | {name} | {cells} | {ratio} |", flush=True)
    return statistics.median(rates) >= RATE_RATIO_MIN and statistics.median(delays) <= P99_RATIO_MAX


def spread(ratios):
    return f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main():
    parser = argparse.ArgumentParser(prog="logins.sh", description=__doc__)
    parser.add_argument("milonga")
    parser.add_argument(
        "--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS)[:3], help="default: the first three"
    )
    parser.add_argument("--seconds", type=float, default=1.5, help="of one measurement")
    parser.add_argument("--turns", type=int, default=7)
    parser.add_argument("--load", help="the program that clients/build.sh has made; default: build it now")
    options = parser.parse_args()
    with Cluster(options.milonga, kafka=1, etcd=1) as plain, Cluster(options.milonga, kafka=1, etcd=1) as guarded:
        options.load = options.load or build(plain.home)
        add_users(guarded)
        # Both restart, since that can move the sequencer away from the machine of the front ends.
        for cluster, flags in (plain, []), (guarded, ["--require-login"]):
            for front_end in cluster.front_ends:
                front_end.restart(*flags)
            cluster.wait_until_healthy()
        login = f"user-0:{PASSWORD}"
        cases = {
            "no logins": [plain],
            "unchecked token": [plain, "t" * 43],
            "logins": [guarded, login],
            "flood": [guarded, login, True],
        }
        print(
            "| workload | case | per second | server CPU µs | p99 ms | wrong passwords per second | rate to `no logins`; p99 to `logins` |"
        )
        print("|---|---|--:|--:|--:|--:|---|")
        missed = [it for it in options.workloads if not compare(options, it, cases)]
    if missed:
        sys.exit(f"below {RATE_RATIO_MIN} of the rate, or above {P99_RATIO_MAX} times the p99: {', '.join(missed)}")


if __name__ == "__main__":
    main()
