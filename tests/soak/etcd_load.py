"""etcd's clients: a writer, a watcher, reads of old revisions, compactions and a lease, each at any front end.

The one writer repeats a conditional put until it has an answer. So a revision alone determines its change, and the
state of all keys. `histories --etcd` has writers that compete.
"""

import collections
import random

from harness import payload, wait_until
from harness.etcd import grpc, prefix_range, rpc
from workers import OUTAGE_SECONDS_MAX, RETENTION_SECONDS, Unavailable, retry

VALUE_BYTES = 80_000
KEYS = 101
PREFIX = b"soak/"
OUTAGE_CODES = [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED]


def key_at(revision):
    """Every twentieth key is never put again, and so has to survive all snapshots."""
    return PREFIX + (b"often/%d" % (revision % KEYS) if revision % 20 else b"once/%d" % revision)


def value_at(revision):
    return payload("etcd", revision, VALUE_BYTES if revision % 20 else 100)


class EtcdLoad:
    EVENTS = ["etcd: puts", "etcd: events watched", "etcd: compactions", "etcd: renewals"]

    def __init__(self, clients, workers, bytes_per_second):
        self.workers, self.put_seconds = workers, VALUE_BYTES / bytes_per_second
        self.clients = clients
        self.lease = self.clients[0].grant(OUTAGE_SECONDS_MAX)
        self.first = self.clients[0].put({b"leader": b"me"}, self.lease)
        self.acknowledged = self.watched = self.compacted = self.next_compaction = self.first
        self.modified = collections.Counter()

    def start(self):
        self.workers.repeat(self.put_seconds, self.put, catch_up=True)
        self.workers.repeat(1, self.watch)
        self.workers.repeat(RETENTION_SECONDS, self.compact)
        self.workers.repeat(4, self.renew)

    def call(self, request, clients=None):
        def try_each():
            for client in clients or random.sample(self.clients, len(self.clients)):
                try:
                    return request(client)
                except grpc.RpcError as error:
                    if error.code() not in OUTAGE_CODES:
                        raise
                    failure = error
            raise Unavailable from failure

        return retry(try_each)

    def put(self):
        revision = self.acknowledged + 1
        key, value = key_at(revision), value_at(revision)
        request = rpc.TxnRequest(
            compare=[{"key": key, "target": "MOD", "mod_revision": self.modified[key]}],
            success=[{"request_put": {"key": key, "value": value}}],
        )
        # If the condition fails, an earlier attempt must have taken this revision.
        answer = self.call(lambda client: client.kv.Txn(request, client.timeout))
        assert answer.header.revision == revision, f"the put of revision {revision} got {answer}"
        self.acknowledged = self.modified[key] = revision
        self.workers.count("bytes", len(value))
        self.workers.count("etcd: puts")

    def watch(self):
        """Continues the watch at one front end for ten seconds."""
        request = rpc.WatchRequest(create_request=prefix_range(PREFIX) | {"start_revision": self.watched + 1})
        try:
            for answer in random.choice(self.clients).watches.Watch(iter([request]), 10):
                assert not answer.canceled, f"the watch behind revision {self.watched} got {answer}"
                for event in answer.events:
                    revision, pair = self.watched + 1, event.kv
                    assert pair.mod_revision == revision, f"the watch got {pair.mod_revision} instead of {revision}"
                    assert (pair.key, pair.value) == (key_at(revision), value_at(revision)), f"{revision} differs"
                    self.watched = revision
                    self.workers.count("etcd: events watched")
        except grpc.RpcError as error:
            if error.code() not in OUTAGE_CODES + [grpc.StatusCode.CANCELLED]:
                raise

    def compact(self):
        self.check_revision(self.compacted)
        if self.next_compaction > self.compacted:
            try:
                self.call(lambda client: client.compact(self.next_compaction))
            except grpc.RpcError as error:
                assert "has been compacted" in error.details(), error
            self.compacted = self.next_compaction
            self.workers.count("etcd: compactions")
        self.next_compaction = self.watched

    def renew(self):
        self.call(lambda client: client.renew(self.lease))
        known, answer = self.acknowledged, self.call(lambda client: client.range(key=b"leader"))
        assert answer.count == 1 and answer.header.revision >= known, f"a read after revision {known} got {answer}"
        self.workers.count("etcd: renewals")

    def check_revision(self, revision, clients=None):
        newest = {key_at(earlier): earlier for earlier in range(self.first + 1, revision + 1)}
        found = self.call(lambda client: dict(client.scan(PREFIX, revision)), clients)
        assert found.keys() == newest.keys(), f"wrong keys at revision {revision}: {found.keys() ^ newest.keys()}"
        wrong = [key for key, value in found.items() if value != value_at(newest[key])]
        assert not wrong, f"wrong values at revision {revision}: {wrong}"

    def finish(self):
        wait_until(lambda: self.watched == self.acknowledged or self.watch(), 60, "the last events of the watch")
        self.renew()

    def check(self):
        for client in self.clients:
            for revision in self.compacted, self.acknowledged:
                self.check_revision(revision, [client])
