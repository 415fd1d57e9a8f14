#!/usr/bin/env bash
# A reader of mysql-replication that saves `log_file` and `log_pos` after each event that it has handled, and resumes there, can lose rows without
# an error or a warning. The server splits the rows of one statement into events of about 8 KiB, but describes their table only once, before the
# first. The resumed reader has not seen that description, takes the table for one that was filtered out, and discards the rest of the statement.
# It then goes on with the next one. Small statements never show this, even in the middle of a transaction.
#
# Seen with mysql-replication 1.0.17 and MariaDB 10.11.19 (Debian 12, amd64), for a transaction of 1000 rows followed by row 1001, and a reader that
# is replaced after its first event:
#   10 rows a statement: read 1 to 10, then 11 to 1001, lost 0
#   1000 rows a statement: read 1 to 76, then 1001 to 1001, lost 924
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download mariadb-server-core=1:10.11.19-0+deb12u1 libaio1=0.3.113-4 liburing2=2.3-3 libnuma1=2.0.16-1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check mysql-replication==1.0.17 PyMySQL==1.2.4
mkdir data
LD_LIBRARY_PATH=$folder/usr/lib/x86_64-linux-gnu usr/sbin/mariadbd --no-defaults --user="$(id -un)" --basedir="$folder/usr" --datadir="$folder/data" \
    --socket="$folder/socket" --pid-file="$folder/pid" --skip-networking --skip-grant-tables \
    --log-bin=changes --binlog-format=ROW --binlog-row-metadata=FULL >log 2>&1 &
server=$!
until grep --no-messages --quiet 'ready for connections' log; do
    kill -0 "$server"
    sleep 0.1
done

python/bin/python - <<'PYTHON'
import pymysql
from pymysqlreplication import BinLogStreamReader
from pymysqlreplication.row_event import WriteRowsEvent

settings = {"unix_socket": "socket", "user": "root"}
sql = pymysql.connect(**settings, autocommit=True).cursor()
sql.execute("CREATE DATABASE shop")
sql.execute("USE shop")
sql.execute("CREATE TABLE notes (id INT, note TEXT)")


def resume(file, position):
    return BinLogStreamReader(settings, server_id=2, resume_stream=True, log_file=file, log_pos=position, only_events=[WriteRowsEvent])


for size, expected in (10, 0), (1000, 924):
    sql.execute("SHOW MASTER STATUS")
    file, position, *_ = sql.fetchone()
    sql.execute("BEGIN")
    for start in range(1, 1001, size):
        sql.executemany("INSERT INTO notes VALUES (%s, %s)", [(number, "x" * 100) for number in range(start, start + size)])
    sql.execute("COMMIT")
    sql.execute("INSERT INTO notes VALUES (1001, 'last')")

    reader = resume(file, position)
    before = [row["values"]["id"] for row in reader.fetchone().rows]
    reader.close()
    after = [row["values"]["id"] for event in resume(reader.log_file, reader.log_pos) for row in event.rows]
    lost = 1001 - len({*before, *after})
    print(f"{size} rows a statement: read {before[0]} to {before[-1]}, then {after[0]} to {after[-1]}, lost {lost}")
    assert (lost, after[-1]) == (expected, 1001), "this has changed"
PYTHON
