"""etcd's own robustness tests judge three machines under kills, pauses, partitions and power cuts. Needs root.

Their clients, their model of etcd and Porcupine are in the program of `etcd_robustness.go`. Each round has a new
cluster, since that model begins with an empty store, and few faults, since each lost answer doubles its search.
In the rounds with an isolated machine, the judge must also reject reads that are really stale.

    tests/clients/run.sh MILONGA etcd_robustness
"""

import argparse
import itertools
import json
import random
import subprocess
import time
from pathlib import Path

from harness import MIB, machine_faults
from harness.cluster import scratch_folder, spawn
from harness.disk import require_disks
from harness.machines import MachineCluster, address
from harness.network import Network, require_namespaces

FAULTS = {
    "kill": machine_faults.kill,
    "pause": machine_faults.pause,
    "isolation": machine_faults.isolation,
    "broken-link": machine_faults.broken_link,
    "power-cut": machine_faults.power_cut,
    "power-cut-of-all": lambda cluster, _: machine_faults.power_cut(cluster, *cluster.members),
}
FAULT_SECONDS, CALM_SECONDS = 4, 2
OPERATIONS_MIN = 300


def inject_faults(cluster, fault):
    """Hits the machine of the sequencer, and then any."""
    issuer = cluster.status()["sequencer"]["address"]
    first = next(it for it in cluster.members if issuer.startswith(f"{it.host}:"))
    for victim in first, random.choice(cluster.members):
        time.sleep(CALM_SECONDS + random.random())
        with FAULTS[fault](cluster, victim):
            time.sleep(FAULT_SECONDS)
        cluster.wait_until_healthy()
    time.sleep(CALM_SECONDS)


def judge_round(arguments, cluster, fault, traffic):
    endpoints = [address(it, "etcd") for it in cluster.members]
    command = [arguments.judge, f"-traffic={traffic}", f"-picture={cluster.home}/history.html"]
    command += ["-plant"] * (fault == "isolation") + endpoints
    with open(cluster.home / "judge.log", "w") as log:
        judge = spawn(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
    assert judge.stdout.readline() == "begun\n", "the judge did not start"

    inject_faults(cluster, fault)
    verdict = json.loads(judge.communicate(timeout=900)[0])
    print(f"{fault}, {traffic}, {cluster.writes}: {verdict}", flush=True)

    assert all(verdict[it] == "Success" for it in ["linearizability", "watches", "old_revisions"])
    assert verdict["answered"] >= OPERATIONS_MIN and verdict["events"] >= OPERATIONS_MIN
    assert fault != "isolation" or verdict["with_stale_reads"] == "Failure: illegal"
    cluster.verify()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("milonga", type=lambda path: Path(path).resolve())
    parser.add_argument("judge", help="the program of `build_go_client.sh FOLDER etcd_robustness`")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--repeat", type=int, default=1, help="rounds for each fault and kind of traffic")
    arguments = parser.parse_args()
    require_namespaces()
    require_disks()

    for _, fault in itertools.product(range(arguments.repeat), arguments.faults):
        for traffic, writes in zip(["etcd", "kubernetes"], random.sample(["parallel", "chain"], 2)):
            with scratch_folder("robustness") as folder, Network() as network:
                *machines, client = (network.add_machine() for _ in range(4))
                cluster = MachineCluster(arguments.milonga, folder, writes)
                with client.inside(), machine_faults.own_disks(cluster, machines, 256 * MIB), cluster:
                    cluster.form(machines)
                    cluster.wait_until_healthy()
                    judge_round(arguments, cluster, fault, traffic)


if __name__ == "__main__":
    main()
