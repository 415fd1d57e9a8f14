"""Milonga's own clients: streams that are kept, expire, are trimmed or wait for a cursor, and transactions on maps.

Records are appended over HTTP, once each, and read with `milonga log`.
"""

import base64
import bisect
import dataclasses
import http.client
import json
import random
import re
import signal
import subprocess
import threading
import time
import urllib.error

from harness import payload, wait_until
from harness.cluster import open_url, spawn
from workers import OUTAGE_SECONDS_MAX, RETENTION_SECONDS, Unavailable, retry

RECORD_BYTES = 300_000
UNAVAILABLE, UNKNOWN_OUTCOME = 3, 6
# The streams of consecutive records. A record in two streams stays until both are trimmed past it.
TURNS = [["aged"], ["cut"], ["kept"], ["aged"], ["cut", "held"], ["aged", "kept"], ["cut"]]


@dataclasses.dataclass(slots=True)
class Append:
    sent_at: float
    position: int = None
    is_refused: bool = False


def streams_of(number):
    return TURNS[number % len(TURNS)]


def record_of(number):
    return payload("native", number, 100 if "kept" in streams_of(number) else RECORD_BYTES)


class StreamReader:
    """Checks the entries of one stream, from position 0 on."""

    def __init__(self, load, stream):
        self.load, self.stream = load, stream
        self.next, self.is_trimmed, self.seen = 0, False, set()

    def read(self, *command, seconds=OUTAGE_SECONDS_MAX):
        """Runs a command that prints entries, and tells whether it came to its end."""
        command = self.load.cluster.command(*command, "--stream", self.stream, "-o", "json")
        with open(self.load.cluster.home / "readers.log", "a") as log:
            with spawn(command, stdout=subprocess.PIPE, stderr=log) as process:
                timer = threading.Timer(seconds, process.kill)
                timer.start()
                for line in process.stdout:
                    if line.endswith(b"\n"):
                        self.check(json.loads(line))
                timer.cancel()
        assert process.returncode in (0, UNAVAILABLE, -signal.SIGKILL), f"{command} exited with {process.returncode}"
        return process.returncode == 0

    def check(self, entry):
        if entry["kind"] == "trimmed":
            assert self.stream != "kept", f"a stream without a retention has {entry}"
            self.is_trimmed = True
            self.load.workers.count("native: trims met")
            return
        assert entry["kind"] == "data", f"{self.stream} has {entry}"
        position, data = entry["position"], base64.b64decode(entry["data"])
        number = int(re.match(rb"<native#(\d+)>", data)[1])
        append, place = self.load.appends[number], f"record {number} at {position} of {self.stream}"
        assert data == record_of(number) and self.stream in streams_of(number), f"{place} differs"
        assert position >= self.next and number not in self.seen, f"{place} is late, or repeated"
        assert append.position in (None, position) and not append.is_refused, f"{place} was {append}"
        self.skip_to(position)
        # A record whose outcome was unknown must stay where it was first read.
        self.load.place(number, position)
        self.seen.add(number)
        self.next, self.is_trimmed = position + 1, False
        self.load.workers.count("native: records read")

    def skip_to(self, end):
        """Demands that the last record that was passed over may be trimmed, and that the reader was told."""
        append = self.load.last_below(self.stream, end)
        if append and append.position >= self.next:
            assert self.is_trimmed, f"{self.stream} silently lacks {append}"
            assert self.load.may_trim(self.stream, append), f"{self.stream} was trimmed past {append} too early"


