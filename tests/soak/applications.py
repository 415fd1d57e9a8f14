"""Runs real applications on five machines with small disks, TLS, logins and an archive, with a fault each minute.

No operator helps: a machine is only started again. Fails if an application loses or repeats anything, if memory,
descriptors or disk space grow, or if the cluster does not end up healthy. Prints the share of seconds with a write.
"""

import argparse
import base64
import contextlib
import os
import random
import shutil
import sys
import traceback
from pathlib import Path

from application_loads import History, Kubernetes, Orders, PutProbe, WordCount
from harness import MB, MIB, machine_faults
from harness.backups import SeaweedFs
from harness.cluster import scratch_folder
from harness.disk import require_disks
from harness.etcd import Etcd
from harness.kafka import SHORT_TIMEOUTS, Kafka, login_settings
from harness.machines import MachineCluster, address, front_ends
from harness.network import Network, require_namespaces
from kafka_load import KafkaLoad
from levels import Levels, measure_process
from workers import Workers

MACHINES = 5
# A restart would hide a leak, so the process of the first machine is never ended.
EVERYONE, MORTAL = slice(None), slice(1, None)
# Each fault, with the machines that it may hit, and the number of its victims.
MACHINE_FAULTS = {
    "pause": (machine_faults.pause, EVERYONE, 1),
    "isolation": (machine_faults.isolation, EVERYONE, 1),
    "broken-link": (machine_faults.broken_link, EVERYONE, 1),
    "kill": (machine_faults.kill, MORTAL, 1),
    "stop": (machine_faults.stop, MORTAL, 1),
    "power-cut": (machine_faults.power_cut, MORTAL, 1),
    "power-cut-of-two": (machine_faults.power_cut, MORTAL, 2),
    "pause-then-isolation": (machine_faults.pause_then_isolation, EVERYONE, 2),
}
STORE_OUTAGE = "store-outage"
FAULTS = [*MACHINE_FAULTS, STORE_OUTAGE]
GRANTS = {
    # Its compactions need the role `root`.
    "apiserver": "admin",
    "probe": "write --key /probe",
    "shop": "write --key /stock/* --key /shipped/* --topic orders --group shipping --group reader",
    "streams": "admin --topic word* --topic counts --group word-count --group reader --transactional-id word-count*",
    "history": "write --topic history --group reader",
    "bulk": "admin --topic * --group * --transactional-id soak",
}


class Site:
    """The cluster with its users, as the applications see it."""

    def __init__(self, cluster, client, arguments):
        self.cluster, self.client, self.programs, self.jars = cluster, client, arguments.programs, arguments.jars
        self.password, self.environment = os.urandom(12).hex(), dict(os.environ)

        certs = cluster.directory(cluster.members[0]) / "certs"
        for user, grants in GRANTS.items():
            added = cluster.attempt("user", "add", user, "--password-stdin", stdin=self.password)
            assert added.returncode == 0, added
            cluster.run("user", "grant", user, *grants.split())
            cluster.run("certs", "issue", "--dir", certs, "--role", "user", "--name", user)

        # Clients need their files while that machine has no power.
        self.authority = shutil.copytree(certs, cluster.home / "certs") / "ca.pem"
        self.workers = Workers()

    def addresses(self, protocol):
        return [address(it, protocol) for it in self.cluster.members]

    def certificate(self, user):
        return [self.authority.with_name(it) for it in ["ca.pem", f"{user}.pem", f"{user}.key"]]

    def etcd_clients(self, user, timeout):
        return [Etcd(it, timeout, self.certificate(user)) for it in front_ends(self.cluster.members, "etcd")]

    def kafka(self, user):
        settings = SHORT_TIMEOUTS | login_settings(self.authority, user, self.password)
        return Kafka(*front_ends(self.cluster.members, "kafka"), settings=settings)

    def folder(self, name):
        (self.cluster.home / name).mkdir()
        return self.cluster.home / name


@contextlib.contextmanager
def store_outage(store):
    store.kill()
    yield
    store.start()


def plan_faults(cluster, store, chance, names):
    """Yields names, victims and faults. Each of `names` occurs before one is repeated."""
    while True:
        for name in chance.sample(names, len(names)):
            if name == STORE_OUTAGE:
                yield name, "SeaweedFS", store_outage(store)
                continue
            fault, candidates, count = MACHINE_FAULTS[name]
            victims = chance.sample(cluster.members[candidates], count)
            yield name, ", ".join(map(cluster.name, victims)), fault(cluster, *victims)


