"""The threads of a soak. The first one that fails ends the run."""

import collections
import queue
import threading
import time

# The retention by age of topics and streams, and the age at which etcd's history is compacted.
RETENTION_SECONDS = 30
# A client that gets no answer for this long fails the run.
OUTAGE_SECONDS_MAX = 240
# After an outage, a writer makes up for at most this time.
BACKLOG_SECONDS_MAX = 30
# Gaps between writes are printed from this length on, so they appear beside the faults that caused them.
REPORTED_GAP_SECONDS = 5


class Workers:
    def __init__(self):
        self.begin()
        self.stopping, self.failures, self.threads = threading.Event(), queue.SimpleQueue(), []
        self.counts, self.lock = collections.Counter(), threading.Lock()
        self.seconds_with_writes, self.last_write = collections.defaultdict(set), {}

    def begin(self):
        self.since = time.monotonic()

    def elapsed(self):
        return time.monotonic() - self.since

    def say(self, text):
        print(f"{self.elapsed():5.0f} s  {text}\n", end="", flush=True)

    def count(self, event, amount=1):
        with self.lock:
            self.counts[event] += amount

    def count_write(self, event):
        self.count(event)
        with self.lock:
            now = self.elapsed()
            gap = now - self.last_write.get(event, now)
            self.last_write[event] = now
            self.seconds_with_writes[event].add(int(now))

        if gap >= REPORTED_GAP_SECONDS:
            self.say(f"{event} again, after {gap:.0f} s")

    def show_availability(self, seconds):
        """Fails if a writer has had no success for `OUTAGE_SECONDS_MAX`."""
        print("\n| | seconds with a write | longest gap |\n|---|---|---|")
        with self.lock:
            for event, found in sorted(self.seconds_with_writes.items()):
                good = sorted(it for it in found if it < seconds)
                gap = max(later - earlier - 1 for earlier, later in zip([-1, *good], [*good, seconds]))
                print(f"| {event} | {len(good) / seconds:.1%} | {gap} s |")
                assert gap < OUTAGE_SECONDS_MAX, f"{event}: none for {gap} s"

    def show_counts(self, loads):
        """Fails if one of the `EVENTS` of a load has never occurred."""
        for event, count in sorted(self.counts.items()):
            print(f"{count:14,}  {event}")
        missing = [event for load in loads for event in load.EVENTS if not self.counts[event]]
        assert not missing, f"the run had none of these: {missing}"

    def repeat(self, seconds, step, *, catch_up=False):
        """Calls `step` at this interval in a new thread. With `catch_up`, missed calls follow at twice the rate."""

        def run():
            due = earliest = time.monotonic()
            try:
                while not self.stopping.wait(max(due, earliest) - time.monotonic()):
                    earliest = time.monotonic() + seconds / 2
                    step()
                    due = max(due + seconds, time.monotonic() - catch_up * BACKLOG_SECONDS_MAX)
            except Exception as error:
                self.failures.put(error)

        self.threads.append(threading.Thread(target=run, daemon=True))
        self.threads[-1].start()

    def sleep(self, seconds):
        """Waits, and raises the failure of a thread at once."""
        try:
            failure = self.failures.get(timeout=max(0, seconds))
        except queue.Empty:
            return
        raise failure

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join(OUTAGE_SECONDS_MAX)
            self.sleep(0)
            assert not thread.is_alive(), "a client hangs"


class Unavailable(Exception):
    """A call has failed in a way that an outage explains."""


def retry(call, errors=Unavailable):
    deadline = time.monotonic() + OUTAGE_SECONDS_MAX
    while True:
        try:
            return call()
        except errors:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.3)
