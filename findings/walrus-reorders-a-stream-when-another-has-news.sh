#!/usr/bin/env bash
# A time series of walrus reads several Redis streams as one, and merges their messages by id. But it compares the ids as text, so that within
# a millisecond the sequence numbers 10 and 11 come before 2. This reorders the messages of a single stream, which Redis had delivered in
# order. It sorts only if more than one stream has news: the order of a burst in one stream depends on an unrelated message in another.
#
# Seen with walrus 0.9.8, redis-py 8.2.1 and Redis 7.0.15 (Debian 12, amd64). Twelve messages are added to a stream in one transaction, with
# ids chosen by Redis that share their millisecond, and one `read` of the series gives them in this order:
#   the other stream is empty: 0 1 2 3 4 5 6 7 8 9 10 11
#   the other stream has a message: 0 1 10 11 2 3 4 5 6 7 8 9
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download redis-server=5:7.0.15-1~deb12u7 redis-tools=5:7.0.15-1~deb12u7 \
    libjemalloc2=5.3.0-1 liblzf1=3.6-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check walrus==0.9.8 redis==8.2.1
export PORT=33611
LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/redis-server --bind 127.0.0.1 --port "$PORT" --save "" >log &
server=$!
until grep --no-messages --quiet 'Ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - <<'PYTHON'
import os

from walrus import Database

database = Database(host="127.0.0.1", port=int(os.environ["PORT"]), protocol=2)


def burst():
    """Starts afresh until the twelve ids share their millisecond, which the first try nearly always gives."""
    for _ in range(100):
        database.delete("prices", "other")
        series = database.time_series("readers", ["prices", "other"])
        series.create(mkstream=True)
        transaction = database.pipeline()
        for number in range(12):
            transaction.xadd("prices", {"number": number})
        if transaction.execute()[-1].endswith(b"-11"):
            return series
    raise AssertionError("this has changed")


for name, news, expected in (
    ("the other stream is empty", False, "0 1 2 3 4 5 6 7 8 9 10 11"),
    ("the other stream has a message", True, "0 1 10 11 2 3 4 5 6 7 8 9"),
):
    series = burst()
    if news:
        series.other.add({"text": "unrelated"})
    seen = " ".join(message.data["number"] for message in series.read() if message.stream == "prices")
    print(f"{name}: {seen}")
    assert seen == expected, "this has changed"
PYTHON
