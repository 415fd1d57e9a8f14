"""The processes of the clients, their journals, and the faults."""

import collections
import itertools
import json
import os
import random
import signal
import sys
import time
from pathlib import Path

from harness import wait_until
from harness.cluster import spawn

from . import GROUPS, WAYS

TELLERS = [f"{way}.1" for way in WAYS] + ["etcd.2", "kafka.2"]
MEMBERS = [f"{group}.{number}" for group in GROUPS for number in (1, 2, 3)]


def addresses(cluster):
    return {protocol: [it.address for it in cluster.serving(protocol)] for protocol in ["etcd", "kafka"]}


class Load:
    """Runs all clients within a `with` block. Another block continues their journals."""

    def __init__(self, cluster, transact_lines):
        self.cluster, self.processes, self.read_bytes = cluster, {}, collections.Counter()
        self.attempts, self.audits, self.counts = collections.defaultdict(dict), [], collections.Counter()
        self.machine_faults = itertools.cycle([self.kill_machine, self.pause_machine])
        self.settings = addresses(cluster) | {
            "command": cluster.command("txn", "-f", "-", "-o", "json"),
            "rust": [transact_lines, str(cluster.cluster_file())],
        }

    def __enter__(self):
        self.start([*TELLERS, *MEMBERS, "auditor.1"])
        return self

    def __exit__(self, *_failure):
        self.kill(list(self.processes))
        self.read_journals()

    def start(self, names):
        for name in names:
            command = [
                sys.executable,
                "-m",
                "bank_history.clients",
                name.split(".")[0],
                name,
                json.dumps(self.settings),
            ]
            with open(self.file(name, "journal"), "a") as journal, open(self.file(name, "log"), "a") as log:
                # A kill can cut a line. This ends it.
                print(" cut", file=journal, flush=True)
                options = {"cwd": Path(__file__).parents[1], "start_new_session": True}
                self.processes[name] = spawn(command, stdout=journal, stderr=log, **options)

    def file(self, name, kind):
        return self.cluster.home / f"{name}.{kind}"

    def signal(self, names, number):
        """Also reaches the programs that those clients have started."""
        for name in names:
            if self.processes[name].poll() is None:
                os.killpg(self.processes[name].pid, number)

    def kill(self, names):
        self.signal(names, signal.SIGKILL)
        for name in names:
            code = self.processes.pop(name).wait()
            assert code == -signal.SIGKILL, f"{name} ended by itself: {self.file(name, 'log').read_text()[-2000:]}"

    def read_journals(self):
        for path in self.cluster.home.glob("*.journal"):
            with open(path) as journal:
                journal.seek(self.read_bytes[path])
                for line in journal.read().split("\n")[:-1]:
                    self.read_bytes[path] += len(line) + 1
                    if not line.endswith(" cut"):
                        self.add_note(json.loads(line))

    def add_note(self, note):
        if "state" in note:
            self.audits.append(note)
            self.counts["audits"] += bool(note["ends"])
        elif "rebalanced" in note:
            self.counts["rebalances"] += 1
        else:
            attempt = self.attempts[note["transfer"]]
            attempt.update(note)
            self.counts[attempt["way"]] += note["outcome"] == "committed"
            self.counts["repetitions"] += note.get("repeated", False)

    def wait_for_progress(self):
        """Waits for another audit, and another transfer in each way."""

        def count(name):
            self.kill([it for it, process in self.processes.items() if process.poll() is not None])
            self.read_journals()
            return self.counts[name]

        for name, before in {it: count(it) for it in [*WAYS, "audits"]}.items():
            wait_until(lambda: count(name) > before, 120, f"progress of {name}")

    def cause_faults(self):
        """Hits one machine and six clients. A pause outlasts a session, so both groups rebalance."""
        kinds = [TELLERS] + [[it for it in MEMBERS if it.startswith(group)] for group in GROUPS]
        killed, paused = zip(*(random.sample(names, 2) for names in kinds))
        self.kill(killed)
        self.start(killed)
        self.signal(paused, signal.SIGSTOP)
        time.sleep(random.uniform(7, 9))
        self.signal(paused, signal.SIGCONT)
        time.sleep(random.uniform(1, 3))

        next(self.machine_faults)(random.choice([self.cluster.sequencer(), *self.cluster.servers()]))
        self.cluster.wait_until_healthy()
        self.wait_for_progress()

    def kill_machine(self, name):
        self.counts["killed machines"] += 1
        self.cluster.kill([name])
        time.sleep(random.uniform(0, 5))
        self.cluster.restart([name])

    def pause_machine(self, name):
        self.counts["paused machines"] += 1
        pid = self.cluster.pid(name)
        os.kill(pid, signal.SIGSTOP)
        time.sleep(random.uniform(3, 8))
        os.kill(pid, signal.SIGCONT)
