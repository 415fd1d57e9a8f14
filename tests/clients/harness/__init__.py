"""Clusters, disks and clients for programs that start a cluster of their own: tests, the soak and a benchmark."""

import os
import random
import subprocess
import time
import zlib

MB = 1_000_000
MIB = 1 << 20
NOISE = random.Random(0).randbytes(2 * MIB)


def payload(source, number, size):
    """Returns the record `number` of `source`, of up to 1 MiB. A reader computes it again to check every byte."""
    label = f"<{source}#{number}>".encode()
    start = zlib.crc32(label) % MIB
    return label + NOISE[start : start + max(0, size - len(label))]


def output_of(command, timeout=600, **options):
    """Returns the output of a command that must succeed."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=timeout, **options)
    assert done.returncode == 0, f"{command} exited with {done.returncode}: {done.stdout[-2000:]}{done.stderr}"
    return done.stdout


def runner(*arguments, **options):
    """Calls the program of tests/runner, which `run.sh` and `python.sh` build."""
    return output_of([os.environ["RUNNER"], *arguments], **options)


def wait_until(condition, seconds, what):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {seconds} s in vain for {what}"
        time.sleep(0.25)
    return result
