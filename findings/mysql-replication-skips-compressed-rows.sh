#!/usr/bin/env bash
# With MariaDB's `log_bin_compress`, the change reader mysql-replication leaves out some rows, with no error and no warning. The server compresses
# only events above a minimum length and gives them types of their own, and the reader discards types that it does not know. So a test with
# short rows passes. It is not simply the long rows that are lost: a short row that shares an event with a long one goes with it.
#
# Seen with mysql-replication 1.0.17 and MariaDB 10.11.19 (Debian 12, amd64), for four inserts, of the rows (1), (2), (3, 4) and (5), where 2 and 3
# have 1000 characters and the others 10:
#   compression OFF: read [1, 2, 3, 4, 5]
#   compression ON: read [1, 5]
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

for compression, expected in ("OFF", [1, 2, 3, 4, 5]), ("ON", [1, 5]):
    sql.execute(f"SET GLOBAL log_bin_compress = {compression}")
    sql.execute("SHOW MASTER STATUS")
    file, position, *_ = sql.fetchone()
    for numbers in [1], [2], [3, 4], [5]:
        sql.executemany("INSERT INTO notes VALUES (%s, %s)", [(number, "x" * (1000 if number in (2, 3) else 10)) for number in numbers])
    reader = BinLogStreamReader(settings, server_id=2, resume_stream=True, log_file=file, log_pos=position)
    seen = [row["values"]["id"] for event in reader if isinstance(event, WriteRowsEvent) for row in event.rows]
    print(f"compression {compression}: read {seen}")
    assert seen == expected, "this has changed"
PYTHON
