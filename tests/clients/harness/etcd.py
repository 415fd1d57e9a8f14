"""Calls of etcd's API over gRPC, with the messages of the package aetcd. No call is repeated."""

import os

# Otherwise gRPC pauses its threads, and says so, whenever a command is started.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

import grpc
from aetcd import rpc

OPTIONS = {"grpc.max_receive_message_length": -1, "grpc.max_reconnect_backoff_ms": 1000, "grpc.enable_http_proxy": 0}


def prefix_range(prefix):
    return {"key": prefix, "range_end": prefix[:-1] + bytes([prefix[-1] + 1])}


class Etcd:
    def __init__(self, front_end, timeout=120, tls_files=None):
        """`tls_files` are the paths of the authority, a certificate and its key."""
        if tls_files:
            authority, certificate, key = (it.read_bytes() for it in tls_files)
            credentials = grpc.ssl_channel_credentials(authority, key, certificate)
            channel = grpc.secure_channel(front_end.address, credentials, list(OPTIONS.items()))
        else:
            channel = grpc.insecure_channel(front_end.address, list(OPTIONS.items()))
        self.kv, self.leases, self.watches = rpc.KVStub(channel), rpc.LeaseStub(channel), rpc.WatchStub(channel)
        self.timeout, self.channel = timeout, channel

    def wait_until_ready(self):
        """A front end takes connections only once it has loaded its keys."""
        grpc.channel_ready_future(self.channel).result(self.timeout)
        return self

    def put(self, pairs, lease=0):
        """Puts all keys of a dictionary in one transaction, and returns its revision."""
        puts = [{"request_put": {"key": key, "value": value, "lease": lease}} for key, value in pairs.items()]
        return self.kv.Txn(rpc.TxnRequest(success=puts), self.timeout).header.revision

    def range(self, **request):
        return self.kv.Range(rpc.RangeRequest(**request), self.timeout)

    def scan(self, prefix, revision=0):
        """Yields the keys with a prefix and their values, as of one revision."""
        keys = prefix_range(prefix)
        while True:
            page = self.range(**keys, revision=revision, limit=500)
            yield from ((pair.key, pair.value) for pair in page.kvs)
            if not page.more:
                return
            revision = revision or page.header.revision
            keys["key"] = page.kvs[-1].key + b"\0"

    def compact(self, revision):
        self.kv.Compact(rpc.CompactionRequest(revision=revision), self.timeout)

    def grant(self, seconds):
        return self.leases.LeaseGrant(rpc.LeaseGrantRequest(TTL=seconds), self.timeout).ID

    def renew(self, lease):
        answer = next(self.leases.LeaseKeepAlive(iter([rpc.LeaseKeepAliveRequest(ID=lease)]), self.timeout))
        assert answer.TTL > 0, "a lease has ended although it was renewed"
