#!/usr/bin/env bash
# pg-logical-replication, a Node.js client for PostgreSQL's replication slots, loses a whole transaction that was never acknowledged, even with
# all automatic acknowledgement turned off. `acknowledge(lsn)` adds one to the position. But the position of a commit message is already the
# first byte after that commit, and if two transactions commit one right after the other, the second one's commit record begins there. The
# slot is then one byte into that record, and the server leaves that transaction out for the next reader, without an error. A test with one
# writer does not show this, because there the next record is a change and not a commit.
#
# Seen with pg-logical-replication 2.5.0, pg 8.23.1 and PostgreSQL 15.20 (Debian 12, amd64), for transactions a, b and c, which commit in this
# order. The first reader acknowledges the commit of a and stops:
#   b begins after a has committed: the first reader handles a, the second b c
#   a and b overlap: the first reader handles a, the second c
#   a and b overlap, acknowledged with one byte less: the first reader handles a, the second b c
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -INT "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download {postgresql-15,libpq5}=15.20-0+deb12u1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
npm install --silent --ignore-scripts --prefix . pg-logical-replication@2.5.0 pg@8.23.1
export PGHOST=127.0.0.1 PGPORT=31861 PGUSER=postgres PGDATABASE=postgres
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
"${user[@]}" "$programs/postgres" -D data -h 127.0.0.1 -p "$PGPORT" -k "" -c wal_level=logical -c autovacuum=off 2>log &
server=$!
until grep --no-messages --quiet 'ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

node - <<'JS'
const assert = require("node:assert");
const { setTimeout: sleep } = require("node:timers/promises");
const { Client } = require("pg");
const { LogicalReplicationService, PgoutputPlugin } = require("pg-logical-replication");

async function waitFor(condition) {
  const deadline = Date.now() + 30000;
  while (!(await condition())) {
    assert(Date.now() < deadline, "this has changed");
    await sleep(20);
  }
}

async function main() {
  const [one, two] = [new Client(), new Client()];
  await Promise.all([one.connect(), two.connect()]);
  await one.query("CREATE TABLE records (name text); CREATE PUBLICATION records FOR TABLE records");
  const insert = (client, name) => client.query("INSERT INTO records VALUES ($1)", [name]);

  // Handles whole transactions up to the one with the row `last`, acknowledges only those, and stops.
  async function read(slot, last, less) {
    const service = new LogicalReplicationService({}, { acknowledge: { auto: false, timeoutSeconds: 0 } });
    const rows = [];
    let done = false;
    service.on("data", (lsn, message) => {
      if (done) return;
      if (message.tag === "insert") rows.push(message.new.name);
      if (message.tag === "commit") {
        const [high, low] = lsn.split("/");
        service.acknowledge(less ? `${high}/${(parseInt(low, 16) - less).toString(16)}` : lsn);
        done = rows.includes(last);
      }
    });
    const reading = service.subscribe(new PgoutputPlugin({ protoVersion: 1, publicationNames: ["records"] }), slot);
    await waitFor(() => done);
    await sleep(500);
    await service.stop();
    await reading;
    await waitFor(async () => (await one.query("SELECT FROM pg_replication_slots WHERE active")).rowCount === 0);
    return rows.join(" ");
  }

  for (const [slot, name, overlap, less, expected] of [
    ["apart", "b begins after a has committed", false, 0, "b c"],
    ["overlap", "a and b overlap", true, 0, "c"],
    ["less", "a and b overlap, acknowledged with one byte less", true, 1, "b c"],
  ]) {
    await one.query("SELECT pg_create_logical_replication_slot($1, 'pgoutput')", [slot]);
    await one.query("BEGIN");
    await insert(one, "a");
    if (!overlap) await one.query("COMMIT");
    await two.query("BEGIN");
    await insert(two, "b");
    if (overlap) await one.query("COMMIT");
    await two.query("COMMIT");
    await insert(one, "c");

    const first = await read(slot, "a", less);
    const second = await read(slot, "c", less);
    console.log(`${name}: the first reader handles ${first}, the second ${second}`);
    assert.deepStrictEqual([first, second], ["a", expected], "this has changed");
  }
  await Promise.all([one.end(), two.end()]);
}
main();
JS
