#!/usr/bin/env bash
# An append to Emmett's event store with the condition `STREAM_DOES_NOT_EXIST` should fail if the stream is there, and in the store in memory,
# which tests use, it does. The store in PostgreSQL takes it for no condition, appends, and answers that it has created the stream. The command
# handler uses that condition for a stream that it found empty, so two commands that both claim a free seat both succeed. Version 0 as the
# condition of an append does refuse the second one.
#
# Seen with @event-driven-io/emmett and emmett-postgresql 0.42.0 (Node.js 20) and PostgreSQL 15.20 (Debian 12, amd64):
#   memory, two appends with STREAM_DOES_NOT_EXIST: created, refused
#   memory, two appends with version 0: created, refused
#   memory, two commands that find the seat free: created, refused
#   PostgreSQL, two appends with STREAM_DOES_NOT_EXIST: created, created
#   PostgreSQL, two appends with version 0: created, refused
#   PostgreSQL, two commands that find the seat free: created, created
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -INT "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download {postgresql-15,libpq5}=15.20-0+deb12u1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
npm install --silent --prefix . --ignore-scripts @event-driven-io/{emmett,emmett-postgresql}@0.42.0 pg@8.23.1
export PGHOST=127.0.0.1 PGPORT=31933 PGUSER=postgres PGDATABASE=postgres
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
import { CommandHandler, getInMemoryEventStore, STREAM_DOES_NOT_EXIST } from "@event-driven-io/emmett";
import { getPostgreSQLEventStore } from "@event-driven-io/emmett-postgresql";

const postgresql = getPostgreSQLEventStore(`postgres://postgres@127.0.0.1:${process.env.PGPORT}/postgres`);
const booked = { type: "Booked", data: {} };
const outcome = (promise) => promise.then((result) => (result.createdNewStream ? "created" : "appended"), (error) => {
    assert.match(error.message, /^Expected version/);
    return "refused";
});
const handle = CommandHandler({ initialState: () => "free", evolve: () => "booked" });

async function appends(store, stream, expectedStreamVersion) {
    const append = () => outcome(store.appendToStream(stream, [booked], { expectedStreamVersion }));
    return [await append(), await append()];
}

// One command runs while the other is making its decision. They are listed in the order of their appends.
async function commands(store, stream) {
    const results = [];
    async function book(meanwhile) {
        results.push(await outcome(handle(store, stream, async (seat) => {
            assert.equal(seat, "free");
            await meanwhile?.();
            return booked;
        })));
    }
    await book(book);
    return results;
}

for (const [name, store, second] of [["memory", getInMemoryEventStore(), "refused"], ["PostgreSQL", postgresql, "created"]]) {
    for (const [what, seen, expected] of [
        ["two appends with STREAM_DOES_NOT_EXIST", await appends(store, "seat-1", STREAM_DOES_NOT_EXIST), second],
        ["two appends with version 0", await appends(store, "seat-2", 0n), "refused"],
        ["two commands that find the seat free", await commands(store, "seat-3"), second],
    ]) {
        console.log(`${name}, ${what}: ${seen.join(", ")}`);
        assert.deepEqual(seen, ["created", expected], "this has changed");
    }
}
await postgresql.close();
JAVASCRIPT
