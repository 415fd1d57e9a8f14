"""Record batches as dicts. A record is a tuple of its time, key, value and headers."""

import functools
import gzip
import io
import struct

from harness.kafka_wire import read_varint, varint

GZIP, LOG_APPEND_TIME, TRANSACTIONAL, CONTROL = 1, 8, 16, 32
# The parts of a batch's header before and behind the end of its checksum.
FRAME, HEADER = struct.Struct(">qiibI"), struct.Struct(">hiqqqhii")
CRC_TABLE = [functools.reduce(lambda crc, _: crc >> 1 ^ 0x82F63B78 * (crc & 1), range(8), byte) for byte in range(256)]


def crc32c(data):
    return functools.reduce(lambda crc, byte: CRC_TABLE[(crc ^ byte) & 255] ^ crc >> 8, data, 0xFFFFFFFF) ^ 0xFFFFFFFF


def signed(number):
    return varint(number << 1 ^ number >> 63)


def read_signed(source):
    number = read_varint(source)
    return number >> 1 ^ -(number & 1)


def sized(data):
    return signed(-1) if data is None else signed(len(data)) + data


def read_sized(source):
    length = read_signed(source)
    return None if length < 0 else source.read(length)


def encode_batch(batch):
    times, body = [record[0] for record in batch["Entries"]], b""
    for number, (time_ms, key, value, headers) in enumerate(batch["Entries"]):
        record = b"\0" + signed(time_ms - times[0]) + signed(number) + sized(key) + sized(value) + signed(len(headers))
        body += sized(record + b"".join(sized(name) + sized(text) for name, text in headers))
    producer = (batch.get(field, -1) for field in ("ProducerId", "ProducerEpoch", "Sequence"))
    checked = HEADER.pack(batch["Attributes"], len(times) - 1, times[0], max(times), *producer, len(times))
    checked += gzip.compress(body, mtime=0) if batch["Attributes"] & GZIP else body
    return FRAME.pack(0, len(checked) + 9, -1, 2, crc32c(checked)) + checked


def decode_batches(data):
    """Yields the whole batches. Kafka may end with a part of one, which clients drop."""
    while len(data) >= FRAME.size:
        offset, length, leader_epoch, _, checksum = FRAME.unpack_from(data)
        if len(data) < 12 + length:
            return
        checked, data = data[FRAME.size : 12 + length], data[12 + length :]
        assert crc32c(checked) == checksum, f"the batch at {offset} has a wrong checksum"
        attributes, last, first_ms, latest_ms, producer, epoch, sequence, count = HEADER.unpack_from(checked)
        body = checked[HEADER.size :]
        source = io.BytesIO(gzip.decompress(body) if attributes & GZIP else body)
        records = [decode_record(io.BytesIO(read_sized(source)), first_ms) for _ in range(count)]
        if attributes & (CONTROL | LOG_APPEND_TIME):
            latest_ms, records = "clock", [("clock", *record[1:]) for record in records]
        batch = {
            "FirstOffset": offset,
            "LastOffset": offset + last,
            "LeaderEpoch": leader_epoch,
            "Attributes": attributes,
        }
        batch |= {"ProducerId": producer, "ProducerEpoch": epoch, "Sequence": sequence}
        yield batch | {"MaxTimestamp": latest_ms, "Entries": tuple(records)}


def decode_record(source, first_ms):
    source.read(1)
    time_ms, _ = first_ms + read_signed(source), read_signed(source)
    key, value = read_sized(source), read_sized(source)
    return time_ms, key, value, tuple((read_sized(source), read_sized(source)) for _ in range(read_signed(source)))
