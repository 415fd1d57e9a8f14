"""Runs etcd, Kafka and native load on small disks, with kills and power cuts.

Fails if a client sees a wrong answer, a disk fills up, disk space, memory or descriptors grow, the cluster does not
recover by itself, or the disks were written over less often than demanded.
"""

import argparse
import os
import random
import sys
import traceback

from etcd_load import EtcdLoad
from faults import Faults
from harness import MIB
from harness.cluster import Cluster
from harness.disk import require_disks
from harness.etcd import Etcd
from harness.kafka import Kafka
from kafka_load import KafkaLoad
from levels import Levels, measure_process
from native_load import NativeLoad
from workers import Workers

SHARES = {EtcdLoad: 0.1, KafkaLoad: 0.6, NativeLoad: 0.3}
# Clients aim this much higher than demanded, since they write nothing during an outage.
RATE_MARGIN = 1.2


def parse_arguments():
    parser = argparse.ArgumentParser("run.sh", None, __doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("program", help="path of `milonga`")
    parser.add_argument("--seconds", type=int, default=3600, help="duration of the load")
    parser.add_argument("--overwrites", type=float, default=10, help="times that each disk is written over in an hour")
    parser.add_argument("--disk", type=int, default=512, metavar="MIB", help="size of a machine's disk")
    parser.add_argument("--chains", type=int, default=2, help="each adds three machines")
    parser.add_argument("--writes", choices=["parallel", "chain"], default="parallel", help="write mode")
    parser.add_argument("--pause", type=float, default=20, metavar="SECONDS", help="from a recovery to the next fault")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="determines the order of faults")
    return parser.parse_args()


def measure_processes(cluster):
    protocols = {it.name: it.protocol for it in cluster.front_ends}
    for name, pid, role, _ in cluster.processes().values():
        kind = protocols[name] if role == "front-end" else role
        yield from measure_process(kind, pid, cluster.directory(name) if name in cluster.disks else None)


def soak(cluster, arguments):
    capacity = arguments.chains * arguments.disk * MIB
    rate = RATE_MARGIN * arguments.overwrites * capacity / 3600
    workers = Workers()
    workers.say(f"seed {arguments.seed}, {rate / MIB:.1f} MiB/s, cluster in {cluster.home}")
    targets = {
        EtcdLoad: [Etcd(front_end, timeout=30) for front_end in cluster.serving("etcd")],
        KafkaLoad: Kafka(*cluster.serving("kafka")),
        NativeLoad: cluster,
    }
    loads = [load(targets[load], workers, share * rate) for load, share in SHARES.items()]
    faults, levels = Faults(cluster, workers, arguments.seed), Levels(lambda: measure_processes(cluster), workers)
    for load in loads:
        load.start()

    workers.sleep(min(arguments.pause, arguments.seconds))
    while workers.elapsed() < arguments.seconds:
        faults.inject_next(may_hit_all=workers.elapsed() < arguments.seconds / 4)
        workers.sleep(min(arguments.pause, arguments.seconds - workers.elapsed()))
    grown = levels.compare(arguments.seconds)

    # The last checks find only what was on the disks.
    cluster.check_alive()
    faults.cut_all_power()
    cluster.wait_until_healthy(300, workers.sleep)
    workers.stop()
    for load in loads:
        load.finish()
        load.check()
    cluster.verify()
    cluster.check_alive()

    workers.show_counts(loads)
    overwrites = workers.counts["bytes"] / capacity
    workers.say(f"the histories are sound; acknowledged records were {overwrites:.1f} times the size of the disks")
    assert overwrites >= arguments.overwrites * arguments.seconds / 3600, "too little was written"
    levels.judge(grown, arguments.seconds)


def main():
    arguments = parse_arguments()
    require_disks()
    shape = {"machines": 3 * arguments.chains, "etcd": 2, "kafka": 2, "http": 2}
    founding = ["--writes", arguments.writes]
    try:
        with Cluster(arguments.program, **shape, disk_bytes=arguments.disk * MIB, founding=founding) as cluster:
            soak(cluster, arguments)
    except BaseException:
        traceback.print_exc()
        sys.stdout.flush()
        # The threads of the clients are still running, and their libraries would wait for them.
        os._exit(1)


if __name__ == "__main__":
    main()
