"""Faults of the machines of a `MachineCluster`. Each lasts for a `with` block, and its end repairs only the machine."""

import contextlib
import os
import signal
import time

from . import runner

# Long enough for the others to remove the log units of a paused machine.
REMOVAL_SECONDS = 3


@contextlib.contextmanager
def own_disks(cluster, machines, size):
    """Gives each machine a disk of `size` bytes. Needs `require_disks`."""
    with contextlib.ExitStack() as mounts:
        for machine in machines:
            runner("disk", cluster.directory(machine), "create", size)
            mounts.callback(runner, "disk", cluster.directory(machine), "unmount")
        yield


@contextlib.contextmanager
def kill(cluster, victim):
    cluster.end("kill", victim)
    yield
    cluster.launch(victim)


@contextlib.contextmanager
def stop(cluster, victim):
    cluster.stop(victim)
    yield
    cluster.launch(victim)


@contextlib.contextmanager
def pause(cluster, victim):
    [pid] = cluster.pids(victim)
    os.kill(pid, signal.SIGSTOP)
    yield
    os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def isolation(cluster, victim):
    """Clients still reach the victim, but no other machine does."""
    others = [it for it in cluster.members if it is not victim]
    with dropped_packets([(victim, it) for it in others] + [(it, victim) for it in others]):
        yield


@contextlib.contextmanager
def pause_then_isolation(cluster, paused, isolated):
    """The second fault begins before the units of the first victim are back, so a chain with both is left with one."""
    with pause(cluster, paused):
        time.sleep(REMOVAL_SECONDS)
    with isolation(cluster, isolated):
        yield


@contextlib.contextmanager
def broken_link(cluster, victim):
    """The packets from the victim to one other machine are lost."""
    with dropped_packets([(victim, cluster.members[cluster.members.index(victim) - 1])]):
        yield


@contextlib.contextmanager
def power_cut(cluster, *victims):
    """The victims lose all that they have not synced, and close no connection. Needs `own_disks`."""
    # A server without power does not get to see its disk fail.
    for pid in [pid for victim in victims for pid in cluster.pids(victim)]:
        os.kill(pid, signal.SIGSTOP)
    for victim in victims:
        runner("disk", cluster.directory(victim), "shut-down")
    for victim in victims:
        cluster.cut_power(victim)
        runner("disk", cluster.directory(victim), "remount")

    yield

    for victim in victims:
        victim.power_on()
        cluster.launch(victim)


@contextlib.contextmanager
def dropped_packets(routes):
    rules = [(source.network, f"from {source.host} to {target.host}") for source, target in routes]
    for network, rule in rules:
        network.ask("block", rule)
    yield
    for network, rule in rules:
        network.ask("unblock", rule)
