"""Samples of disk space, memory and descriptors, and the check that they stay level."""

import collections
import contextlib
import os
import statistics

from harness import MIB
from harness.cluster import memory_bytes, stored_bytes

# From the middle third of a run to the last, a median may grow by this factor and this many MiB or descriptors.
# Something that grows steadily from the start does so by a factor of 1.67.
GROWTH_MAX = 1.2
SLACK = 8
# In a shorter run, the middle third begins before retention and collection have reached their balance.
LEVEL_SECONDS_MIN = 900


def measure_process(kind, pid, directory=None):
    """Yields names and values, unless the process is down at the moment."""
    with contextlib.suppress(OSError):
        # The kernel drops and loads the pages of the program as it likes.
        yield f"memory of {kind}, MiB", memory_bytes(pid, "RssAnon") / MIB
        yield f"descriptors of {kind}", len(os.listdir(f"/proc/{pid}/fd"))
        if directory:
            yield f"disk of {kind}, MiB", stored_bytes(directory) / MIB


class Levels:
    """Calls `measure` every few seconds, and notes the highest value of each name that it yields."""

    def __init__(self, measure, workers):
        self.measure, self.workers = measure, workers
        self.samples = collections.defaultdict(list)
        self.sample()
        workers.repeat(3, self.sample)
        workers.repeat(60, self.show)

    def sample(self):
        values = collections.defaultdict(list)
        for name, value in self.measure():
            values[name].append(value)
        for name, found in values.items():
            self.samples[name].append((self.workers.elapsed(), max(found)))

    def show(self):
        latest = "; ".join(f"{name}: {samples[-1][1]:.0f}" for name, samples in self.samples.items())
        self.workers.say(f"acknowledged, MiB: {self.workers.counts['bytes'] // MIB}; {latest}")

    def compare(self, seconds):
        """Prints the medians of each third of the run, and returns the names of those that grew."""
        print("\n| | first third | middle third | last third | peak |\n|---|---|---|---|---|")
        grown = []
        for name, samples in self.samples.items():
            thirds = [[value for at, value in samples if 3 * at // seconds == third] for third in range(3)]
            first, middle, last = map(statistics.median, thirds)
            shown = [f"{value:.0f}" for value in (first, middle, last, max(map(max, thirds)))]
            print(f"| {name} | {' | '.join(shown)} |")
            if last > GROWTH_MAX * middle + SLACK:
                grown.append(name)
        return grown

    def judge(self, grown, seconds):
        if seconds < LEVEL_SECONDS_MIN:
            self.workers.say(f"the levels were not judged: that takes {LEVEL_SECONDS_MIN} s")
        else:
            assert not grown, f"not level: {grown}"
            self.workers.say("disk space, memory and descriptors stayed level")
