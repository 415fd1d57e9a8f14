#!/usr/bin/env bash
# pgmq, a message queue in PostgreSQL, promises strict order within a FIFO group. `read_grouped` does choose the oldest messages, but returns
# them from an UPDATE without sorting them, and for a short queue the plan gives them in the order in which they lie in the table. That is the
# order of sending only until a vacuum, such as autovacuum runs routinely, lets new messages take the places of deleted ones. Then one batch
# has later messages of a group before earlier ones. A test on a new queue does not show this. `read_grouped_rr` keeps the order.
#
# Seen with the SQL of pgmq 1.13.0 (in pgmq 1.1.4 of PyPI) and PostgreSQL 15.20 (Debian 12, amd64). Messages 1 to 10 are sent to one group,
# 1 to 5 are read and deleted, 11 to 15 are sent, and one call reads ten:
#   read_grouped, no vacuum: 6 7 8 9 10 11 12 13 14 15
#   read_grouped, vacuum after the deletion: 11 12 13 14 15 6 7 8 9 10
#   read_grouped_rr, vacuum after the deletion: 6 7 8 9 10 11 12 13 14 15
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -INT "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download {postgresql-15,libpq5}=15.20-0+deb12u1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check --only-binary :all: pgmq==1.1.4 "psycopg[binary,pool]==3.3.11"
export PGHOST=127.0.0.1 PGPORT=31871 PGUSER=postgres PGDATABASE=postgres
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
"${user[@]}" "$programs/initdb" --no-sync --no-locale --encoding UTF8 --auth trust --username postgres data >/dev/null
"${user[@]}" "$programs/postgres" -D data -h 127.0.0.1 -p "$PGPORT" -k "" -c autovacuum=off 2>log &
server=$!
until grep --no-messages --quiet 'ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - <<'PYTHON'
import psycopg
from pgmq.install import install_pgmq_from_sql
from psycopg.types.json import Jsonb

database = psycopg.connect(autocommit=True)
install_pgmq_from_sql(conn=database)


def send(queue, numbers):
    for number in numbers:
        database.execute("SELECT pgmq.send(%s, %s, %s)", [queue, Jsonb(number), Jsonb({"x-pgmq-group": "group"})])


def take(queue, function, count):
    rows = database.execute(f"SELECT msg_id, message FROM pgmq.{function}(%s, 300, %s)", [queue, count]).fetchall()
    for identifier, _ in rows:
        database.execute("SELECT pgmq.delete(%s, %s::bigint)", [queue, identifier])
    return " ".join(str(number) for _, number in rows)


for queue, function, vacuum, expected in (
    ("one", "read_grouped", False, "6 7 8 9 10 11 12 13 14 15"),
    ("two", "read_grouped", True, "11 12 13 14 15 6 7 8 9 10"),
    ("three", "read_grouped_rr", True, "6 7 8 9 10 11 12 13 14 15"),
):
    database.execute("SELECT pgmq.create(%s)", [queue])
    send(queue, range(1, 11))
    assert take(queue, function, 5) == "1 2 3 4 5", "this has changed"
    if vacuum:
        database.execute(f"VACUUM ANALYZE pgmq.q_{queue}")
    send(queue, range(11, 16))
    seen = take(queue, function, 10)
    print(f"{function}, {'vacuum after the deletion' if vacuum else 'no vacuum'}: {seen}")
    assert seen == expected, "this has changed"
PYTHON
