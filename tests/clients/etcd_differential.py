"""Sends the same random requests to Milonga and to etcd 3.7.5 over gRPC, and compares the answers.

    etcd_differential.py MILONGA ETCD [--seed N] [--rounds N]

It starts both servers. A round opens a watch stream, and sends requests of all kinds. Any difference that KNOWN does not
explain fails the run. The same seed gives the same requests. The last round manages users, and sends requests as them.
"""

import argparse
import collections
import contextlib
import queue
import random
import subprocess
import sys
import threading
import time

import grpc
from aetcd.rpc import rpc_pb2 as pb

from harness.cluster import Cluster, free_port

# The differences that stay. tests/clients/README.md lists each of them, too.
KNOWN = {
    "lease of keys_only": "etcd leaves it out, unless it sorts by value",
    "delete and put": "etcd accepts some transactions that delete and put one key",
    "stream with a sort target": "etcd accepts one without an order, and then repeats or loses keys",
    "order of leases": "etcd lists them by expiry",
    "hash": "etcd's depends on its storage",
    "hash of a compaction": "etcd answers with the hash that it stored then, and names the compaction before",
    "invalid and forbidden": "etcd checks the form of a request first, Milonga the rights",
}
# Not drawn or not compared, since etcd's answer depends on chance or time: ties among more than twelve sorted keys, the
# order of a lease's keys, the remaining time of a lease, and the division of events and keys into messages.
# Not drawn, since tests/clients/README.md lists the difference: a negative revision in a transaction.
# Nor, in the round on users: reversed ranges, empty transactions, and two permissions of a role with one start.
KEYS = [b"a", b"a\0", b"aa", b"b", b"b/", b"b/1", b"b/2", b"c", b"d", b"d\xff", b"\xff"]
MARKER = b"marker"
LEASES = [11, 12, 13]
TIMEOUT = 30
STREAM_MESSAGE_BYTES_MAX = 3 << 19
SERVICES = {"KV": "Range RangeStream Put DeleteRange Txn Compact", "Maintenance": "HashKV"}
SERVICES["Lease"] = "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases"
SERVICES[
    "Auth"
] = """Authenticate AuthEnable AuthDisable AuthStatus UserAdd UserGet UserList UserDelete UserChangePassword
    UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission RoleRevokePermission"""
PATHS = {name: f"/etcdserverpb.{service}/{name}" for service, names in SERVICES.items() for name in names.split()}

Refusal = collections.namedtuple("Refusal", "code message")
DUPLICATE_KEY = Refusal("INVALID_ARGUMENT", "etcdserver: duplicate key given in txn request")
INVALID_TOKEN = Refusal("UNAUTHENTICATED", "etcdserver: invalid auth token")
DENIALS = ("permission denied", "user name is empty", "invalid auth token")
MALFORMED = ("is provided", "given in txn request", "custom sort orders", "revision filters")


