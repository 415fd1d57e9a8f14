"""Kubernetes' own tests of its storage in etcd, unchanged. kubernetes_storage/ replaces the server that they embed.

With --kills, sequencers, log units and layout servers die in turn. Front ends stay: the tests repeat no request, so a
broken connection fails them with any server. kubernetes.sh kills front ends, too.
"""

import argparse
import itertools
import os
import re
import subprocess

from harness.cluster import Cluster, spawn

TESTS = 78
# It allows a compaction 100 ms, which is less than a failover takes.
SKIP_WITH_KILLS = "-test.skip=^TestCompact$"
SECONDS_BETWEEN_KILLS = 3


def has_ended(process, seconds):
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        return False
    return True


def kill_servers_during(tests, cluster):
    for kills, name in enumerate(itertools.cycle(cluster.servers())):
        if has_ended(tests, SECONDS_BETWEEN_KILLS):
            return kills
        cluster.kill([name])
        cluster.restart([name])
        cluster.wait_until_healthy()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("milonga")
    parser.add_argument("tests", help="the compiled tests")
    parser.add_argument("--kills", action="store_true")
    options = parser.parse_args()
    flags, expected = ([SKIP_WITH_KILLS], TESTS - 1) if options.kills else ([], TESTS)
    with Cluster(options.milonga) as cluster:
        variables = os.environ | {"MILONGA": options.milonga, "MILONGA_CLUSTER": str(cluster.cluster_file())}
        output = cluster.home / "tests.log"
        with open(output, "w") as log:
            tests = spawn(
                [options.tests, "-test.v", "-test.timeout=15m", *flags], env=variables, stdout=log, stderr=log
            )
        kills = kill_servers_during(tests, cluster) if options.kills else 0
        tests.wait()
        report = output.read_text(errors="replace")
        passed = len(re.findall(r"^--- PASS", report, re.MULTILINE))
        print(
            *re.findall(r"--- (?:FAIL|SKIP).*", report), f"{passed} of {expected} passed, with {kills} kills", sep="\n"
        )
        assert (tests.returncode, passed) == (0, expected), "see tests.log"
        assert not options.kills or kills >= len(cluster.servers()), "some servers were never killed"
        cluster.verify()


main()
