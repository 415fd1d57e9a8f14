"""Runs examples/python/orders.py as it is, with TLS and a login added to its clients.

order_service.py CA_FILE PASSWORD ship      runs its consumer
order_service.py CA_FILE PASSWORD place     runs it for each line `ADDRESS ARTICLE`, and prints one line
"""

import functools
import os
import runpy
import sys
from pathlib import Path

import aetcd
import confluent_kafka
import grpc

from harness.kafka import login_settings

EXAMPLE = str(Path(__file__).resolve().parents[2] / "examples/python/orders.py")
AUTHORITY, PASSWORD, COMMAND = sys.argv[1:]


def run_example(*arguments):
    sys.argv[1:] = arguments
    runpy.run_path(EXAMPLE)


def connect_consumer(settings, consumer=confluent_kafka.Consumer):
    return consumer(settings | login_settings(AUTHORITY, "shop", PASSWORD))


trust = grpc.ssl_channel_credentials(Path(AUTHORITY).read_bytes())
aetcd.rpc.insecure_channel = functools.partial(grpc.aio.secure_channel, credentials=trust)
aetcd.Client = functools.partial(aetcd.Client, username="shop", password=PASSWORD)
confluent_kafka.Consumer = connect_consumer

if COMMAND == "ship":
    run_example("ship")
for line in sys.stdin:
    os.environ["ETCD_ADDRESS"], article = line.split()
    try:
        run_example("place", article)
    except aetcd.exceptions.ClientError as error:
        print("failed:", repr(error).replace("\n", " "))
    sys.stdout.flush()
