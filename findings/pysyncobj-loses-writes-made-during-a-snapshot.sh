#!/usr/bin/env bash
# PySyncObj, a Raft library, loses committed writes if its nodes are stopped in the regular way while they take a snapshot. A forked child
# writes the snapshot, and the node goes on acknowledging writes, which it puts in its journal. `destroy_synchronous()` neither waits for the
# child nor ends it, so the snapshot appears, but the journal is never trimmed to it. The next start takes a journal that does not begin at
# the snapshot for a wrong one, and empties it, with all entries after the snapshot. The cluster then reports that it is ready and takes new
# writes. Nodes take snapshots by themselves, after 5000 entries or five minutes, and the larger the state, the longer this window is open.
#
# Seen with pysyncobj 0.3.17, for three nodes with a journal and a snapshot file each, which are all stopped and started again. Records 1
# and 2 are acknowledged before the snapshot, 3 and 4 during it, and 5 after the restart:
#   stopped after the snapshot: the nodes have 12345, 12345, 12345
#   stopped during the snapshot: the nodes have 125, 125, 125
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check pysyncobj==0.3.17

python/bin/python - <<'PYTHON'
import os
import time
from contextlib import suppress
from pathlib import Path

from pysyncobj import SyncObj, SyncObjConf, SyncObjConsumer, replicated

addresses = [f"127.0.0.1:{port}" for port in (31741, 31742, 31743)]
hold = Path("hold")
logs = {}


def wait_for(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "this has changed"
        time.sleep(0.02)


class Ballast:
    """Stands for a large state: saving it takes as long as the file `hold` is there."""

    def __reduce__(self):
        wait_for(lambda: not hold.exists())
        return Ballast, ()


class Log(SyncObjConsumer):
    def __init__(self):
        super().__init__()
        self.records = ""
        self.ballast = Ballast()

    @replicated
    def append(self, record):
        self.records += record


def start(name):
    nodes = []
    for address in addresses:
        files = SyncObjConf(journalFile=f"{name}/{address}.journal", fullDumpFile=f"{name}/{address}.snapshot")
        logs[address] = Log()
        nodes.append(SyncObj(address, [other for other in addresses if other != address], files, consumers=[logs[address]]))
    wait_for(lambda: all(node.isReady() for node in nodes))
    return nodes


def write(records):
    for record in records:
        logs[addresses[0]].append(record, sync=True, timeout=30)
    wait_for(lambda: all(log.records.endswith(records) for log in logs.values()))


def stop(nodes):
    for node in nodes:
        node.destroy_synchronous()
    hold.unlink(missing_ok=True)
    with suppress(ChildProcessError):
        while True:
            os.wait()


for name, expected in ("after", "12345"), ("during", "125"):
    os.mkdir(name)
    nodes = start(name)
    write("12")
    hold.touch()
    for node in nodes:
        node.forceLogCompaction()
    wait_for(lambda: len(list(Path(name).glob("*.snapshot.tmp"))) == 3)
    write("34")
    if name == "after":
        lengths = [node.getStatus()["log_len"] for node in nodes]
        hold.unlink()
        wait_for(lambda: all(node.getStatus()["log_len"] < length for node, length in zip(nodes, lengths)))
    stop(nodes)

    nodes = start(name)
    write("5")
    seen = [log.records for log in logs.values()]
    stop(nodes)
    print(f"stopped {name} the snapshot: the nodes have {', '.join(seen)}")
    assert seen == [expected] * 3, "this has changed"
PYTHON