class Requests:
    """Draws requests whose keys, leases and revisions meet often."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.pick = self.random.choice
        self.revision = 1

    def percent(self, percent):
        return self.random.randrange(100) < percent

    def near(self, back):
        return max(0, self.revision + 1 - self.random.randrange(back))

    def span(self):
        if self.percent(15):
            return {"key": b"\0", "range_end": b"\0"}
        return {"key": self.pick(KEYS), "range_end": self.pick([b"", b"", b"", b"\0", b"b0", self.pick(KEYS)])}

    def range(self, sorted_percent=40):
        request = pb.RangeRequest(**self.span(), limit=self.pick([0, 0, 0, -1, 1, 2, 5, 11]))
        if self.percent(25):
            request.revision = self.near(40) + self.pick([0, 0, 0, 2])
        if self.percent(sorted_percent):
            request.sort_order, request.sort_target = self.random.randrange(3), self.random.randrange(5)
        for flag in "keys_only", "count_only", "serializable":
            setattr(request, flag, self.percent(15))
        for bound in "min_mod", "max_mod", "min_create", "max_create":
            if self.percent(sorted_percent // 5):
                setattr(request, f"{bound}_revision", self.near(20))
        return request

    def put(self):
        request = pb.PutRequest(key=self.pick(KEYS), prev_kv=self.percent(30))
        request.ignore_value, request.ignore_lease = self.percent(8), self.percent(8)
        if not request.ignore_value or self.percent(10):
            request.value = self.pick([b"", b"0", b"1", b"2", b"10"])
        if self.percent(25):
            request.lease = self.pick(LEASES)
        return request

    def delete(self):
        span = self.span() if self.percent(30) else {"key": self.pick(KEYS)}
        return pb.DeleteRangeRequest(**span, prev_kv=self.percent(40))

    def compare(self):
        target = self.random.randrange(5)
        field = ["version", "create_revision", "mod_revision", "value", "lease"][target]
        operand = self.pick([b"", b"1"] if field == "value" else [0, 1, 2, 11, self.near(9)])
        return pb.Compare(**self.span(), result=self.random.randrange(4), target=target, **{field: operand})

    def txn(self, depth=0):
        def operation():
            kinds = {"put": self.put, "delete_range": self.delete, "range": self.range}
            if depth < 3 and self.percent(15):
                return pb.RequestOp(request_txn=self.txn(depth + 1))
            kind = self.pick(["put", "put", "delete_range", "range", "range"])
            return pb.RequestOp(**{f"request_{kind}": kinds[kind]()})

        def some(draw, most):
            return [draw() for _ in range(self.random.randint(0, most))]

        return pb.TxnRequest(compare=some(self.compare, 2), success=some(operation, 3), failure=some(operation, 2))

    def call(self):
        """A method and its request. Compactions are drawn apart."""
        lease = self.pick(LEASES)
        weighted = [
            (30, "Put", self.put),
            (0.6, "Put", lambda: pb.PutRequest(key=self.pick(KEYS), value=b"v" * 800_000)),
            (5, "DeleteRange", self.delete),
            (15, "Range", self.range),
            (15, "RangeStream", lambda: self.range(sorted_percent=10)),
            (1, "RangeStream", lambda: pb.RangeRequest(**self.span(), revision=-1)),
            (25, "Txn", self.txn),
            (4, "LeaseGrant", lambda: pb.LeaseGrantRequest(ID=lease, TTL=self.pick([10_000, 20_000]))),
            (1, "LeaseRevoke", lambda: pb.LeaseRevokeRequest(ID=lease)),
            (1, "LeaseKeepAlive", lambda: pb.LeaseKeepAliveRequest(ID=lease)),
            (2, "LeaseTimeToLive", lambda: pb.LeaseTimeToLiveRequest(ID=lease, keys=self.percent(70))),
            (1, "LeaseLeases", pb.LeaseLeasesRequest),
            (1, "HashKV", lambda: pb.HashKVRequest(revision=self.pick([0, self.near(40)]))),
        ]
        ((_, method, draw),) = self.random.choices(weighted, [weight for weight, *_ in weighted])
        return method, draw()

    def watch(self):
        start = self.pick([0, 0, -1, self.near(10), self.near(60), self.near(60)])
        request = pb.WatchCreateRequest(**self.span(), start_revision=start, prev_kv=self.percent(50))
        request.filters.extend(self.pick([[], [], [], [0], [1], [0, 1]]))
        request.watch_id, request.fragment = self.pick([0, 0, 0, 2, 7]), self.percent(20)
        return request


def message_type(method, suffix):
    prefix = "Auth" if method.startswith(("User", "Role")) else ""
    # The package is older than AuthStatus. These have fields of the same form.
    name = {"Compact": "Compaction", "AuthStatus": "LeaseGrant"}.get(method, method)
    return getattr(pb, prefix + name + suffix)


class UserRequests(Requests):
    """Also draws changes of users and roles."""

    RANGES = [
        (b"\0", b"\0"),
        (b"a", b"b"),
        (b"aa", b""),
        (b"b", b"c"),
        (b"b/", b"b0"),
        (b"c", b"\0"),
        (b"d", b"a"),
        (b"", b"a"),
    ]

    def span(self):
        span = super().span()
        return self.span() if b"\0" < span["range_end"] <= span["key"] else span

    def txn(self, depth=0):
        request = super().txn(depth)
        request.compare.append(self.compare())
        return request

    def management(self):
        user, role = (self.pick(["root", "", *4 * names]) for names in (["ann", "bob"], ["one", "two"]))
        span = dict(zip(["key", "range_end"], self.pick(self.RANGES)))
        weighted = [
            (2, "UserAdd", {"name": user, "password": "right"}),
            (0.5, "UserDelete", {"name": user}),
            (0.5, "UserChangePassword", {"name": user, "password": "right"}),
            (4, "UserGrantRole", {"user": user, "role": role}),
            (2, "UserRevokeRole", {"name": user, "role": self.pick([role, "root"])}),
            (2, "UserGet", {"name": user or "eve"}),
            (2, "RoleAdd", {"name": role}),
            (0.5, "RoleDelete", {"role": role}),
            (3, "RoleGet", {"role": role}),
            (6, "RoleGrantPermission", {"name": role, "perm": {"permType": self.random.randrange(3), **span}}),
            (0.3, "RoleGrantPermission", {"name": role}),
            (3, "RoleRevokePermission", {"role": role, **span}),
            (1, self.pick(["UserList", "RoleList", "AuthEnable"]), {}),
        ]
        ((_, method, fields),) = self.random.choices(weighted, [weight for weight, *_ in weighted])
        return method, message_type(method, "Request")(**fields)


class Server:
    """A connection to one of the two."""

    def __init__(self, port):
        options = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]
        self.channel = grpc.insecure_channel(f"127.0.0.1:{port}", options)
        self.largest_part = 0
        self.user, self.tokens = None, {}

    def metadata(self):
        return [("token", self.tokens[self.user])] if self.user in self.tokens else []

    def health(self):
        return self.channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=60, wait_for_ready=True)

    def call(self, method, request):
        """The answer without the server's identity, or a Refusal."""
        path, encoded = PATHS[method], request.SerializeToString()
        try:
            if method == "RangeStream":
                parts = list(self.channel.unary_stream(path)(encoded, timeout=TIMEOUT, metadata=self.metadata()))
            else:
                parts = [self.channel.unary_unary(path)(encoded, timeout=TIMEOUT, metadata=self.metadata())]
        except grpc.RpcError as error:
            return Refusal(error.code().name, error.details())
        if method == "RangeStream":
            self.largest_part = max(self.largest_part, *map(len, parts))
            # A ResponseOp has its range in the same field. Protobuf merges consecutive messages.
            answer = pb.ResponseOp.FromString(b"".join(parts)).response_range
        else:
            answer = message_type(method, "Response").FromString(*parts)
        for header in [answer.header] + [inner.header for _, inner in operations(request, answer)]:
            header.cluster_id = header.member_id = header.raft_term = 0
        if method == "Authenticate":
            self.tokens[request.name], answer.token = answer.token, ""
        if method == "LeaseTimeToLive":
            answer.TTL = min(answer.TTL, 1)
            answer.keys.sort()
        return answer


