"""A cluster grows from one machine to three and six, and shrinks to three, under the soak's etcd and Kafka load.

On the way one machine loses its power and returns, one stays dead, the first one is removed, and joins meet a
firewall. No acknowledged write may be lost, repeated or out of order, and no read may go back. Needs root.

    tests/clients/run.sh MILONGA scaling_parallel scaling_chain
"""

import argparse
import os
import sys
import traceback
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "soak"))

from etcd_load import EtcdLoad
from harness import MB, wait_until
from harness.cluster import scratch_folder
from harness.etcd import Etcd
from harness.kafka import SHORT_TIMEOUTS, Kafka
from harness.machines import PORTS, MachineCluster, front_ends
from harness.network import Network, require_namespaces
from kafka_load import KafkaLoad
from workers import Workers

BYTES_PER_SECOND = 0.1 * MB
# The load goes on for this time after each step.
STEP_SECONDS = 4
REBUILD_AFTER_SECONDS = 10
REFUSAL_SECONDS_MAX = 90
COPIES = 3


class Scenario:
    def __init__(self, cluster, machines):
        self.cluster, self.workers, self.read_revision = cluster, Workers(), 0
        cluster.form(machines[:1])
        self.etcd = EtcdLoad(self.etcd_clients(), self.workers, BYTES_PER_SECOND)
        kafka = Kafka(*front_ends(machines, "kafka"), settings=SHORT_TIMEOUTS)
        self.loads = [self.etcd, KafkaLoad(kafka, self.workers, BYTES_PER_SECOND)]
        for load in self.loads:
            load.start()
        self.workers.repeat(0.1, self.read)

    def etcd_clients(self):
        return [Etcd(front_end, timeout=5) for front_end in front_ends(self.cluster.members, "etcd")]

    def read(self):
        known = max(self.read_revision, self.etcd.acknowledged)
        self.read_revision = self.etcd.call(lambda client: client.range(key=b"leader")).header.revision
        assert self.read_revision >= known, f"a read went back from revision {known} to {self.read_revision}"

    def wait_until(self, condition, what):
        return wait_until(lambda: self.workers.sleep(0) or condition(), 120, what)

    def check_progress(self, step):
        """Both kinds of writes must go on in this state of the cluster."""

        def acknowledged():
            return self.etcd.acknowledged, self.loads[1].topics[0].acknowledged

        self.workers.say(step)
        before = acknowledged()
        self.workers.sleep(STEP_SECONDS)
        self.wait_until(lambda: all(now > then for now, then in zip(acknowledged(), before)), f"writes after: {step}")
        self.cluster.check_alive()

    def check_healthy(self, step):
        self.etcd.clients = self.etcd_clients()
        self.cluster.wait_until_healthy(120)
        status, members = self.cluster.status(), self.cluster.members
        shares = {machine["name"]: machine["share_percent"] for machine in status["machines"]}
        assert shares.keys() == set(map(self.cluster.name, members)) and all(shares.values()), shares
        assert is_replicated(status, members), status["segments"]
        self.check_progress(f"{step}; shares in %: {shares}")

    def check_only_issue(self, dead):
        issues = self.wait_until(self.cluster.status, "the status")["issues"]
        assert [(it["code"], it["subject"]) for it in issues] == [("machine-down", self.cluster.name(dead))], issues

    def cut_power(self, machine):
        self.cluster.cut_power(machine)
        self.check_progress(f"{self.cluster.name(machine)} has lost its power")
        self.check_only_issue(machine)

    def wait_for_rebuild(self, dead):
        self.wait_until(lambda: is_replicated(self.cluster.status(), self.cluster.running()), "the rebuild")
        self.check_only_issue(dead)
        self.check_progress(f"the share of {self.cluster.name(dead)} is rebuilt")

    def remove(self, machine):
        """Cuts its power afterwards, since the cluster must not need it any more."""
        self.cluster.remove(machine)
        if machine in self.cluster.started:
            self.cluster.cut_power(machine)
        self.check_healthy(f"{self.cluster.name(machine)} is removed")

    def check_blocked_join(self, machine, direction):
        cluster = self.cluster
        with machine.udp_blocked(direction, PORTS["milonga"]):
            cluster.launch(machine, "--join", cluster.token())
            code = int(cluster.end("wait", machine, REFUSAL_SECONDS_MAX))
        error = cluster.log(machine).read_text().splitlines()[-1]
        assert code != 0 and "ready" not in cluster.log(machine).with_suffix(".out").read_text(), error
        assert error.startswith("error:") and "UDP" in error and f":{PORTS['milonga']}" in error, error
        self.check_progress(f"UDP {direction} {cluster.name(machine)} is blocked: {error}")

    def finish(self):
        self.workers.stop()
        for load in self.loads:
            load.finish()
            load.check()
        self.cluster.verify()
        self.cluster.wait_until_healthy(60)
        self.workers.say(f"the histories are sound: {dict(self.workers.counts)}")


def is_replicated(status, machines):
    """Tells whether each chain has all its copies, on different ones of these machines."""
    if not status:
        return False
    hosts = {unit["name"]: unit["address"].partition(":")[0] for unit in status["units"]}
    allowed = {machine.host for machine in machines}
    chains = (chain for segment in status["segments"] for chain in segment["chains"])
    return all(len(set(map(hosts.get, chain)) & allowed) >= min(COPIES, len(machines)) for chain in chains)


def scale(cluster, machines):
    first, second, third, fourth, fifth, sixth, late = machines
    scenario = Scenario(cluster, machines)
    scenario.check_healthy("one machine")
    cluster.join([second, third])
    scenario.check_healthy("three machines")

    scenario.cut_power(second)
    second.power_on()
    cluster.start(second)
    scenario.check_healthy("it is back")

    scenario.check_blocked_join(fourth, "from")
    scenario.check_healthy("the cluster has not noticed it")
    # This one gets as far as being listed. Both must be able to join once the firewall is open.
    scenario.check_blocked_join(fifth, "to")
    scenario.check_only_issue(fifth)
    cluster.join([fourth, fifth, sixth])
    scenario.check_healthy("six machines")

    cluster.operate("cluster", "set", f"rebuild-after={REBUILD_AFTER_SECONDS}s")
    scenario.cut_power(third)
    scenario.wait_for_rebuild(third)
    scenario.remove(third)

    scenario.remove(first)
    cluster.join([late])
    scenario.check_healthy("a machine has joined without the first one")
    scenario.remove(second)
    scenario.remove(fifth)
    scenario.finish()


def run_on_machines(test, count, description):
    """Reads the command line, and calls `test` with a cluster that is not formed yet, and `count` machines."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("milonga", type=lambda path: Path(path).resolve())
    parser.add_argument("--writes", choices=["parallel", "chain"], default="parallel", help="write mode")
    parser.add_argument("--keep", action="store_true", help="keeps the logs after a success, too")
    arguments = parser.parse_args()
    require_namespaces()
    try:
        with scratch_folder(test.__name__, arguments.keep) as folder, Network() as network:
            *machines, client = (network.add_machine() for _ in range(count + 1))
            with client.inside():
                test(MachineCluster(arguments.milonga, folder, arguments.writes), machines)
    except BaseException:
        traceback.print_exc()
        sys.stdout.flush()
        # The threads of the clients are still running, and their libraries would wait for them.
        os._exit(1)


if __name__ == "__main__":
    run_on_machines(scale, 7, __doc__)
