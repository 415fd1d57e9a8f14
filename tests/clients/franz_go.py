"""franz-go's own tests of its package `kgo` run on three front ends. Each must pass, or be listed here with its reason.
Then the tests that audit chains of consumers run again, while front ends, the sequencer and a log unit are killed.

franz_go.py MILONGA TEST_PROGRAM

The tests of the package `kadm` use no broker. KGO_TEST_RECORDS sets the number of records in a chain.
"""

import collections
import os
import re
import sys
from pathlib import Path

from harness import wait_until
from harness.cluster import Cluster, spawn
from harness.kafka import Kafka, NumberedTopic, flush
from harness.outages import server_outages

# They need a listener with their own users. kafka_logins.py tests logins.
SKIPPED = {"TestSCRAMAuth", "TestSCRAMAuthBadCredentials", "TestOAuthAuth"}
# They need an internal topic, and there is none (KAFKA-46). All their other checks must pass.
FAILING = {"TestConsumeRegex", "TestConsumeRegexShareSkipsInternal", "Test848RegexBrokerResolves"}
# The last two are remarks of their cleanup. One test may close its client before that has joined its share group.
EXPECTED_MESSAGE = r"(?i)__consumer_offsets|deleting (topic|group) |unable to delete share group .*GROUP_ID_NOT_FOUND"
CHAINS = "^(TestGroupETL|TestTxnEtl|TestShareGroupETL)$"


class GoTests:
    def __init__(self, kafka, output, pattern):
        self.output = output
        settings = {"KGO_TEST_RECORDS": "20000"} | os.environ | {"KGO_SEEDS": kafka.settings["bootstrap.servers"]}
        command = [sys.argv[2], "-test.v", "-test.timeout=10m", "-test.parallel=8", f"-test.run={pattern}"]
        with open(output, "w") as results, open(output.with_suffix(".log"), "w") as log:
            self.process = spawn(
                command, cwd=Path(sys.argv[2]).with_name("kgo"), env=settings, stdout=results, stderr=log
            )

    def check(self, skipped, failing):
        self.process.wait()
        text = self.output.read_text(errors="replace")
        names, messages = collections.defaultdict(set), collections.defaultdict(list)
        for line in text.splitlines():
            if found := re.match(r"=== \w+ +(\S*)", line):
                current = found[1]
            elif found := re.match(r" *--- (\w+): (\S+)", line):
                names[found[1]].add(found[2])
            elif re.match(r" +\w+\.go:\d+: ", line) and not re.search(EXPECTED_MESSAGE, line):
                messages[current].append(line.strip())
        print({result: sum("/" not in name for name in tests) for result, tests in names.items()}, flush=True)
        assert re.search(r"(?m)^(PASS|FAIL)$", text) and names["PASS"], "the tests did not run to their end"
        failures = {name: messages[name][:5] for name in names["FAIL"]}
        assert failures == dict.fromkeys(failing, []), f"failed: {failures}"
        assert names["SKIP"] == skipped, f"skipped: {names['SKIP']}"


with Cluster(sys.argv[1]) as cluster:
    # Processes of their own, since no broker may stay down along with a server.
    kafka = Kafka(*[cluster.add_front_end("kafka") for _ in range(3)])
    undisturbed = GoTests(kafka, cluster.home / "all.txt", ".")
    undisturbed.process.wait()

    probe, producer = NumberedTopic(kafka, "probe", 32, 100), kafka.producer()
    tests = GoTests(kafka, cluster.home / "chains.txt", CHAINS)
    wait_until(lambda: "phase 1a done" in tests.output.read_text(), 120, "running consumers")
    # The tests take a broker that stays down for some seconds as a failure, so front ends return at once.
    for front_end in cluster.front_ends:
        front_end.restart()
        probe.produce(producer, probe.partitions)
        flush(producer)
    for name in server_outages(cluster):
        assert tests.process.poll() is None, f"the tests ended before the kill of {name}"
        # The server stays down until others have taken over its work.
        probe.produce(producer, probe.partitions)
        flush(producer)
        print(f"killed {name}", flush=True)
    tests.check(set(), set())
    undisturbed.check(SKIPPED, FAILING)
    probe.check(kafka)
