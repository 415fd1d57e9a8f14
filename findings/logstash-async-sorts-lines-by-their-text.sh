#!/usr/bin/env bash
# The log shipper python-logstash-async sends the lines of one thread over one TCP connection in another order than they were logged. Lines wait
# for its worker in a priority queue, whose priority is the formatted text. The library's own format begins with the time in milliseconds, which
# mostly hides this, but lines of the same millisecond are sorted by what follows: the level, and later the message. Their equal timestamps
# cannot restore the order. With a format that does not begin with the time, all lines that wait together are sorted.
#
# Seen with python-logstash-async 4.1.0, for the lines open, write, sync and close:
#   own format, 2 ms apart: open write sync close
#   own format, 0.1 ms apart: close open sync write
#   message only, 2 ms apart: close open sync write
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check python-logstash-async==4.1.0 limits==5.8.0 pylogbeat==2.1.0

python/bin/python - <<'PYTHON'
import json
import logging
import socket
import time

from logstash_async.constants import constants
from logstash_async.handler import AsynchronousLogstashHandler

# The worker looks at its queue every two seconds. A longer interval, and given times below, make the result independent of the machine's speed.
constants.QUEUE_CHECK_INTERVAL = 60

for name, formatter, gap, expected in (
    ("own format", None, 2, "open write sync close"),
    ("own format", None, 0.1, "close open sync write"),
    ("message only", logging.Formatter('{"message": "%(message)s"}'), 2, "close open sync write"),
):
    listener = socket.create_server(("127.0.0.1", 0))
    listener.settimeout(10)
    handler = AsynchronousLogstashHandler(*listener.getsockname(), database_path=None)
    handler.setFormatter(formatter)
    for number, message in enumerate(["start", "open", "write", "sync", "close"]):
        record = logging.LogRecord("app", logging.INFO, "app.py", 1, message, (), None)
        record.created = 1_700_000_000 + number * gap / 1000
        handler.handle(record)
        if message == "start":
            time.sleep(1)  # The first line starts the worker.
    handler.close()
    messages = [json.loads(line)["message"] for line in listener.accept()[0].makefile()]
    seen = " ".join(message for message in messages if message != "start")
    print(f"{name}, {gap} ms apart: {seen}")
    assert seen == expected, "this has changed"
PYTHON
