"""Samples of disk space and memory, and the check that they stay level."""

import collections
import contextlib
import statistics

from harness import MIB
from harness.cluster import memory_bytes

# From the middle third of a run to the last, a median may grow by this factor and these bytes. Something that grows
# steadily from the start does so by a factor of 1.67.
GROWTH_MAX = 1.2
SLACK_BYTES = 8 * MIB


class Levels:
    def __init__(self, cluster, workers):
        self.cluster, self.workers = cluster, workers
        self.samples = collections.defaultdict(list)

    def sample(self):
        """Notes the highest value among the processes of each kind."""
        protocols = {it.name: it.protocol for it in self.cluster.front_ends}
        values = collections.defaultdict(list)
        # Those that are down at the moment are left out.
        for name, pid, role, _ in self.cluster.processes().values():
            kind = protocols[name] if role == "front-end" else role
            with contextlib.suppress(OSError):
                if name in self.cluster.disks:
                    values[f"disk of {kind}"].append(self.cluster.stored_bytes(name))
                # The kernel drops and loads the pages of the program as it likes.
                values[f"memory of {kind}"].append(memory_bytes(pid, "RssAnon"))
        for name, found in values.items():
            self.samples[name].append((self.workers.elapsed(), max(found, default=0)))

    def show(self):
        latest = ", ".join(f"{name} {samples[-1][1] // MIB}" for name, samples in self.samples.items())
        self.workers.say(f"MiB: acknowledged {self.workers.counts['bytes'] // MIB}, {latest}")

    def compare(self, seconds):
        """Prints the medians of each third of the run, and returns the names of those that grew."""
        print("\n| MiB | first third | middle third | last third | peak |\n|---|---|---|---|---|")
        grown = []
        for name, samples in self.samples.items():
            thirds = [[value for at, value in samples if 3 * at // seconds == third] for third in range(3)]
            first, middle, last = map(statistics.median, thirds)
            shown = [f"{value / MIB:.0f}" for value in (first, middle, last, max(map(max, thirds)))]
            print(f"| {name} | {' | '.join(shown)} |")
            if last > GROWTH_MAX * middle + SLACK_BYTES:
                grown.append(name)
        return grown