class WatchStream:
    """One stream of Watch. `seen` has, for each watcher's id, its events and other responses in order."""

    def __init__(self, server):
        self.requests, self.responses = queue.Queue(), queue.Queue()
        self.seen = collections.defaultdict(list)
        method = server.channel.stream_stream("/etcdserverpb.Watch/Watch")
        self.call = method((it.SerializeToString() for it in iter(self.requests.get, None)), metadata=server.metadata())
        self.receiver = threading.Thread(target=self.receive, daemon=True)
        self.receiver.start()
        self.live = set()
        self.cancelling = set()

    def receive(self):
        with contextlib.suppress(grpc.RpcError):
            for response in self.call:
                self.responses.put(pb.WatchResponse.FromString(response))

    def close(self):
        self.requests.put(None)
        self.call.cancel()
        self.receiver.join(TIMEOUT)

    def read(self, timeout=TIMEOUT):
        response = self.responses.get(timeout=timeout)
        watcher = response.watch_id
        if response.events:
            self.seen[watcher].extend(response.events)
        elif response.created or response.canceled:
            self.seen[watcher].append(
                (response.created, response.canceled, response.compact_revision, response.cancel_reason)
            )
        if response.compact_revision:
            # etcd answers no progress request until then.
            self.cancel(watcher)
        elif response.canceled:
            self.live.discard(watcher)
            self.cancelling.discard(watcher)
        elif response.created:
            self.live.add(watcher)
        return response

    def create(self, request):
        self.requests.put(pb.WatchRequest(create_request=request))
        while not (response := self.read()).created:
            pass
        return response.watch_id

    def cancel(self, watcher):
        self.cancelling.add(watcher)
        self.requests.put(pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=watcher)))

    def catch_up(self, revision):
        """Reads all events up to `revision`, and the answers to all cancellations."""
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            # etcd drops the request while a watcher is behind.
            self.requests.put(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))
            with contextlib.suppress(queue.Empty):
                while True:
                    response = self.read(timeout=0.03)
                    is_progress = response.watch_id == -1 and not response.created
                    if is_progress and response.header.revision >= revision and not self.cancelling:
                        return
        sys.exit(f"a watch stream did not reach revision {revision}; unanswered cancellations: {self.cancelling}")


def operations(request, answer):
    """Pairs of request and answer: these two, and those of all operations that a transaction has carried out."""
    yield request, answer
    if isinstance(answer, pb.TxnResponse):
        for asked, answered in zip(request.success if answer.succeeded else request.failure, answer.responses):
            inner = getattr(answered, answered.WhichOneof("response"))
            yield from operations(getattr(asked, asked.WhichOneof("request")), inner)


