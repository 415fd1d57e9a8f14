#!/usr/bin/env bash
# psycopg2's replication cursor can move a slot past a change that the program has not acknowledged, so that no later reader gets it. When
# the last message begins at or before the acknowledged position, it takes everything for handled, and confirms the position of the server's
# next keepalive by itself. But transactions arrive in the order of their commits, and a change has the position at which it was written: one
# that was written early and committed late arrives behind the acknowledged position. With wal2json's format 2 and `include-transaction` off,
# such a change can be the last message, and a reader that collects a batch loses it if it stops. Messages for commits prevent this here.
#
# Seen with psycopg2 2.9.13, wal2json 2.5 and PostgreSQL 15.20 (Debian 12, amd64), for rows a, b and c, which are committed in this order. The
# first reader acknowledges only a. (The second gets a again where the slot stays at that row, which is before its commit.)
#   b is written after a: the first reader gets a b, the second a b c
#   b is written before a: the first reader gets a b, the second c
#   b is written before a, with messages for commits: the first reader gets a b, the second a b c
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -INT "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download {postgresql-15,libpq5}=15.20-0+deb12u1 postgresql-15-wal2json=2.5-1+b1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: psycopg2-binary==2.9.13
export PGHOST=127.0.0.1 PGPORT=31862 PGUSER=postgres PGDATABASE=postgres
programs=$folder/usr/lib/postgresql/15/bin
export LD_LIBRARY_PATH=$folder/usr/lib/x86_64-linux-gnu
# PostgreSQL does not run as root.
mkdir data
user=()
if [ "$UID" = 0 ]; then
    chmod 755 .
    chown 65534 data
    user=(setpriv --reuid 65534 --regid 65534 --clear-groups)
fi
"${user[@]}" "$programs/initdb" --no-sync --no-locale --auth trust --username postgres data >/dev/null
"${user[@]}" "$programs/postgres" -D data -h 127.0.0.1 -p "$PGPORT" -k "" -c wal_level=logical -c autovacuum=off \
    -c output_plugin_libraries=wal2json 2>log &
server=$!
until grep --no-messages --quiet 'ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - <<'PYTHON'
import json
import time

import psycopg2
from psycopg2.extras import LogicalReplicationConnection


def session():
    connection = psycopg2.connect("")
    connection.autocommit = True
    return connection.cursor()


def wait_for(condition):
    deadline = time.monotonic() + 30
    while not (result := condition()):
        assert time.monotonic() < deadline, "this has changed"
        time.sleep(0.02)
    return result


def read(slot, commits, last, acknowledged):
    """Reads up to the row `last`, acknowledges only the row `acknowledged`, polls for three more seconds, and stops."""
    connection = psycopg2.connect("", connection_factory=LogicalReplicationConnection)
    cursor = connection.cursor()
    cursor.start_replication(slot, decode=True, status_interval=1, options={"format-version": 2, "include-transaction": commits})
    rows = []
    while last not in rows:
        message = wait_for(cursor.read_message)
        change = json.loads(message.payload)
        if change["action"] == "I":
            rows.append(change["columns"][0]["value"])
            if rows[-1] == acknowledged:
                cursor.send_feedback(flush_lsn=message.data_start)
    for _ in range(30):
        cursor.read_message()
        time.sleep(0.1)
    connection.close()
    wait_for(lambda: one.execute("SELECT FROM pg_replication_slots WHERE active") or one.rowcount == 0)
    return " ".join(rows)


one, two = session(), session()
one.execute("CREATE TABLE records (name text)")
for slot, name, overlap, commits, expected in (
    ("apart", "b is written after a", False, False, "a b c"),
    ("overlap", "b is written before a", True, False, "c"),
    ("commits", "b is written before a, with messages for commits", True, True, "a b c"),
):
    one.execute("SELECT pg_create_logical_replication_slot(%s, 'wal2json')", [slot])
    if not overlap:
        one.execute("INSERT INTO records VALUES ('a')")
    two.execute("BEGIN; INSERT INTO records VALUES ('b')")
    if overlap:
        one.execute("INSERT INTO records VALUES ('a')")
    two.execute("COMMIT")

    first = read(slot, commits, last="b", acknowledged="a")
    one.execute("INSERT INTO records VALUES ('c')")
    second = read(slot, commits, last="c", acknowledged=None)
    print(f"{name}: the first reader gets {first}, the second {second}")
    assert (first, second) == ("a b", expected), "this has changed"
PYTHON
