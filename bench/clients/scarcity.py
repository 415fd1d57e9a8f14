"""What a cluster may lack besides its machines: processor time, and a quick network. Needs root."""

import contextlib
import fcntl
import itertools
import os
import queue
import select
import struct
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from harness import output_of, wait_until
from harness.cluster import spawn
from harness.network import Machine, enter

CGROUPS = Path("/sys/fs/cgroup")
PERIOD_MICROSECONDS = 100_000
# From linux/if_tun.h: the request that names a device, and its flags for IP packets without a prefix.
TUNSETIFF, PACKETS_ONLY = 0x400454CA, 0x1001


@contextlib.contextmanager
def busy_cores() -> Iterator[None]:
    """Runs two endless loops for each core, at the priority of the servers."""
    with contextlib.ExitStack() as loops:
        for _ in range(2 * (os.process_cpu_count() or 1)):
            loop = loops.enter_context(spawn(["sh", "-c", "while :; do :; done"]))
            loops.callback(loop.kill)
        yield


@contextlib.contextmanager
def processor_quota(name: str, cores: float) -> Iterator[Path]:
    """Yields the file of a new control group that takes the ids of its processes. They must end within the block."""
    quota = round(cores * PERIOD_MICROSECONDS)
    if (CGROUPS / "cgroup.controllers").exists():
        group, setting = CGROUPS / name, ("cpu.max", f"{quota} {PERIOD_MICROSECONDS}")
    else:
        group, setting = CGROUPS / "cpu" / name, ("cpu.cfs_quota_us", str(quota))

    group.mkdir()
    members = group / "cgroup.procs"
    try:
        (group / setting[0]).write_text(setting[1])
        yield members
    finally:
        wait_until(lambda: not members.read_text(), 30, f"the processes of {group} to end")
        group.rmdir()


@contextlib.contextmanager
def distance(machines: Sequence[Machine], round_trip_seconds: float) -> Iterator[None]:
    """Delays the packets between `machines`. Their router sends them through a TUN device, since not all kernels
    have `netem`."""
    router = machines[0].namespace.rpartition("-")[0] + "-0"
    with open("/proc/thread-self/ns/net") as home, open(router) as there:
        enter(there)
        try:
            device = os.open("/dev/net/tun", os.O_RDWR)
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", b"slow", PACKETS_ONLY))
            # A delayed packet enters at another device than the route to its sender has.
            for name in "all", "slow":
                Path(f"/proc/sys/net/ipv4/conf/{name}/rp_filter").write_text("0")
            commands = ["link set slow txqueuelen 10000 up", "route add default dev slow table 7"]
            for sender, receiver in itertools.permutations(machines, 2):
                commands.append(f"rule add iif n{sender.number} to {receiver.host} lookup 7 pref 200")
            output_of(["ip", "-batch", "-"], input="\n".join(commands))
        finally:
            enter(home)

    packets: queue.Queue[tuple[float, bytes]] = queue.Queue()
    is_over = threading.Event()

    def receive() -> None:
        while not is_over.is_set():
            if select.select([device], [], [], 0.1)[0]:
                packets.put((time.monotonic() + round_trip_seconds / 2, os.read(device, 1 << 16)))
        packets.shutdown(immediate=True)

    def deliver() -> None:
        with contextlib.suppress(queue.ShutDown):
            while True:
                due, packet = packets.get()
                time.sleep(max(0, due - time.monotonic()))
                os.write(device, packet)

    threads = [threading.Thread(target=receive), threading.Thread(target=deliver)]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join()
        os.close(device)