def writes(operation):
    """The puts and deletions of an operation, in all its branches."""
    if operation.HasField("request_txn"):
        nested = operation.request_txn
        return [write for inner in [*nested.success, *nested.failure] for write in writes(inner)]
    return [] if operation.HasField("request_range") else [getattr(operation, operation.WhichOneof("request"))]


def deletes_and_puts(txn):
    """True if one operation of a branch may delete a key that another may put."""

    def covers(delete, put):
        if not (isinstance(delete, pb.DeleteRangeRequest) and isinstance(put, pb.PutRequest)):
            return False
        return delete.key <= put.key and (
            delete.range_end == b"\0" or put.key < (delete.range_end or delete.key + b"\0")
        )

    for branch in txn.success, txn.failure:
        written = [(number, write) for number, operation in enumerate(branch) for write in writes(operation)]
        if any(one != other and covers(delete, put) for one, delete in written for other, put in written):
            return True
        if any(deletes_and_puts(operation.request_txn) for operation in branch):
            return True
    return False


class Comparison:
    def __init__(self, ours, theirs, seed):
        self.ours, self.theirs = ours, theirs
        self.draw = Requests(seed)
        self.compactions = []
        self.counts, self.known = collections.Counter(), collections.Counter()

    def note(self, difference):
        assert difference in KNOWN
        self.known[difference] += 1

    def expect_equal(self, what, ours, theirs, request=""):
        if type(ours) is not type(theirs) or ours != theirs:
            request, ours, theirs = (str(it).replace("v" * 1000, "")[:4000] for it in (request, ours, theirs))
            sys.exit(
                f"different answers at revision {self.draw.revision} to {what} {request}\nMilonga: {ours}\netcd: {theirs}"
            )

    def call(self, method, request):
        ours = self.ours.call(method, request)
        is_refused = isinstance(ours, Refusal)
        is_denied = is_refused and ours.message.endswith(DENIALS)
        # These do not go to etcd: the first could change its keys.
        if method == "Txn" and deletes_and_puts(request) and is_refused and ours == DUPLICATE_KEY:
            return self.note("delete and put")
        if method == "RangeStream" and request.sort_target and not request.sort_order:
            assert is_denied or is_refused and ours.code == "UNIMPLEMENTED", ours
            return self.note("stream with a sort target")
        if method == "HashKV" and request.revision in self.compactions:
            return self.note("hash of a compaction")
        theirs = self.theirs.call(method, request)
        if is_denied and isinstance(theirs, Refusal) and theirs.message.endswith(MALFORMED):
            return self.note("invalid and forbidden")
        if not is_refused and not isinstance(theirs, Refusal):
            self.remove_known(method, request, ours, theirs)
            self.draw.revision = theirs.header.revision
        self.expect_equal(f"{method} of {self.ours.user or 'no user'}", ours, theirs, request)
        self.counts[method + (" refused" if is_refused else "")] += 1
        return ours

    def remove_known(self, method, request, ours, theirs):
        for asked, answer in operations(request, ours):
            if isinstance(asked, pb.RangeRequest) and asked.keys_only and asked.sort_target != pb.RangeRequest.VALUE:
                for kv in answer.kvs:
                    if kv.lease:
                        self.note("lease of keys_only")
                        kv.lease = 0
        if method == "LeaseLeases" and ours != theirs:
            self.note("order of leases")
            theirs.leases.sort(key=lambda lease: lease.ID)
        if method == "HashKV":
            self.note("hash")
            ours.hash = theirs.hash

    def catch_up(self, streams):
        """Compares all that the watchers have got. The put moves the revision to the start of the newest watcher."""
        self.call("Put", pb.PutRequest(key=MARKER))
        for stream in streams:
            stream.catch_up(self.draw.revision)
        ours, theirs = (stream.seen for stream in streams)
        for watcher in sorted({*ours, *theirs}):
            for one, other in zip(ours[watcher], theirs[watcher]):
                is_event = not isinstance(one, tuple) and not isinstance(other, tuple)
                self.expect_equal(f"watcher {watcher}", one, other)
                self.counts["events" if is_event else "other watch responses"] += 1
            self.expect_equal(f"watcher {watcher}, in their number", len(ours[watcher]), len(theirs[watcher]))
        ours.clear()
        theirs.clear()

    def run_round(self):
        draw = self.draw
        streams = [WatchStream(self.ours), WatchStream(self.theirs)]
        # etcd answers no progress request without a watcher.
        (permanent,) = {stream.create(pb.WatchCreateRequest(key=MARKER)) for stream in streams}
        for _ in range(4):
            request = draw.watch()
            if self.compactions and draw.percent(10):
                request = pb.WatchCreateRequest(
                    key=b"a", range_end=b"\0", start_revision=self.compactions[-1], prev_kv=True
                )
            self.expect_equal("Watch", *(stream.create(request) for stream in streams), request)
            for _ in range(draw.random.randrange(25)):
                self.call(*draw.call())
            # Otherwise chance would decide which events come before a cancellation or a compaction.
            self.catch_up(streams)
            if draw.percent(30) and (others := sorted(streams[0].live - {permanent})):
                watcher = draw.pick(others)
                for stream in streams:
                    stream.cancel(watcher)
                    stream.catch_up(draw.revision)
                self.catch_up(streams)
            if draw.percent(25):
                request = pb.CompactionRequest(revision=max(1, draw.near(30)), physical=True)
                if not isinstance(self.call("Compact", request), Refusal):
                    self.compactions.append(request.revision)
        for stream in streams:
            stream.close()

    def manage(self, method, **fields):
        return self.call(method, message_type(method, "Request")(**fields))

    def act_as(self, user):
        self.ours.user = self.theirs.user = user
        if user and user not in self.ours.tokens:
            self.manage("Authenticate", name=user, password="right")
        if user and user not in self.ours.tokens:
            self.act_as("root")
            self.manage("UserAdd", name=user, password="right")
            self.ours.user = self.theirs.user = user

    def run_users_round(self, steps):
        draw = self.draw = UserRequests(self.draw.random.random())
        self.manage("AuthEnable")
        self.manage("UserAdd", name="root", password="right")
        self.manage("Authenticate", name="root", password="right")
        self.manage("AuthEnable")
        self.manage("UserGrantRole", user="root", role="root")
        self.manage("AuthEnable")
        self.manage("Authenticate", name="root", password="wrong")
        for _ in range(steps):
            manages = draw.percent(35)
            self.act_as("root" if manages and draw.percent(70) else draw.pick([None, "root", *3 * ["ann", "bob"]]))
            if draw.percent(5):
                self.compare_new_watcher(pb.WatchCreateRequest(**draw.span()))
            answer = self.call(*(draw.management() if manages else draw.call()))
            if isinstance(answer, Refusal) and answer == INVALID_TOKEN:
                for server in self.ours, self.theirs:
                    del server.tokens[server.user]
            if manages:
                self.act_as(None)
                self.manage("AuthStatus")
        self.manage("Authenticate", name="root", password="right")
        self.act_as("root")
        for method in "AuthDisable", "AuthDisable", "AuthStatus", "UserList":
            self.manage(method)

    def compare_new_watcher(self, request):
        streams = [WatchStream(self.ours), WatchStream(self.theirs)]
        for stream in streams:
            stream.create(request)
            stream.close()
        self.expect_equal(f"Watch of {self.ours.user}", *(stream.seen for stream in streams), request)


