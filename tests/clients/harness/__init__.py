"""Clusters, disks and clients for programs that start a cluster of their own: tests, the soak and a benchmark."""

import random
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


def wait_until(condition, seconds, what):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {seconds} s in vain for {what}"
        time.sleep(0.25)
    return result
