#!/usr/bin/env bash
# pg-boss, a job queue in PostgreSQL, promises that the policy `key_strict_fifo` runs the jobs of one key in the order of their creation. But
# jobs that are sent in one transaction, or with one `insert`, run in random order. The order is that of the creation time, which is the start
# of the transaction and so the same for all of them, and then that of the id, which is a random UUID. A test that sends each job on its own
# does not show this. Ids that the sender chooses in rising order prevent it.
#
# Seen with pg-boss 12.40.0, Node.js 24.16.0 and PostgreSQL 15.20 (Debian 12, amd64), for jobs 1 to 12 of one key, which are fetched and
# completed one at a time. The mixed orders differ from run to run:
#   send, each on its own: 1 2 3 4 5 6 7 8 9 10 11 12
#   send, all in one transaction: 8 3 5 6 12 7 9 2 11 4 10 1
#   one insert: 4 8 7 1 9 10 3 12 11 6 2 5
#   send, all in one transaction, with rising ids: 1 2 3 4 5 6 7 8 9 10 11 12
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -INT "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download {postgresql-15,libpq5}=15.20-0+deb12u1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/node" --channel conda-forge nodejs=24.16.0 >installed
npm install --silent --ignore-scripts --prefix . pg-boss@12.40.0 pg@8.23.1
export PGHOST=127.0.0.1 PGPORT=25661 PGUSER=postgres PGDATABASE=postgres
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
"${user[@]}" "$programs/postgres" -D data -h 127.0.0.1 -p "$PGPORT" -k "" 2>log &
server=$!
until grep --no-messages --quiet 'ready to accept' log; do
    kill -0 "$server"
    sleep 0.1
done

node/bin/node --input-type=module - <<'JAVASCRIPT'
import assert from "node:assert/strict";
import pg from "pg";
import { PgBoss } from "pg-boss";

const client = new pg.Client();
await client.connect();
const boss = new PgBoss({ host: process.env.PGHOST, port: Number(process.env.PGPORT) });
await boss.start();
const numbers = Array.from({ length: 12 }, (_, index) => index + 1);
const db = { executeSql: (text, values) => client.query(text, values) };

async function send(queue, transaction, id = () => ({})) {
    if (transaction) await client.query("BEGIN");
    for (const number of numbers) await boss.send(queue, { number }, { singletonKey: "key", db, ...id(number) });
    if (transaction) await client.query("COMMIT");
}

const insert = (queue) => boss.insert(queue, numbers.map((number) => ({ data: { number }, singletonKey: "key" })));
const rising = (number) => ({ id: `00000000-0000-4000-8000-${String(number).padStart(12, "0")}` });

for (const [queue, name, fill, ordered] of [
    ["one", "send, each on its own", (queue) => send(queue, false), true],
    ["two", "send, all in one transaction", (queue) => send(queue, true), false],
    ["three", "one insert", insert, false],
    ["four", "send, all in one transaction, with rising ids", (queue) => send(queue, true, rising), true],
]) {
    await boss.createQueue(queue, { policy: "key_strict_fifo" });
    await fill(queue);
    const seen = [];
    for (;;) {
        const [job] = await boss.fetch(queue);
        if (!job) break;
        seen.push(job.data.number);
        await boss.complete(queue, job.id);
    }
    console.log(`${name}: ${seen.join(" ")}`);
    assert.deepEqual(seen.toSorted((a, b) => a - b), numbers, "this has changed");
    // A random order is the right one once in 479 million runs.
    assert.equal(seen.join() === numbers.join(), ordered, "this has changed");
}
await boss.stop();
await client.end();
JAVASCRIPT
