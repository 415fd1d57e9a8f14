"""Three machines go from an older program to this one, back, and forward again, and then raise the feature level.

The soak's etcd and Kafka load runs all the time. No acknowledged write may be lost, repeated or out of order, and no
read may go back. Needs root. `deploy/upgrade.sh` leaves the program of the last release in
~/.cache/milonga-upgrade.

    MILONGA_OTHER_BUILD=OLD_MILONGA tests/clients/run.sh MILONGA upgrade
"""

import os
import sys

from scaling import Scenario, run_on_machines


def upgrade(cluster, machines):
    new, old = cluster.program, os.path.abspath(os.environ["MILONGA_OTHER_BUILD"])
    cluster.program = old
    scenario = Scenario(cluster, machines)
    cluster.join(machines[1:])
    scenario.check_healthy("three machines of the old program")

    for program in [new, old, new]:
        cluster.program = program
        for machine in machines:
            cluster.stop(machine)
            cluster.start(machine)
            scenario.check_healthy(f"{cluster.name(machine)} runs {program}")
            if program == new and machine != machines[-1]:
                check_refused(cluster, cluster.name(machines[-1]), "cluster", "upgrade")

    scenario.wait_until(lambda: "upgrade-ready" in cluster.run("cluster", "status"), "the advice to raise the level")
    before = cluster.status()["feature_level"]
    cluster.operate("cluster", "upgrade")
    assert cluster.status()["feature_level"] > before
    scenario.check_healthy("the level is raised")
    scenario.finish()

    cluster.program = old
    check_refused(cluster, "version", "log", "end")


def check_refused(cluster, reason, *arguments):
    done = cluster.attempt(*arguments)
    assert done.returncode != 0 and reason in done.stderr, done
    print(done.stderr, end="")


if __name__ == "__main__":
    if "MILONGA_OTHER_BUILD" not in os.environ:
        print("skipped: MILONGA_OTHER_BUILD names no older program")
        sys.exit(77)
    run_on_machines(upgrade, 3, __doc__)
