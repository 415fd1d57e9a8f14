"""`milonga topic consume` and the console decode the records of Confluent's serializers for Python and JavaScript.

schema_records.py MILONGA
"""

import json
import os
import subprocess
import sys
from dataclasses import asdict, dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path

from confluent_kafka.schema_registry import (
    Schema,
    SchemaReference,
    SchemaRegistryClient,
    header_schema_id_serializer,
)
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, json_format, message_factory
from harness import output_of
from harness.browser import Viewer, chromium
from harness.cluster import Cluster, free_port, scratch_folder
from harness.kafka import Kafka, flush
from harness.schema_registry import RecordingRegistry

FILES = Path(__file__).parent / "schemas"
UNKNOWN = b"\0\0\0\x27\x0fplain"


def avro_record(name, **fields):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": it} for key, it in fields.items()]}


AVRO_PRICE = avro_record("common.Price", currency="string", cents="long")
AVRO_ORDER = avro_record("shop.Order", item="string", price="common.Price", note=["null", "string"])
AVRO_BILL = avro_record(
    "shop.Bill",
    total={"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
    due={"type": "int", "logicalType": "date"},
    sent={"type": "long", "logicalType": "timestamp-micros"},
    serial="long",
)
ORDER = {"item": "tango-shoes", "price": {"currency": "ARS", "cents": 12900}}
PROTOBUF_ORDER = ORDER | {"placed_at": "2027-01-03T09:00:00Z", "tags": {"size": "41"}}


@dataclass
class Case:
    """A value that each language writes to `topic`."""

    topic: str
    kind: str
    value: dict
    message: str | None
    has_header: bool


CASES = [
    Case(f"{name}-{form}", kind, value, message, form == "header")
    for form in ("prefix", "header")
    for name, kind, value, message in [
        ("avro", "Avro", ORDER | {"note": None}, None),
        ("json", "Json", ORDER, None),
        ("protobuf", "Protobuf", PROTOBUF_ORDER, "shop.Order"),
        # The two languages give it different paths, since it follows a map.
        ("nested", "Protobuf", {"instalments": 3}, "shop.Order.Payment"),
    ]
]


class Producers:
    def __init__(self, cluster, url):
        self.url, self.client = url, SchemaRegistryClient({"url": url})
        self.producer = Kafka(*cluster.serving("kafka")).producer()
        self.descriptors = cluster.home / "descriptors"
        protoc = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--include_imports"]
        output_of([*protoc, f"-o{self.descriptors}", "order.proto"], cwd=FILES)
        files = descriptor_pb2.FileDescriptorSet.FromString(self.descriptors.read_bytes()).file
        self.order_class = message_factory.GetMessages(files)["shop.Order"]
        self.client.register_schema("price", Schema(json.dumps(AVRO_PRICE), "AVRO"))

    def send_with_python(self, case):
        settings = {"schema.id.serializer": header_schema_id_serializer} if case.has_header else {}
        value = case.value
        if case.kind == "Avro":
            schema = Schema(json.dumps(AVRO_ORDER), "AVRO", [SchemaReference("common.Price", "price", 1)])
            serializer = AvroSerializer(self.client, schema, conf=settings)
        elif case.kind == "Json":
            serializer = JSONSerializer('{"title": "Order", "type": "object"}', self.client, conf=settings)
        else:
            descriptor = self.order_class.DESCRIPTOR.file.pool.FindMessageTypeByName(case.message)
            value = json_format.ParseDict(value, message_factory.GetMessageClass(descriptor)())
            serializer = ProtobufSerializer(type(value), self.client, settings)

        context = SerializationContext(case.topic, MessageField.VALUE, [])
        key = AvroSerializer(self.client, '"string"', conf=settings)
        key = key("python", SerializationContext(case.topic, MessageField.KEY, context.headers))
        self.producer.produce(case.topic, serializer(value, context), key, headers=context.headers)

    def send_with_javascript(self, cases):
        command = ["node", FILES / "serialize.js", self.url, self.descriptors]
        lines = output_of(command, input=json.dumps([asdict(it) for it in cases])).splitlines()
        for case, record in zip(cases, map(json.loads, lines), strict=True):
            headers = [(name, bytes.fromhex(value)) for name, value in record["headers"]]
            self.producer.produce(case.topic, bytes.fromhex(record["value"]), "javascript", headers=headers)

    def send_all(self, cases):
        for case in cases:
            self.send_with_python(case)
        self.send_with_javascript(cases)

        sent = datetime(2027, 1, 3, 9, 0, 0, 1, UTC)
        bill = {"total": Decimal("-129.50"), "due": date(2027, 2, 1), "sent": sent, "serial": 2**63 - 1}
        serializer = AvroSerializer(self.client, json.dumps(AVRO_BILL))
        self.producer.produce("bills", serializer(bill, SerializationContext("bills", MessageField.VALUE)))
        self.producer.produce("bills", UNKNOWN)
        flush(self.producer)


def consume(cluster, topic, url, *flags):
    command = cluster.command("topic", "consume", topic, "--schema-registry", url, *flags)
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)