class NativeLoad:
    EVENTS = ["native: records read", "native: trims met", "native: transactions"]

    def __init__(self, cluster, workers, bytes_per_second):
        self.cluster, self.workers = cluster, workers
        self.append_seconds = sum(map(len, map(record_of, range(len(TURNS))))) / len(TURNS) / bytes_per_second
        self.front_ends = cluster.serving("http")
        # All appends by number, and for each stream those with a known position, by position.
        self.appends, self.placed = [], {stream: [] for streams in TURNS for stream in streams}
        self.end = self.cut = self.cursor = self.counter = 0
        for _ in TURNS:
            self.append()
        self.follower = StreamReader(self, "kept")
        cluster.run("log", "follow", "--stream", "held", "--cursor", "soak", "--from", 0, "--count", 1, "-o", "json")
        self.cursor = self.placed["held"][0].position + 1
        cluster.run("stream", "retention", "aged", "--age", f"{RETENTION_SECONDS}s")
        cluster.run("stream", "retention", "held", "--age", "1s")
        for name in "left", "right":
            cluster.run("kv", "put", "--map", name, "counter", 0)

    def start(self):
        self.workers.repeat(self.append_seconds, self.append, catch_up=True)
        self.workers.repeat(15, self.release)
        self.workers.repeat(6, self.transact)
        self.workers.repeat(30, lambda: self.check_stream(random.choice(list(self.placed))))
        self.workers.repeat(1, self.follow)

    def run(self, *arguments, stdin=""):
        def attempt():
            done = self.cluster.attempt(*arguments, stdin=stdin)
            if done.returncode in (UNAVAILABLE, UNKNOWN_OUTCOME):
                raise Unavailable(done.stderr)
            assert done.returncode == 0, f"{arguments} exited with {done.returncode}: {done.stdout}{done.stderr}"
            return done.stdout

        return retry(attempt)

    def append(self):
        number, append = len(self.appends), Append(time.time())
        self.appends.append(append)
        record, query = record_of(number), "&".join(f"stream={stream}" for stream in streams_of(number))
        try:
            with open_url(f"http://{random.choice(self.front_ends).address}/v1/log?{query}", record, 60) as answer:
                position = json.load(answer)["first"]
        except urllib.error.HTTPError as error:
            assert error.code in (503, 504), f"an append got {error.code}: {error.read()}"
            append.is_refused = error.code == 503
            assert not append.is_refused or append.position is None, f"{append} was read, and then refused"
        except OSError, http.client.HTTPException:
            self.workers.count("native: appends without an answer")
        else:
            assert position >= self.end, f"an append got position {position} after one at {self.end - 1}"
            self.place(number, position)
            self.end = position + 1
            self.workers.count("bytes", len(record))

    def place(self, number, position):
        append = self.appends[number]
        with self.workers.lock:
            if append.position is None:
                append.position = position
                for stream in streams_of(number):
                    bisect.insort(self.placed[stream], append, key=lambda it: it.position)
        assert append.position == position, f"record {number} is at {append.position} and at {position}"

    def last_below(self, stream, end):
        with self.workers.lock:
            count = bisect.bisect_left(self.placed[stream], end, key=lambda it: it.position)
            return self.placed[stream][count - 1] if count else None

    def may_trim(self, stream, append):
        # The time of a record comes from the sequencer's clock, which may lag a little.
        is_old = time.time() - append.sent_at >= RETENTION_SECONDS - 1
        return {"aged": is_old, "cut": append.position < self.cut, "held": append.position < self.cursor}[stream]

    def release(self):
        """Trims one stream and moves the cursor of another, each to a record of some age."""

        def position_at(stream, age):
            limit = time.time() - age
            return next((append.position for append in reversed(self.placed[stream]) if append.sent_at < limit), 0)

        self.cut = max(self.cut, position_at("cut", 10))
        self.run("stream", "trim", "cut", self.cut)
        self.cursor = max(self.cursor, position_at("held", 1.5 * RETENTION_SECONDS))
        self.run("cursor", "set", "soak", self.cursor)

    def transact(self):
        """Reads the counter in one map, and writes the next value to the other, with ballast that forces snapshots."""
        read, written = ("left", "right") if self.counter % 2 else ("right", "left")
        puts = {"counter": str(self.counter + 1), "ballast": random.randbytes(40_000).hex()}
        steps = {
            "if": [{"map": read, "key": "counter", "value": str(self.counter)}],
            "then": [{"put": {"map": written, "key": key, "value": value}} for key, value in puts.items()],
        }
        once = ["--idempotency-key", self.counter]
        outcome = self.run("kv", "txn", "--map", written, "-f", "-", *once, stdin=json.dumps(steps))
        assert outcome.startswith("then"), f"the counter in {read} is not {self.counter}: {outcome}"
        self.counter += 1
        self.workers.count("native: transactions")

    def follow(self):
        """Follows a stream for half a minute."""
        self.follower.read("log", "follow", "--from", self.follower.next, seconds=30)

    def check_stream(self, stream):
        def read():
            if not reader.read("log", "read", f"{reader.next}.."):
                raise Unavailable(f"{stream} cannot be read")

        end, reader = self.end, StreamReader(self, stream)
        retry(read)
        reader.skip_to(end)

    def finish(self):
        wait_until(lambda: self.follower.next > self.placed["kept"][-1].position or self.follow(), 60, "the follower")

    def check(self):
        for stream in self.placed:
            self.check_stream(stream)
        self.transact()
