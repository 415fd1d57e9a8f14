"""Compares a front end with one thread and one with several, in turns, each on a cluster with three replicas.

The front ends are processes of their own, since their threads are measured.
`list-json` reads 1,000 keys at a time through etcd's JSON gateway, and leaves nearly all the work to the front end.
"""

import argparse
import os
import statistics
import time

from generator import build, cpu_seconds, load
from harness.cluster import Cluster

WORKLOADS = {"list-json": "etcd", "put-100-conns": "etcd", "produce-100": "kafka"}


def measure(options, workload, cluster):
    """Returns the rate, and the cores that the process and its busiest thread have used."""
    (front_end,) = cluster.serving(WORKLOADS[workload])
    pid = cluster.pid(front_end.name)
    with load(options.load, workload, front_end.address, options.seconds) as result:
        threads = [f"{pid}/task/{it}" for it in os.listdir(f"/proc/{pid}/task")]
        before, start = {it: cpu_seconds([it]) for it in threads}, time.monotonic()
    cores = [
        (cpu_seconds([it]) - before[it]) / (time.monotonic() - start) for it in threads if os.path.exists(f"/proc/{it}")
    ]
    return result["rate"], sum(cores), max(cores)


def main():
    parser = argparse.ArgumentParser(prog="threads.sh", description=__doc__)
    parser.add_argument("milonga")
    parser.add_argument("--threads", type=int, default=2, choices=range(2, 65), metavar="N")
    parser.add_argument("--seconds", type=float, default=1.5, help="of one measurement")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--load", help="the program that clients/build.sh has made; default: build it now")
    options = parser.parse_args()
    with Cluster(options.milonga) as single, Cluster(options.milonga) as several:
        options.load = options.load or build(single.home)
        clusters = {1: single, options.threads: several}
        for threads, cluster in clusters.items():
            for protocol in "kafka", "etcd":
                cluster.add_front_end(protocol, "--threads", str(threads))
        print(
            "| workload | threads | per second | cores of the front end | of its busiest thread |\n|---|--:|--:|--:|--:|"
        )
        for workload in WORKLOADS:
            turns = [[measure(options, workload, it) for it in clusters.values()] for _ in range(options.turns)]
            for threads, own in zip(clusters, zip(*turns)):
                rate, cores, busiest = map(statistics.median, zip(*own))
                print(f"| {workload} | {threads} | {rate:,.0f} | {cores:.2f} | {busiest:.2f} |", flush=True)


if __name__ == "__main__":
    main()