def check_cases(cluster, url, cases):
    for case in cases:
        python, javascript = map(json.loads, consume(cluster, case.topic, url, "-o", "json").stdout.splitlines())
        assert python["decoded_key"]["data"] == "python" and "decoded_key" not in javascript, (python, javascript)
        for decoded in python["decoded_value"], javascript["decoded_value"]:
            assert decoded.get("data") == case.value, (case, decoded)
            assert decoded["format"] == case.kind.lower() and ("-" in decoded["schema"]) == case.has_header, decoded
            assert case.message in (None, decoded["name"]), decoded


def check_text(cluster, url):
    printed = consume(cluster, "bills", url)
    bill = '{"total":-129.50,"due":"2027-02-01","sent":"2027-01-03T09:00:00.000001Z","serial":9223372036854775807}'
    assert printed.stdout == f"{bill}\n{UNKNOWN.decode()}\n", printed
    assert "schema 9999" in printed.stderr and "no such schema" in printed.stderr, printed


def check_failures(cluster, registry):
    """The bytes are printed with the reason, and without the password."""
    for url, reason in [
        (registry.private_url.replace("ann", "bob"), "refuses the request"),
        (registry.private_url.replace("127.0.0.1", "localhost"), "does not answer"),
        (f"http://ann:secret@127.0.0.1:{free_port()}", "does not answer"),
    ]:
        printed = consume(cluster, "bills", url, "-o", "json")
        first = json.loads(printed.stdout.splitlines()[0])
        assert reason in first["decoded_value"]["error"] and first["encoding"] == "base64", printed
        assert "cret" not in printed.stdout + printed.stderr, printed

    refused = cluster.attempt("topic", "consume", "bills", "--schema-registry", "ann:secret@registry")
    assert refused.returncode == 2 and "secret" not in refused.stderr, refused


def check_console(browser, cluster):
    with Viewer(browser, f"http://{cluster.serving('console')[0].address}/") as viewer:
        viewer.open("topic?topic=bills")
        viewer.sees('"total":-129.50', "schema 9999", "no such schema")
        viewer.open("record?topic=protobuf-header&partition=0&offset=0")
        viewer.sees("Protobuf · shop.Order", '"currency": "ARS"', '"python"')
        viewer.check_layout()
        viewer.open("timeline")
        viewer.sees('{"instalments":3}')

    with Viewer(browser, f"http://{cluster.add_front_end('console').address}/") as viewer:
        viewer.open("record?topic=bills&partition=0&offset=0")
        viewer.sees("00 00 00 00", "pass --schema-registry")


def main():
    with chromium() as browser, scratch_folder("registry") as folder:
        registry = RecordingRegistry(FILES, folder)
        os.environ["SSL_CERT_FILE"] = str(registry.authority)
        flags = ["--schema-registry", registry.private_url]
        with Cluster(sys.argv[1], machines=1, separate=False, flags=flags, kafka=1, console=1) as cluster:
            Producers(cluster, registry.url).send_all(CASES)
            check_cases(cluster, registry.private_url, CASES)
            check_text(cluster, registry.url)
            check_failures(cluster, registry)
            check_console(browser, cluster)


if __name__ == "__main__":
    main()
