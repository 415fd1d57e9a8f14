"""Rounds with transactions: their batches and offsets, late and repeated requests, fencing and timeouts."""

from .batches import TRANSACTIONAL
from .comparison import transaction_state
from .normal import errors_of
from .records import IdempotenceRound, Producer
from .round import LONG_MS, Round

# The first version of each request under transactions v2.
SINCE_V2 = {"Produce": 12, "TxnOffsetCommit": 5, "EndTxn": 5}
SHORT_TIMEOUT_MS = 3000


class TransactionRound(IdempotenceRound):
    """Transactions v1: a producer adds partitions and groups itself, and keeps its epoch."""

    STEPS, KEEPS_EPOCH = 100, True

    def set_up(self):
        Round.set_up(self)
        # All producers that each transactional id has had.
        self.producers = {self.named("x"): [], self.named("y"): []}
        for name in self.producers:
            self.initialise(name)

    def steps(self):
        steps = {
            self.write: 15,
            self.send_offsets: 8,
            self.end: 10,
            self.restart: 1,
            self.resume: 1,
            self.time_out: 0.4,
        }
        steps |= {self.produce: 2, self.fetch: 6, self.list_offsets: 3, self.describe_producers: 2, self.inspect: 3}
        return steps | self.group_admin_steps() | {self.fetch_offsets: 8}

    def protocol_version(self, api):
        return self.version(api, last=SINCE_V2[api] - 1)

    def sender(self):
        """Returns a transactional id and its producer, sometimes an earlier one."""
        name = self.pick(list(self.producers))
        return name, self.mostly(self.producers[name][-1], *self.producers[name][-3:])

    def adopt(self, name, response):
        if not errors_of(response) and all(it.epoch < response["ProducerEpoch"] for it in self.producers[name]):
            self.producers[name].append(Producer(response))

    def initialise(self, name, timeout_ms=LONG_MS, **before):
        version = self.version("InitProducerId", 3 if before else 0)
        is_used = before and self.KEEPS_EPOCH and transaction_state(self.comparison.kafka, name) != "Empty"
        self.comparison.facts["used epoch"] = self.producers[name][-1].epoch if is_used else None
        self.adopt(
            name, self.call("InitProducerId", version, TransactionalId=name, TransactionTimeoutMs=timeout_ms, **before)
        )

    def restart(self):
        self.initialise(self.sender()[0], self.mostly(LONG_MS, 0, 900_001))

    def resume(self):
        """Only Milonga would keep the open transaction of a later producer."""
        name, producer = self.sender()
        if producer is self.producers[name][-1] or transaction_state(self.comparison.kafka, name) != "Ongoing":
            self.initialise(name, **producer.fields())

    def add_partitions(self, name, producer, partitions):
        fields = {"TransactionalId": name, "Topics": self.by_topic(partitions)} | producer.fields()
        self.call("AddPartitionsToTxn", **{f"V3AndBelow{field}": value for field, value in fields.items()})

    def add_group(self, name, producer):
        self.call("AddOffsetsToTxn", TransactionalId=name, GroupId=self.group, **producer.fields())

    def write(self):
        """Writes to every partition that it adds, since only Kafka gives the others a marker."""
        (name, producer), partitions = self.sender(), self.some_partitions()
        if self.percent(90):
            self.add_partitions(name, producer, partitions)
        for partition in partitions:
            if self.send(name, producer, partition) and self.percent(5):
                self.send(name, producer, partition, gap=2)

    def send(self, name, producer, partition, gap=0):
        batch = self.batch(TRANSACTIONAL, Sequence=producer.sequences[partition] + gap, **producer.fields())
        for _ in range(self.mostly(1, 2)):
            is_stored = self.send_batches({partition: batch}, self.protocol_version("Produce"), TransactionalId=name)
        producer.sequences[partition] += is_stored * len(batch["Entries"])
        return is_stored

    def send_offsets(self):
        name, producer = self.sender()
        if self.percent(90):
            self.add_group(name, producer)
        version = self.protocol_version("TxnOffsetCommit")
        self.call(
            "TxnOffsetCommit",
            version,
            TransactionalId=name,
            GroupId=self.group,
            Topics=self.offsets(),
            **producer.fields(),
        )

    def end(self, sender=None):
        name, producer = sender or self.sender()
        for _ in range(self.mostly(1, 2)):
            version = self.protocol_version("EndTxn")
            response = self.call(
                "EndTxn", version, TransactionalId=name, Committed=self.percent(65), **producer.fields()
            )
            self.adopt(name, producer.fields() | response)

    def time_out(self):
        name, partition = self.sender()[0], self.pick(self.partitions())
        self.initialise(name, SHORT_TIMEOUT_MS)
        producer = self.producers[name][-1]
        self.add_partitions(name, producer, [partition])
        self.send(name, producer, partition)
        self.comparison.await_both(
            lambda it: transaction_state(it, name) == "CompleteAbort", "the timeout of a transaction"
        )
        self.send(name, producer, partition)
        self.end((name, producer))
        self.initialise(name, **producer.fields())
        self.initialise(name)

    def inspect(self):
        self.call("DescribeTransactions", TransactionalIds=self.some([*self.producers, self.named("missing")]))
        states = self.some(["Ongoing", "Empty", "CompleteCommit", "CompleteAbort", "Unheard"], 0)
        producers, pattern = self.mostly([], [self.sender()[1].id]), self.mostly(None, ".*x", "x", "(")
        self.call("ListTransactions", StateFilters=states, ProducerIdFilters=producers, TransactionalIdPattern=pattern)


class EpochTransactionRound(TransactionRound):
    """Transactions v2: the server adds partitions and groups, and each end raises the epoch."""

    KEEPS_EPOCH = False

    def protocol_version(self, api):
        return self.version(api, SINCE_V2[api])

    def add_partitions(self, name, producer, partitions):
        pass

    def add_group(self, name, producer):
        pass
