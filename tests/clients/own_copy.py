"""A machine returns just after another has died permanently, with a disk that has no room for a second copy.

It must keep its log unit, and writes must go on. The test prints how long they waited after its start. Then a machine
joins whose disk is too small for the records, and must not fill it. Needs root.

    tests/clients/run.sh MILONGA own_copy
"""

import contextlib
import os
import time

from harness import MB, wait_until
from harness.disk import require_disks
from harness.etcd import Etcd, grpc, prefix_range
from harness.machine_faults import own_disks
from harness.machines import front_ends
from scaling import run_on_machines

DISK_BYTES, SMALL_DISK_BYTES = 150 * MB, 70 * MB
VALUES, VALUE_BYTES = 720, 100_000


def own_copy(cluster, machines):
    *founders, small = machines
    with own_disks(cluster, founders, DISK_BYTES), own_disks(cluster, [small], SMALL_DISK_BYTES):
        cluster.form(founders)
        cluster.wait_until_healthy()
        overlap_failures(cluster, *founders)
        join_without_room(cluster, small)


def overlap_failures(cluster, dead, survivor, returning):
    [front_end] = front_ends([survivor], "etcd")
    client, impatient = Etcd(front_end), Etcd(front_end, timeout=0.5)
    for number in range(VALUES):
        client.put({b"bulk/%d" % number: os.urandom(VALUE_BYTES)})

    cluster.end("kill", returning)
    wait_until(lambda: takes_write(impatient), 60, "a write without one machine")
    cluster.end("kill", dead)

    began = time.monotonic()
    cluster.launch(returning)
    wait_until(lambda: takes_write(impatient), 120, "a write after the return")
    print(f"writes went on {time.monotonic() - began:.1f} s after the start")

    units = [path.name for path in cluster.directory(returning).glob("unit-*")]
    assert units == ["unit-1"], units
    cluster.wait_until_ready(returning)
    assert client.range(**prefix_range(b"bulk/"), count_only=True).count == VALUES
    cluster.verify()


def join_without_room(cluster, small):
    def is_passed_over():
        return any("no room for a copy" in cluster.log(it).read_text() for it in [*cluster.running(), small])

    cluster.operate("cluster", "set", "rebuild-after=1s")
    cluster.launch(small, "--join", cluster.token())
    wait_until(is_passed_over, 120, "the check of the small disk")

    assert not [unit for unit in cluster.status()["units"] if unit["address"].startswith(f"{small.host}:")]
    Etcd(front_ends(cluster.running(), "etcd")[0]).put({b"probe": b""})


def takes_write(client):
    with contextlib.suppress(grpc.RpcError):
        return client.put({b"probe": b""})


if __name__ == "__main__":
    require_disks()
    run_on_machines(own_copy, 4, __doc__)
