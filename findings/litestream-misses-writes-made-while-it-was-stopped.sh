#!/usr/bin/env bash
# Litestream can leave a hole in its replica if it is restarted while the application goes on writing. SQLite checkpoints its WAL at 1000 pages
# and begins it anew, over the old frames. If the new frames have not yet reached the last one that Litestream copied, it finds that frame
# unchanged, and goes on at the beginning of the new WAL without a snapshot. The frames that followed in the old WAL are never copied. Its
# log has no warning, and a restore succeeds and passes the integrity check, with later commits but without an earlier one. A longer pause
# does no harm, since the frame is then overwritten. Neither does one with the application's automatic checkpoints turned off. (The documentation
# warns of manual checkpoints while Litestream is stopped; of a missed automatic one it says that a new snapshot follows.)
#
# Seen with Litestream 0.5.10 (conda-forge), default settings and a file replica. The application keeps its connection open and commits 800
# ticks. Litestream is stopped with SIGTERM, one order and more ticks are committed, Litestream is started, and a last tick is committed:
#   100 ticks in the pause: restored 901 of 901 ticks and 1 of 1 orders, integrity ok, 0 warnings
#   300 ticks in the pause: restored 1101 of 1101 ticks and 0 of 1 orders, integrity ok, 0 warnings
#   1100 ticks in the pause: restored 1901 of 1901 ticks and 1 of 1 orders, integrity ok, 0 warnings
#   300 ticks in the pause, wal_autocheckpoint=0: restored 1101 of 1101 ticks and 1 of 1 orders, integrity ok, 0 warnings
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/programs" --channel conda-forge litestream=0.5.10 >installed

python3 - <<'PYTHON'
import sqlite3
import subprocess
import tempfile
import time
from contextlib import closing, contextmanager
from pathlib import Path

LITESTREAM = Path("programs/bin/litestream").resolve()
STATE = "SELECT ticks, (SELECT count(*) FROM orders) FROM clock"


def tick(times):
    for _ in range(times):
        database.execute("UPDATE clock SET ticks = ticks + 1")


def restore():
    """Gives the ticks, the orders and the integrity of a fresh restore, or None if there is no replica yet."""
    with tempfile.TemporaryDirectory(dir=place) as target:
        if subprocess.run([LITESTREAM, "restore", "-o", f"{target}/copy", replica], capture_output=True).returncode:
            return None
        with closing(sqlite3.connect(f"{target}/copy")) as copy:
            return copy.execute(STATE).fetchone() + copy.execute("PRAGMA integrity_check").fetchone()


def catch_up():
    ticks, _ = database.execute(STATE).fetchone()
    deadline = time.monotonic() + 30
    while not (restored := restore()) or restored[0] != ticks:
        assert time.monotonic() < deadline, "this has changed"
        time.sleep(0.2)


@contextmanager
def replicating():
    with open(place / "log", "a") as log:
        process = subprocess.Popen([LITESTREAM, "replicate", place / "db", replica], stdout=log, stderr=log)
    try:
        catch_up()
        yield
        catch_up()
    finally:
        process.terminate()
        process.wait()
    assert process.returncode == 0


for pause, automatic, expected in (100, True, 1), (300, True, 0), (1100, True, 1), (300, False, 1):
    place = Path(tempfile.mkdtemp(dir=".")).resolve()
    replica = f"file://{place}/replica"
    database = sqlite3.connect(place / "db", isolation_level=None)
    database.executescript("""
        PRAGMA journal_mode = WAL;
        PRAGMA synchronous = NORMAL;
        CREATE TABLE orders (name text);
        CREATE TABLE clock AS SELECT 0 AS ticks;
    """)
    if not automatic:
        database.execute("PRAGMA wal_autocheckpoint = 0")
    with replicating():
        tick(800)
    database.execute("INSERT INTO orders VALUES ('a')")
    tick(pause)
    with replicating():
        tick(1)

    all_ticks, all_orders = database.execute(STATE).fetchone()
    ticks, orders, integrity = restore()
    warnings = sum("level=WARN" in line or "level=ERROR" in line for line in (place / "log").read_text().splitlines())
    print(
        f"{pause} ticks in the pause{'' if automatic else ', wal_autocheckpoint=0'}: restored {ticks} of {all_ticks} ticks "
        f"and {orders} of {all_orders} orders, integrity {integrity}, {warnings} warnings"
    )
    assert (ticks, orders, all_orders, integrity, warnings) == (all_ticks, expected, 1, "ok", 0), "this has changed"
    database.close()
PYTHON
