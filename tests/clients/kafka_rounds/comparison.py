"""Sends a request to both servers, and compares their responses."""

import collections
import contextlib
import itertools
import random
import re
import threading
import time
from types import SimpleNamespace

from harness.kafka_wire import TIMEOUT_SECONDS, Connection

from . import codes
from .known import KNOWN
from .normal import Aliases, differences, errors_of, key_of, values_of

# Kafka's controller answers these before the broker knows of the change.
METADATA_CHANGES = {"CreateTopics", "DeleteTopics", "CreatePartitions", "AlterConfigs", "IncrementalAlterConfigs"}
# These show the objects of other rounds, too.
LISTS = {"ListGroups": "Groups", "ListTransactions": "TransactionStates", "ListConfigResources": "ConfigResources"}
READS = re.compile(r"List.*|.*Describe.*|Fetch|OffsetFetch|Metadata|OffsetForLeaderEpoch")
BARRIER = {"ResourceType": 2, "ResourceName": "barrier"}
barrier_lock, barrier_values = threading.Lock(), itertools.count(1)


class Diverged(Exception):
    """The servers have different states, so the round cannot go on."""


def poll(condition, what):
    deadline, pause = time.monotonic() + TIMEOUT_SECONDS, 0.002
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(pause := min(pause * 2, 0.2))
    return result


def prepare_kafka(specifications, address):
    """Lets Kafka create and load its internal topics."""
    with contextlib.closing(Connection(specifications, address)) as kafka:
        topic = {"Name": BARRIER["ResourceName"], "NumPartitions": 1, "ReplicationFactor": 1}
        kafka.call("CreateTopics", 7, {"Topics": [topic]})
        share_partition = "group:bWlsb25nYS1jbGllbnRzMQ:0"
        requests = [
            ("FindCoordinator", 6, {"KeyType": kind, "CoordinatorKeys": [share_partition]}) for kind in range(3)
        ]
        # This also uses up the producer id 0, which responses have where they mean none.
        requests.append(("InitProducerId", 4, {"TransactionalId": "first", "TransactionTimeoutMs": 1000}))
        for request in [*requests, ("OffsetFetch", 7, {"GroupId": "first"})]:
            poll(lambda: not errors_of(kafka.call(*request)), "Kafka's coordinators")


class Server:
    """One round's connections to one of the two. A request that may have to wait gets a `channel` of its own."""

    def __init__(self, name, specifications, address, prefix):
        self.channels = collections.defaultdict(lambda: Connection(specifications, address))
        self.name, self.aliases, self.prefix = name, Aliases(), prefix
        self.is_dry_run = False

    def send(self, api, version, request, channel=None):
        self.channels[channel].send(api, version, self.aliases.resolve(request))
        self.is_dry_run = request.get("validateOnly")

    def receive(self, api, channel=None):
        try:
            response = self.channels[channel].receive()
        except TimeoutError:
            raise AssertionError(f"{self.name} has not answered {api}") from None
        if api in LISTS:
            response[LISTS[api]] = [it for it in response[LISTS[api]] if key_of(it).startswith(self.prefix)]
        if self.is_dry_run:
            # Kafka makes up ids that no topic ever gets. They must not use up an alias.
            response["Topics"] = [it | {"TopicId": 0} for it in response["Topics"]]
        return self.aliases.normalise(response)

    def call(self, api, version, **request):
        self.send(api, version, request)
        return self.receive(api)


