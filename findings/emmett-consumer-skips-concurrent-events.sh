#!/usr/bin/env bash
# A consumer of Emmett's event store in PostgreSQL skips events that were appended at the same time as others, even if it starts after all of
# them are committed. It reads in the order of transaction numbers, to miss no late commit, but remembers only the position of the last event,
# and takes every lower position for handled. An append draws the two numbers at different moments, so another append can come between them.
# The events stay in their streams, and no error is reported. A test with one writer does not show this.
#
# Seen with @event-driven-io/emmett-postgresql 0.42.0 (Node.js 20) and PostgreSQL 15.20 (Debian 12, amd64). Each writer has its own stream, and
# the consumer starts when they have finished. The numbers in the second line vary:
#   1 writer: 400 events stored, 400 handled, 0 behind a higher position
#   4 writers: 400 events stored, 371 handled, 29 behind a higher position
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -INT "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download {postgresql-15,libpq5}=15.20-0+deb12u1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
npm install --silent --prefix . --ignore-scripts @event-driven-io/{emmett,emmett-postgresql}@0.42.0 pg@8.23.1
export PGHOST=127.0.0.1 PGPORT=31931 PGUSER=postgres PGDATABASE=postgres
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

node --input-type=module - <<'JAVASCRIPT'
import assert from "node:assert/strict";
import { getPostgreSQLEventStore } from "@event-driven-io/emmett-postgresql";
import pg from "pg";

const admin = new pg.Client();
await admin.connect();
let databases = 0;

async function run(writers) {
    const database = `events${databases++}`;
    await admin.query(`CREATE DATABASE ${database}`);
    const store = getPostgreSQLEventStore(`postgres://postgres@127.0.0.1:${process.env.PGPORT}/${database}`);
    await store.schema.migrate();
    const streams = Array.from({ length: writers }, (_, writer) => `cart-${writer}`);
    await Promise.all(streams.map(async (stream) => {
        for (let number = 0; number < 400 / writers; number++) await store.appendToStream(stream, [{ type: "Added", data: { number } }]);
    }));
    let stored = 0;
    for (const stream of streams) stored += (await store.readStream(stream)).events.length;
    assert.equal(stored, 400);

    // One batch has room for all events.
    const consumer = store.consumer({ pulling: { batchSize: 1000 }, stopWhen: { noMessagesLeft: true } });
    let handled = 0;
    consumer.reactor({ processorId: "counter", eachMessage: () => void handled++ });
    await consumer.start();
    await store.close();

    const reader = new pg.Client({ database });
    await reader.connect();
    const { rows: [{ overtaken }] } = await reader.query(`
        SELECT count(*)::int AS overtaken FROM emt_messages AS event
        WHERE EXISTS (SELECT FROM emt_messages WHERE transaction_id < event.transaction_id AND global_position > event.global_position)`);
    await reader.end();
    console.log(`${writers} writer${writers > 1 ? "s" : ""}: ${stored} events stored, ${handled} handled, ${overtaken} behind a higher position`);
    assert.equal(handled + overtaken, stored, "this has changed");
    return handled;
}

assert.equal(await run(1), 400, "this has changed");
// Whether appends overlap is chance.
let skipped = false;
for (let attempt = 0; attempt < 10 && !skipped; attempt++) skipped = (await run(4)) < 400;
assert.ok(skipped, "this has changed");
await admin.end();
JAVASCRIPT