def inject_faults(cluster, store, workers, arguments):
    chance = random.Random(arguments.seed)
    starts = range(arguments.interval, arguments.seconds, arguments.interval)
    for start, (name, victims, fault) in zip(starts, plan_faults(cluster, store, chance, arguments.faults)):
        workers.sleep(start - workers.elapsed())
        cluster.check_alive()

        seconds = chance.choice(arguments.fault_seconds)
        workers.say(f"{name} for {seconds} s: {victims}")
        workers.count(f"faults: {name}")
        with fault:
            workers.sleep(seconds)
    workers.sleep(arguments.seconds - workers.elapsed())


def measure_machines(cluster):
    for process in cluster.processes().values():
        yield from measure_process("machine", process.pid, cluster.home / process.name)


def soak(cluster, client, store, arguments):
    cluster.run("archive", "enable", "s3://backups/soak", "--encrypt", "--keep", "10m")
    # Threads and processes that begin from here on inherit this. Machines do not, since the runner starts them.
    os.nice(arguments.nice)
    site = Site(cluster, client, arguments)
    workers = site.workers
    bulk = KafkaLoad(site.kafka("bulk"), workers, arguments.megabytes * MB / 2)
    history = History(site, arguments.megabytes * MB / 2)
    loads = [WordCount(site), PutProbe(site), Kubernetes(site), Orders(site), bulk, history]

    workers.begin()
    workers.say(f"seed {arguments.seed}, cluster in {cluster.home}")
    levels = Levels(lambda: measure_machines(cluster), workers)
    for load in loads:
        load.start()
    inject_faults(cluster, store, workers, arguments)
    grown = levels.compare(arguments.seconds)
    workers.show_availability(arguments.seconds)

    # The last checks find only what was on the disks.
    with machine_faults.power_cut(cluster, *cluster.members):
        workers.say("power cut of everything")
    cluster.wait_until_healthy()
    workers.stop()
    bulk.finish()
    for load in loads:
        load.check()
        workers.say(f"{type(load).__name__} has lost and repeated nothing")
    cluster.verify()
    cluster.run("archive", "verify", "--deadline", "10m")
    cluster.check_alive()

    workers.show_counts(loads)
    levels.judge(grown, arguments.seconds)


def parse_arguments():
    formatter = argparse.ArgumentDefaultsHelpFormatter
    parser = argparse.ArgumentParser("applications.sh", None, __doc__, formatter_class=formatter)
    parser.add_argument("program", type=lambda path: Path(path).resolve(), help="path of `milonga`")
    parser.add_argument("--programs", type=Path, required=True, help="folder with kube-apiserver, kubectl and weed")
    parser.add_argument("--jars", type=Path, required=True, help="folder with the jars of Kafka Streams")
    parser.add_argument("--seconds", type=int, default=7200, help="duration of the load")
    parser.add_argument("--interval", type=int, default=60, metavar="SECONDS", help="from one fault to the next")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS, metavar="NAME", help="kinds of faults")
    parser.add_argument("--fault-seconds", nargs="+", type=int, default=[1, 5, 15, 30], help="their possible durations")
    parser.add_argument("--disk", type=int, default=512, metavar="MIB", help="size of a machine's disk")
    parser.add_argument("--megabytes", type=float, default=0.5, help="bulk load per second; half is kept forever")
    parser.add_argument("--nice", type=int, default=10, help="niceness of the applications, which share the cores")
    parser.add_argument("--writes", choices=["parallel", "chain"], default="parallel", help="write mode")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="determines the order of faults")
    return parser.parse_args()


def main():
    arguments = parse_arguments()
    require_namespaces()
    require_disks()
    try:
        with contextlib.ExitStack() as stack:
            home, network = stack.enter_context(scratch_folder("applications")), stack.enter_context(Network())
            *machines, client = (network.add_machine() for _ in range(MACHINES + 1))
            stack.enter_context(client.inside())

            (home / "store").mkdir()
            store = stack.enter_context(SeaweedFs(arguments.programs, home / "store", client.host))
            (home / "archive.key").touch(0o600)
            (home / "archive.key").write_bytes(base64.b64encode(os.urandom(32)))
            os.environ["MILONGA_BACKUP_KEY_FILE"] = str(home / "archive.key")

            cluster = MachineCluster(arguments.program, home, arguments.writes, ["--require-login"])
            stack.enter_context(machine_faults.own_disks(cluster, machines, arguments.disk * MIB))
            stack.enter_context(cluster).form(machines)
            cluster.wait_until_healthy()
            soak(cluster, client, store, arguments)
    except BaseException:
        traceback.print_exc()
        sys.stdout.flush()
        # The threads of the clients are still running, and their libraries would wait for them.
        os._exit(1)


if __name__ == "__main__":
    main()
