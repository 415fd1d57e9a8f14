"""The console with 10,000 partitions and a million keys: pages load in parts, and memory stays bounded."""

import argparse
import json
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import TopicPartition
from harness import MIB, wait_until
from harness.browser import Viewer, chromium
from harness.cluster import Cluster
from harness.etcd import Etcd
from harness.kafka import Kafka
from playwright.sync_api import expect

KEYS_PER_TRANSACTION = 125
ELEMENTS_MAX = 6000
ANSWER_BYTES_MAX = MIB
LOAD_MS = 300_000
# More past states than the console keeps at a time.
MOMENTS = 6


def key_of(number):
    return f"/items/{number:08}"


def fill(cluster, partitions, keys):
    """Writes all data, and returns a position for each value of a counter."""
    etcd = Etcd(*cluster.serving("etcd")).wait_until_ready()

    def put_from(start):
        numbers = range(start, min(keys, start + KEYS_PER_TRANSACTION))
        etcd.put({key_of(it).encode(): b'{"stock":%d}' % it for it in numbers})

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(put_from, range(0, keys, KEYS_PER_TRANSACTION)))
    kafka = Kafka(*cluster.serving("kafka"))
    kafka.create("wide", partitions)
    producer = kafka.producer()
    for partition in range(partitions):
        producer.produce("wide", f"record {partition}.", partition=partition)
    assert producer.flush(600) == 0
    consumer = kafka.consumer()
    consumer.commit(offsets=[TopicPartition("wide", it, 0) for it in range(partitions)], asynchronous=False)
    consumer.close()
    positions = []
    for number in range(MOMENTS):
        etcd.put({b"/a-counter": b"moment %d" % number})
        positions.append(cluster.status()["end"] - 1)
    return positions


def visit(viewer, console, route, text):
    viewer.page.evaluate("performance.clearResourceTimings()")
    start = time.monotonic()
    viewer.open(route, LOAD_MS)
    viewer.sees(text)
    seconds = time.monotonic() - start
    elements = viewer.element_count()
    largest = viewer.page.evaluate(
        "Math.max(...performance.getEntriesByType('resource').map((it) => it.decodedBodySize))"
    )
    memory = console.memory_bytes() // MIB
    print(f"{route:42} {seconds:5.1f} s {elements:5} elements {largest:7} bytes at once {memory:5} MiB", flush=True)
    assert elements <= ELEMENTS_MAX and largest <= ANSWER_BYTES_MAX


def count_all(viewer, path, part_of=lambda answer: answer):
    """Reads a whole list, part by part."""
    count, cursor = 0, ""
    while cursor is not None:

        def ask():
            status, text = viewer.fetch(f"api/{path}&limit=500{cursor}")
            answer = json.loads(text)
            assert status == 200 or answer["code"] == "busy", text
            return status == 200 and answer

        part = part_of(wait_until(ask, LOAD_MS / 1000, path))
        count += len(part["items"])
        cursor = part["next"] and f"&cursor={part['next']}"
    return count


def browse(viewer, console, options, positions):
    last_key, last_partition = key_of(options.keys - 1), options.partitions - 1
    visit(viewer, console, "overview", "Health")
    visit(viewer, console, "topics", "wide")
    for route in (
        "topic?topic=wide&tab=partitions",
        "topic?topic=wide",
        "group?group=reader",
        "streams?all=true",
        "keys",
    ):
        visit(viewer, console, route, "Next page")
        first = viewer.rows.first.text_content()
        viewer.click("Next page")
        expect(viewer.rows.first).not_to_have_text(first)
    visit(viewer, console, f"topic?topic=wide&partition={last_partition}", f"record {last_partition}.")
    visit(viewer, console, "groups", "reader")
    visit(viewer, console, f"keys?prefix={last_key}", last_key)
    visit(viewer, console, f"key?key={last_key}", "stock")
    visit(viewer, console, "timeline", "/a-counter")
    visit(viewer, console, "timeline?order=oldest", "/items/")
    for number, position in reversed(list(enumerate(positions))):
        visit(viewer, console, f"keys?at={position}", f"moment {number}")
    assert count_all(viewer, "keys?prefix=/items/") == options.keys
    assert count_all(viewer, "topic?topic=wide", lambda it: it["partitions"]) == options.partitions
    assert count_all(viewer, "records?topic=wide") == options.partitions


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program")
    parser.add_argument("--console-program", help="another build, for the console alone")
    parser.add_argument("--partitions", type=int, default=10_000)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--memory-mib", type=int, default=1024, help="the limit of the console's peak")
    options = parser.parse_args()
    with chromium() as browser, Cluster(options.program, machines=1, etcd=1, kafka=1) as cluster:
        positions = fill(cluster, options.partitions, options.keys)
        cluster.program = options.console_program or options.program
        # A process of its own, since its memory is measured.
        console = cluster.add_front_end("console")
        with Viewer(browser, f"http://{console.address}/") as viewer:
            browse(viewer, console, options, positions)
        for front_end in cluster.front_ends:
            print(f"peak memory of {front_end.name}: {front_end.memory_bytes('VmHWM') // MIB} MiB")
        assert console.memory_bytes("VmHWM") <= options.memory_mib * MIB


if __name__ == "__main__":
    main()
