"""An order service without an outbox, and a consumer that counts each order exactly once.

python orders.py place shoes     takes one from /stock/shoes, and tells the topic `orders`
python orders.py ship            counts the orders in /shipped/ARTICLE, in the group `shipping`
"""

import asyncio
import contextlib
import os
import sys

import aetcd
from aetcd.transactions import Mod, Put
from confluent_kafka import Consumer, KafkaException

ETCD_ADDRESS = os.environ.get("ETCD_ADDRESS", "127.0.0.1:2379")
KAFKA_ADDRESS = os.environ.get("KAFKA_ADDRESS", "127.0.0.1:9092")


async def main():
    host, port = ETCD_ADDRESS.rsplit(":", 1)
    async with aetcd.Client(host, int(port), timeout=30) as etcd:
        match sys.argv[1:]:
            case ["place", article]:
                await place(etcd, article)
            case ["ship"]:
                await ship(etcd)
            case _:
                sys.exit("usage: orders place ARTICLE | orders ship")


async def place(etcd, article):
    """Lowers the stock and sends the order: both, or neither."""
    key = f"/stock/{article}".encode()
    while True:
        stock, revision = await read_number(etcd, key)
        if stock == 0:
            sys.exit(f"{article}: sold out")

        succeeded, _ = await etcd.transaction(
            compare=[Mod(key) == revision],
            success=[Put(key, b"%d" % (stock - 1)), Put(f"milonga:send/orders/{article}".encode(), b"1")],
            failure=[],
        )
        if succeeded:
            print(f"ordered {article}, {stock - 1} left")
            return


async def ship(etcd):
    """Reads the partitions that the group assigns to this member, from their committed offsets."""
    settings = {
        "bootstrap.servers": KAFKA_ADDRESS,
        "group.id": "shipping",
        "enable.auto.commit": False,  # Only ship_once commits.
        "auto.offset.reset": "earliest",
        "session.timeout.ms": 10_000,  # The group waits this long for a killed member.
    }
    with Consumer(settings) as consumer:
        consumer.subscribe(["orders"])
        while True:
            order = await asyncio.to_thread(consumer.poll, 1)
            if order is None:
                continue
            if order.error():
                raise KafkaException(order.error())
            await ship_once(etcd, order)


async def ship_once(etcd, order):
    """Counts an order and commits its offset: both, or neither.

    After a rebalance, two members may hold the same order. Only one finds the offset unchanged.
    """
    article = order.key().decode()
    key = f"/shipped/{article}".encode()
    offset_key = f"milonga:offset/orders/{order.partition()}/shipping".encode()
    while True:
        committed, offset_revision = await read_number(etcd, offset_key)
        if committed > order.offset():
            return  # It is counted already.

        shipped, revision = await read_number(etcd, key)
        succeeded, _ = await etcd.transaction(
            compare=[Mod(key) == revision, Mod(offset_key) == offset_revision],
            success=[Put(key, b"%d" % (shipped + 1)), Put(offset_key, b"%d" % (order.offset() + 1))],
            failure=[],
        )
        if succeeded:
            print(f"shipped {article}, {shipped + 1} in all", flush=True)
            return


async def read_number(etcd, key):
    """Returns the number in a key, and the revision of its last change. Both are 0 for a missing key."""
    found = await etcd.get(key)
    return (int(found.value), found.mod_revision) if found else (0, 0)


with contextlib.suppress(KeyboardInterrupt):
    asyncio.run(main())
