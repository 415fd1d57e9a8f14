"""Calls of Kafka's protocol with confluent-kafka, and topics whose every record can be checked."""

import time

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from . import payload

FOREVER = {"retention.ms": -1}
# For machines that can lose their power: see "Failover" in docs/kafka.md.
SHORT_TIMEOUTS = {"socket.timeout.ms": 10_000, "socket.connection.setup.timeout.ms": 5000}
TIMEOUT_SECONDS = 240


def login_settings(authority, user, password):
    tls = {"security.protocol": "sasl_ssl", "ssl.ca.location": str(authority)}
    return tls | {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": user, "sasl.password": password}


class Kafka:
    def __init__(self, *front_ends, settings=None):
        servers = ",".join(front_end.address for front_end in front_ends)
        self.settings = {"bootstrap.servers": servers, "log_level": 2, "reconnect.backoff.max.ms": 1000}
        self.settings |= settings or {}
        self.admin = AdminClient({"socket.timeout.ms": TIMEOUT_SECONDS * 1000} | self.settings)

    def create(self, name, partitions, settings=None):
        config = {key: str(value) for key, value in (settings or {}).items()}
        self.admin.create_topics([NewTopic(name, partitions, config=config)])[name].result()

    def delete(self, name):
        self.admin.delete_topics([name])[name].result()

    def configure(self, name, setting, value):
        entry = ConfigEntry(setting, str(value), incremental_operation=AlterConfigOpType.SET)
        topic = ConfigResource("topic", name, incremental_configs=[entry])
        self.admin.incremental_alter_configs([topic])[topic].result()

    def configure_group(self, name, settings):
        entries = [ConfigEntry(*it, incremental_operation=AlterConfigOpType.SET) for it in settings.items()]
        group = ConfigResource("group", name, incremental_configs=entries)
        self.admin.incremental_alter_configs([group])[group].result()

    def producer(self, settings=None):
        """Returns an idempotent producer that never gives up a record."""
        usual = {"enable.idempotence": True, "message.timeout.ms": 0, "queue.buffering.max.kbytes": 65536}
        return Producer(self.settings | usual | (settings or {}))

    def transactional_producer(self, name, settings=None):
        # See "Particular clients" in docs/compatibility.md.
        usual = {"transactional.id": name, "metadata.recovery.strategy": "none"}
        producer = Producer(self.settings | usual | (settings or {}))
        producer.init_transactions(TIMEOUT_SECONDS)
        return producer

    def consumer(self, settings=None):
        usual = {"group.id": "reader", "enable.auto.commit": False, "auto.offset.reset": "error"}
        return Consumer(self.settings | usual | {"fetch.queue.backoff.ms": 10} | (settings or {}))

    def read(self, name, partitions, settings=None):
        """Yields the committed records of a topic, from offset 0 to the end."""
        consumer = self.consumer({"enable.partition.eof": True} | (settings or {}))
        consumer.assign([TopicPartition(name, partition, 0) for partition in range(partitions)])
        ended, progress = set(), time.monotonic()
        while len(ended) < partitions:
            assert time.monotonic() - progress < TIMEOUT_SECONDS, f"only {len(ended)} partitions of {name} have ended"
            for record in consumer.consume(1000, 0.2):
                progress = time.monotonic()
                if record.error():
                    assert record.error().code() == KafkaError._PARTITION_EOF, f"{name}: {record.error()}"
                    ended.add(record.partition())
                else:
                    yield record
        consumer.close()


def send(producer, topic, value, **options):
    """Queues a record, and waits while the queue is full."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            return producer.produce(topic, value, **options)
        except BufferError:
            assert time.monotonic() < deadline, f"{topic} takes no records"
            producer.poll(0.05)


def flush(producer):
    assert producer.flush(TIMEOUT_SECONDS) == 0, "records were not acknowledged in time"


def check_delivery(error, _record):
    assert error is None, error


class NumberedTopic:
    """A new topic whose records go to the partitions in turn, so that partition and offset determine each value."""

    def __init__(self, kafka, name, partitions, record_bytes, settings=None):
        kafka.create(name, partitions, settings)
        self.name, self.partitions, self.record_bytes, self.sent = name, partitions, record_bytes, 0

    @property
    def sent_bytes(self):
        return self.sent * self.record_bytes

    def produce(self, producer, records, on_delivery=check_delivery):
        for number in range(self.sent, self.sent + records):
            value = payload(self.name, number, self.record_bytes)
            send(producer, self.name, value, partition=number % self.partitions, on_delivery=on_delivery)
        self.sent += records

    def grow_to(self, producer, size):
        self.produce(producer, max(0, round(size / self.record_bytes) - self.sent))

    def check(self, kafka):
        found = 0
        for record in kafka.read(self.name, self.partitions):
            number = record.offset() * self.partitions + record.partition()
            expected = payload(self.name, number, self.record_bytes)
            assert record.value() == expected, f"record {number} of {self.name} is {record.value()[:40]}"
            found += 1
        assert found == self.sent, f"{self.name} has {found} of {self.sent} records"