@contextlib.contextmanager
def running(command, log):
    with open(log, "w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield
        finally:
            if process.poll() is not None:
                print(log.read_text()[-2000:])
            process.kill()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("milonga")
    parser.add_argument("etcd")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--rounds", type=int, default=60, help="each has about 50 requests")
    parser.add_argument("--user-steps", type=int, default=1000, help="requests in the round on users")
    options = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    print(f"seed {options.seed}")
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Cluster(options.milonga, machines=1, etcd=1))
        folder, port = cluster.home, free_port()
        theirs = f"127.0.0.1:{port}"
        etcd = [
            options.etcd,
            "--data-dir",
            folder / "etcd",
            "--unsafe-no-fsync",
            "--listen-peer-urls",
            "http://127.0.0.1:0",
        ]
        etcd += ["--listen-client-urls", f"http://{theirs}", "--advertise-client-urls", f"http://{theirs}"]
        stack.enter_context(running(etcd, folder / "etcd.log"))
        comparison = Comparison(Server(cluster.front_ends[0].port), Server(port), options.seed)
        stack.callback(comparison.ours.channel.close)
        stack.callback(comparison.theirs.channel.close)
        comparison.expect_equal("gRPC's health check", comparison.ours.health(), comparison.theirs.health())
        for _ in range(options.rounds):
            comparison.run_round()
        comparison.run_users_round(options.user_steps)
    assert comparison.ours.largest_part <= STREAM_MESSAGE_BYTES_MAX, comparison.ours.largest_part
    print("equal:", ", ".join(f"{count} {name}" for name, count in sorted(comparison.counts.items())))
    for name, reason in KNOWN.items():
        print(f"known, {comparison.known[name]} times: {name}: {reason}")


if __name__ == "__main__":
    main()