class Comparison:
    def __init__(self, specifications, addresses, name, log):
        self.name, self.random, self.log = name, random.Random(name), open(log, "w")
        self.milonga = Server("Milonga", specifications, addresses[0], f"{name}-")
        self.kafka = Server("Kafka", specifications, addresses[1], f"{name}-")
        self.servers = self.milonga, self.kafka
        self.offered = [server.channels[None].offered_versions() for server in self.servers]
        self.calls, self.known, self.codes = collections.Counter(), collections.Counter(), set()
        self.failures, self.has_diverged, self.last_responses = {}, False, None
        # What a round knows about the state, for the rules of KNOWN.
        self.facts = {}

    def close(self):
        self.log.close()
        for server in self.servers:
            for connection in server.channels.values():
                connection.close()

    def version(self, api, first=0, last=999):
        """Draws a version that both offer, more often the newest."""
        versions = sorted(it for it in self.offered[0][api] & self.offered[1][api] if first <= it <= last)
        return self.random.choice([versions[-1], *self.random.choices(versions, k=2)])

    def call(self, api, version=None, **request):
        """Returns Kafka's response."""
        return self.finish(self.begin(api, version, None, request))

    def begin(self, api, version, channel, request):
        version = self.version(api) if version is None else version
        for server in self.servers:
            server.send(api, version, request, channel)
        return SimpleNamespace(api=api, version=version, request=request, channel=channel)

    def finish(self, sent):
        ours, theirs = (server.receive(sent.api, sent.channel) for server in self.servers)
        if sent.api in METADATA_CHANGES and 0 in values_of(theirs, "ErrorCode"):
            self.await_metadata()
        if sent.api == "Produce" and errors_of(ours) == {codes.NOT_LEADER_OR_FOLLOWER}:
            self.known["gap in the sequence"] += 1
            ours = self.milonga.call(sent.api, sent.version, **sent.request)
        if sent.api in ("InitProducerId", "EndTxn") and sent.request["TransactionalId"]:
            self.await_markers(sent.request["TransactionalId"])
        if sent.api == "InitProducerId" and errors_of(theirs) == {codes.CONCURRENT_TRANSACTIONS}:
            self.known["new producer over an open transaction"] += 1
            ours, theirs = (server.call(sent.api, sent.version, **sent.request) for server in self.servers)
        self.compare(sent, ours, theirs)
        self.last_responses = ours, theirs
        return theirs

    def compare(self, sent, ours, theirs):
        self.calls[sent.api, sent.version] += 1
        self.codes |= errors_of(theirs)
        number, has_diverged = self.calls.total(), False
        print(f"{number} {sent.api} {sent.version} {sent.request}\n  Kafka: {theirs}", file=self.log)
        for path, our, their, parents in differences(ours, theirs):
            field = sent.api + re.sub(r"\[.*?\]", "", path)
            found = SimpleNamespace(**vars(sent), path=path, ours=our, theirs=their, parents=parents)
            found.responses, found.facts = (ours, theirs), self.facts
            rule = next((it for it in KNOWN if it.explains(field, found)), None)
            text = f"{path}: Milonga {our!r:.300}, Kafka {their!r:.300}"
            print(f"  {rule.name if rule else 'DIFFERENT'}: {text}", file=self.log)
            if rule:
                self.known[rule.name] += 1
                has_diverged |= rule.ends_round
            else:
                kind = f"{field} {our}, {their}" if field.endswith("ErrorCode") else field
                self.failures.setdefault(kind, f"{self.name}, request {number}, version {sent.version}: {text}")
                has_diverged |= not READS.fullmatch(sent.api) and not all(map(errors_of, parents))
        if has_diverged:
            raise Diverged

    def await_metadata(self):
        """Kafka's broker shows a change before it has acted on it, but not before it has acted on the one before."""
        shown = [BARRIER | {"ConfigurationKeys": ["retention.ms"]}]
        for _ in range(2):
            with barrier_lock:
                value = next(barrier_values)
                change = BARRIER | {"Configs": [{"Name": "retention.ms", "Value": str(value)}]}
                self.kafka.call("IncrementalAlterConfigs", 1, Resources=[change])
                poll(
                    lambda: str(value) in values_of(self.kafka.call("DescribeConfigs", 4, Resources=shown), "Value"),
                    "metadata",
                )

    def await_markers(self, transactional_id):
        poll(lambda: not transaction_state(self.kafka, transactional_id).startswith("Prepare"), "Kafka's markers")

    def await_both(self, condition, what):
        for server in self.kafka, self.milonga:
            poll(lambda: condition(server), f"{what} in {server.name}")


def transaction_state(server, transactional_id):
    return next(
        values_of(server.call("DescribeTransactions", 0, TransactionalIds=[transactional_id]), "TransactionState")
    )
