"""Kafka's requests in any version, encoded by the specifications in the jar of its client.

A message is a dict with the specification's field names. Fields that a version lacks are left out, and missing ones get
their defaults. A UUID is an integer.
"""

import functools
import io
import json
import re
import select
import socket
import struct
import zipfile
from pathlib import Path

FORMATS = {"bool": ">?", "int8": ">b", "int16": ">h", "uint16": ">H", "int32": ">i", "int64": ">q", "float64": ">d"}
TIMEOUT_SECONDS = 60


def load_specifications(jars):
    (jar,) = Path(jars).glob("kafka-clients-*[0-9].jar")
    with zipfile.ZipFile(jar) as files:
        texts = [
            files.read(name).decode() for name in files.namelist() if re.fullmatch(r"common/message/.*\.json", name)
        ]
    return {it["name"]: it for it in (json.loads(re.sub(r"(?m)^\s*//.*", "", text)) for text in texts)}


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def read_varint(source):
    (byte,) = source.read(1)
    return byte if byte < 128 else byte & 127 | read_varint(source) << 7


def read_fixed(source, layout):
    return struct.unpack(layout, source.read(struct.calcsize(layout)))[0]


@functools.cache
def parse_versions(text):
    if text == "none":
        return range(0)
    first, _, last = text.replace("+", "-999").partition("-")
    return range(int(first), int(last or first) + 1)


def default_of(field):
    kind, default = field["type"], str(field.get("default", ""))
    if default == "null":
        return None
    if kind == "bool":
        return default.lower() == "true"
    if kind in FORMATS or kind == "uuid":
        return int(default or "0", 0)
    return {"string": default, "bytes": b"", "records": b""}.get(kind, [] if kind.startswith("[]") else {})


class Codec:
    """One version of one message. Tagged fields are read, but never written."""

    def __init__(self, specification, version):
        self.fields, self.version = specification["fields"], version
        self.is_flexible = self.applies(specification, "flexibleVersions")
        self.structs = {it["name"]: it["fields"] for it in specification.get("commonStructs", [])}

    def applies(self, field, versions):
        return self.version in parse_versions(field.get(versions, "none"))

    def untagged(self, fields):
        return [it for it in fields if self.applies(it, "versions") and not self.applies(it, "taggedVersions")]

    def encode(self, fields, message):
        unknown = message.keys() - {field["name"] for field in fields}
        assert not unknown, f"unknown fields: {unknown}"
        parts = [
            self.encode_value(it, it["type"], message.get(it["name"], default_of(it))) for it in self.untagged(fields)
        ]
        return b"".join(parts) + b"\0" * self.is_flexible

    def encode_value(self, field, kind, value):
        is_nullable = kind == field["type"] and self.applies(field, "nullableVersions")
        assert value is not None or is_nullable, f"{field['name']} cannot be null in version {self.version}"
        if kind in FORMATS:
            return struct.pack(FORMATS[kind], value)
        if kind == "uuid":
            return value.to_bytes(16, "big")
        if kind[0].isupper():
            return (
                b"\xff"
                if value is None
                else b"\1" * is_nullable + self.encode(field.get("fields") or self.structs[kind], value)
            )
        value = value.encode() if isinstance(value, str) else value
        length = -1 if value is None else len(value)
        head = varint(length + 1) if self.is_flexible else struct.pack(">h" if kind == "string" else ">i", length)
        if kind.startswith("[]"):
            return head + b"".join(self.encode_value(field, kind[2:], item) for item in value or [])
        return head + (value or b"")

    def decode(self, fields, source):
        message = {it["name"]: self.decode_value(it, it["type"], source) for it in self.untagged(fields)}
        for _ in range(read_varint(source) if self.is_flexible else 0):
            tag, content = read_varint(source), io.BytesIO(source.read(read_varint(source)))
            (field,) = (it for it in fields if self.applies(it, "taggedVersions") and int(it["tag"]) == tag)
            message[field["name"]] = self.decode_value(field, field["type"], content)
        return message

    def decode_value(self, field, kind, source):
        is_nullable = kind == field["type"] and self.applies(field, "nullableVersions")
        if kind in FORMATS:
            return read_fixed(source, FORMATS[kind])
        if kind == "uuid":
            return int.from_bytes(source.read(16), "big")
        if kind[0].isupper():
            is_null = is_nullable and read_fixed(source, ">b") < 0
            return None if is_null else self.decode(field.get("fields") or self.structs[kind], source)
        length = read_varint(source) - 1 if self.is_flexible else read_fixed(source, ">h" if kind == "string" else ">i")
        if length < 0:
            assert is_nullable, f"{field['name']} is null in version {self.version}"
            return None
        if kind.startswith("[]"):
            return [self.decode_value(field, kind[2:], source) for _ in range(length)]
        return source.read(length).decode() if kind == "string" else source.read(length)


class Connection:
    """Has one request in flight at most."""

    def __init__(self, specifications, address):
        self.specifications, self.awaited = specifications, None
        self.socket = socket.create_connection(address.split(":"), TIMEOUT_SECONDS)
        self.reader = self.socket.makefile("rb")

    def close(self):
        self.reader.close()
        self.socket.close()

    def call(self, api, version, request):
        self.send(api, version, request)
        return self.receive()

    def send(self, api, version, request):
        specification = self.specifications[f"{api}Request"]
        codec = Codec(specification, version)
        frame = struct.pack(">hhih6s", specification["apiKey"], version, 0, 6, b"client") + b"\0" * codec.is_flexible
        frame += codec.encode(codec.fields, request)
        self.socket.sendall(struct.pack(">i", len(frame)) + frame)
        self.awaited = api, version

    def has_response(self):
        return bool(select.select([self.socket], [], [], 0)[0])

    def receive(self):
        api, version = self.awaited
        codec = Codec(self.specifications[f"{api}Response"], version)
        assert self.reader.peek(1), f"the connection was closed after {api} {version}"
        source = io.BytesIO(self.reader.read(read_fixed(self.reader, ">i")))
        source.read(4 + (codec.is_flexible and api != "ApiVersions"))
        response = codec.decode(codec.fields, source)
        assert not source.read(), f"the response to {api} {version} is too long"
        return response

    def offered_versions(self):
        """Returns the set of versions for the name of each API."""
        requests = {it["apiKey"]: it for it in self.specifications.values() if it["type"] == "request"}
        offered = {}
        for api in self.call("ApiVersions", 0, {})["ApiKeys"]:
            request = requests[api["ApiKey"]]
            versions = set(range(api["MinVersion"], api["MaxVersion"] + 1))
            offered[request["name"].removesuffix("Request")] = versions.intersection(
                parse_versions(request["validVersions"])
            )
        return offered
