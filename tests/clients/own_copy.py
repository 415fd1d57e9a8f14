"""A machine returns just after another has died permanently, with a disk that has no room for a second copy.

It must keep its log unit, and writes must go on. The test prints how long they waited after its start. Needs root.

    tests/clients/run.sh MILONGA own_copy
"""

import contextlib
import os
import subprocess
import time

from harness import MB, wait_until
from harness.disk import Disk, require_disks
from harness.etcd import Etcd, grpc, prefix_range
from harness.machines import front_ends
from scaling import run_on_machines

DISK_BYTES = 150 * MB
VALUES, VALUE_BYTES = 720, 100_000


def own_copy(cluster, machines):
    with contextlib.ExitStack() as mounts:
        for machine in machines:
            disk = Disk(cluster.folder / cluster.name(machine), DISK_BYTES)
            mounts.callback(subprocess.run, ["umount", "--lazy", disk.path])
        cluster.form(machines)
        cluster.wait_until_healthy()
        overlap_failures(cluster, *machines)


def overlap_failures(cluster, dead, survivor, returning):
    [front_end] = front_ends([survivor], "etcd")
    client, impatient = Etcd(front_end), Etcd(front_end, timeout=0.5)
    for number in range(VALUES):
        client.put({b"bulk/%d" % number: os.urandom(VALUE_BYTES)})

    cluster.processes.pop(returning).kill()
    wait_until(lambda: takes_write(impatient), 60, "a write without one machine")
    cluster.processes.pop(dead).kill()

    began = time.monotonic()
    cluster.launch(returning)
    wait_until(lambda: takes_write(impatient), 120, "a write after the return")
    print(f"writes went on {time.monotonic() - began:.1f} s after the start")

    units = [path.name for path in (cluster.folder / cluster.name(returning)).glob("unit-*")]
    assert units == ["unit-1"], units
    cluster.wait_until_ready(returning)
    assert client.range(**prefix_range(b"bulk/"), count_only=True).count == VALUES
    cluster.verify()


def takes_write(client):
    with contextlib.suppress(grpc.RpcError):
        return client.put({b"probe": b""})


if __name__ == "__main__":
    require_disks()
    run_on_machines(own_copy, 3, __doc__)
