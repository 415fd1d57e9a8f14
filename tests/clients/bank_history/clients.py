"""One client of the bank: python -m bank_history.clients ROLE NAME SETTINGS

It runs until it is killed, and prints its journal as lines of JSON. An error that no fault explains ends it.
"""

import contextlib
import http.client
import itertools
import json
import os
import random
import subprocess
import sys
import time
import uuid
from types import SimpleNamespace

from confluent_kafka import KafkaException, TopicPartition
from harness.etcd import Etcd, grpc, rpc
from harness.kafka import Kafka

from . import ACCOUNTS, FEED, TOPIC, as_change, offset_key, read_ends, read_state, total_key

# Shorter than a pause, so that a paused machine wakes up with requests whose clients have gone on.
REQUEST_SECONDS = 2
PRODUCER = {"partitioner": "murmur2_random", "transaction.timeout.ms": 10_000, "linger.ms": 0}
CONSUMER = {"auto.offset.reset": "earliest", "session.timeout.ms": 6000, "heartbeat.interval.ms": 500}


def note(**fields):
    os.write(1, encode(fields) + b"\n")


def encode(value):
    return json.dumps(value).encode()


def put(key, value):
    return {"request_put": {"key": key.encode(), "value": encode(value)}}


class Client:
    pause_seconds = 0.05

    def __init__(self, role, name, settings):
        self.role, self.name, self.settings = role, name, settings
        self.etcds = [Etcd(SimpleNamespace(address=it), REQUEST_SECONDS) for it in settings["etcd"]]
        self.kafka = Kafka(*(SimpleNamespace(address=it) for it in settings["kafka"]))
        self.producer = None

    def run(self):
        while True:
            try:
                self.step()
            except grpc.RpcError as error:
                assert error.code().name in ("UNAVAILABLE", "DEADLINE_EXCEEDED"), error
            time.sleep(random.uniform(0, self.pause_seconds))

    def get(self, key):
        found = random.choice(self.etcds).range(key=key.encode()).kvs
        return as_change(found[0]) if found else None

    def etcd_transaction(self, conditions, steps):
        return random.choice(self.etcds).kv.Txn(rpc.TxnRequest(compare=conditions, success=steps), REQUEST_SECONDS)

    def kafka_transaction(self, records, offsets=None, member=None):
        """Returns the outcome."""
        try:
            self.producer = self.producer or self.kafka.transactional_producer(self.name, PRODUCER)
            self.producer.begin_transaction()
            for record in records:
                self.producer.produce(**record)
            if offsets:
                self.producer.send_offsets_to_transaction(offsets, member, 20)
            self.producer.commit_transaction(20)
            return "committed"
        except KafkaException as error:
            print(error, file=sys.stderr)
            if error.args[0].txn_requires_abort():
                with contextlib.suppress(KafkaException):
                    self.producer.abort_transaction(20)
                    return "refused"

        self.producer = None
        return "unknown"


class Teller(Client):
    """Makes transfers. Each write is a `Change` whose revision is the condition."""

    def step(self):
        transfer, writes = self.prepare()
        note(transfer=transfer, way=self.role, writes=writes, outcome="unknown")
        note(transfer=transfer, **self.commit(transfer, writes))

    def prepare(self):
        transfer, amount, writes = uuid.uuid4().hex, random.randint(1, 99), []
        for old, change in zip(map(self.get, random.sample(ACCOUNTS, 2)), [-amount, amount]):
            entry = {"balance": old.value["balance"] + change, "number": old.value["number"] + 1}
            writes.append(old._replace(value=entry | {"transfer": transfer, "amount": change}))
        return transfer, writes


class EtcdTeller(Teller):
    def commit(self, _transfer, writes):
        conditions = [{"key": it.key.encode(), "target": "MOD", "mod_revision": it.revision} for it in writes]
        steps = [put(prefix + it.key, it.value) for it in writes for prefix in ["", f"milonga:send/{TOPIC}/"]]
        answer = self.etcd_transaction(conditions, steps)
        return {"outcome": "committed" if answer.succeeded else "conflict", "revision": answer.header.revision}


class KafkaTeller(Teller):
    def commit(self, _transfer, writes):
        places, records = {}, []

        def delivered(_error, record):
            places[record.key().decode()] = {"topic": TOPIC, "partition": record.partition(), "offset": record.offset()}

        for revision, key, entry in writes:
            record = {"key": key, "value": encode(entry)}
            records.append(record | {"topic": FEED, "headers": {"milonga.if-revision": str(revision)}})
            records.append(record | {"topic": TOPIC, "on_delivery": delivered})

        return {"outcome": self.kafka_transaction(records), "records": [places.get(it.key) for it in writes]}


class JsonTeller(Teller):
    """Sends a transaction with its idempotency key until `send` returns an answer."""

    def commit(self, transfer, writes):
        pairs = [{"key": it.key, "value": json.dumps(it.value)} for it in writes]
        request = {
            "if": [{"key": it.key, "revision": it.revision} for it in writes],
            "then": [{"put": it} for it in pairs] + [{"send": it | {"topic": TOPIC}} for it in pairs],
            "idempotency_key": transfer,
        }

        for retries in itertools.count():
            if answer := self.send(encode(request)):
                return answer | {"outcome": "committed" if answer["succeeded"] else "conflict", "retries": retries}
            time.sleep(0.1)


class HttpTeller(JsonTeller):
    requests = 0

    def send(self, request):
        self.requests += 1
        address = self.settings["etcd"][self.requests % len(self.etcds)]
        connection = http.client.HTTPConnection(address, timeout=REQUEST_SECONDS)

        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("POST", "/v1/txn", request, {"Content-Type": "application/json"})
            response = connection.getresponse()
            assert response.status in (200, 429, 503, 504), response.read()
            # Faults alone lose too few answers.
            if response.status == 200 and random.random() < 0.9:
                return json.load(response)


class CommandTeller(JsonTeller):
    pause_seconds = 0.5

    def send(self, request):
        done = subprocess.run(self.settings["command"], input=request, stdout=subprocess.PIPE)
        assert done.returncode in (0, 3, 6), done
        return json.loads(done.stdout) if done.returncode == 0 else None


class RustTeller(JsonTeller):
    def run(self):
        self.program = subprocess.Popen(self.settings["rust"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        super().run()

    def send(self, request):
        self.program.stdin.write(request + b"\n")
        answer = json.loads(self.program.stdout.readline())
        if "error" not in answer:
            return answer
        print(answer, file=sys.stderr)


class GroupMember(Client):
    """Adds records to totals. It puts no condition on a total: only the group's offset keeps it from counting twice."""

    def run(self):
        # The offset at which the batch of each partition begins, if that is known to have been committed.
        self.starts, self.batches = {}, {}
        self.consumer = self.kafka.consumer(CONSUMER | {"group.id": self.role})
        self.consumer.subscribe([TOPIC], on_assign=self.rebalance, on_revoke=self.rebalance)
        super().run()

    def rebalance(self, _consumer, _partitions):
        self.starts, self.batches = {}, {}
        note(rebalanced=self.role)

    def step(self):
        for _ in range(100):
            if (record := self.consumer.poll(0)) is None:
                break
            if not record.error():
                self.batches.setdefault(record.partition(), []).append(record)

        for partition, batch in list(self.batches.items()):
            start = self.starts.pop(partition, None)
            end = None if start is None else self.count(partition, start, batch)
            if end is None:
                end = self.committed_offset(partition)
                self.consumer.seek(TopicPartition(TOPIC, partition, end))
            self.starts[partition] = end
            del self.batches[partition]

    def count(self, partition, start, batch):
        """Returns the new offset if it was committed."""
        assert batch[0].offset() >= start, f"partition {partition} went from {start} to {batch[0].offset()}"
        total = self.get(total_key(self.role, partition)).value
        total["offset"] = batch[-1].offset() + 1
        total["records"] += len(batch)
        total["sum"] += sum(json.loads(record.value())["amount"] for record in batch)
        return total["offset"] if self.commit(partition, start, total) else None


class StepsMember(GroupMember):
    def committed_offset(self, partition):
        found = self.get(offset_key(self.role, partition))
        return found.value if found else 0

    def commit(self, partition, start, total):
        key = offset_key(self.role, partition)
        condition = {"target": "VALUE", "value": encode(start)} if start else {"target": "CREATE", "create_revision": 0}
        steps = [put(total_key(self.role, partition), total), put(key, total["offset"])]
        return self.etcd_transaction([condition | {"key": key.encode()}], steps).succeeded


class FeedMember(GroupMember):
    def committed_offset(self, partition):
        while True:
            with contextlib.suppress(KafkaException):
                [found] = self.consumer.committed([TopicPartition(TOPIC, partition)], REQUEST_SECONDS)
                if not found.error:
                    print(f"partition {partition} has the committed offset {found.offset}", file=sys.stderr)
                    return max(found.offset, 0)
            time.sleep(0.1)

    def commit(self, partition, _start, total):
        record = {"topic": FEED, "key": total_key(self.role, partition), "value": encode(total)}
        offsets = [TopicPartition(TOPIC, partition, total["offset"])]
        return self.kafka_transaction([record], offsets, self.consumer.consumer_group_metadata()) == "committed"


class Auditor(Client):
    """Reads all keys and offsets at once, and then the ends of the partitions."""

    def step(self):
        note(state=read_state(random.choice(self.etcds)), ends=read_ends(self.kafka))


ROLES = {
    "etcd": EtcdTeller,
    "kafka": KafkaTeller,
    "http": HttpTeller,
    "command": CommandTeller,
    "rust": RustTeller,
    "by-steps": StepsMember,
    "by-feed": FeedMember,
    "auditor": Auditor,
}

if __name__ == "__main__":
    role, name, settings = sys.argv[1:]
    ROLES[role](role, name, json.loads(settings)).run()
