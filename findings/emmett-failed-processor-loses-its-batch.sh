#!/usr/bin/env bash
# If a handler throws once, a consumer of Emmett's event store in PostgreSQL stops, and the next start repeats the batch. But that holds only
# while the consumer has one processor. With a second one that succeeds, it goes on to the next batch for both, and the checkpoint of the one
# that failed moves past the event and the rest of its batch. No restart brings them back, and the error is neither thrown nor logged. So adding
# a processor makes another one lose events. A consumer for each processor avoids it.
#
# Seen with @event-driven-io/emmett-postgresql 0.42.0 (Node.js 20) and PostgreSQL 15.20 (Debian 12, amd64), for events 1 to 9 in batches of
# five, and a handler that throws the first time it gets event 3. These are the events for which it succeeded:
#   alone: 1 2, after a restart: 1 2 3 4 5 6 7 8 9
#   beside another processor: 1 2 6 7 8 9, after a restart: nothing
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -INT "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download {postgresql-15,libpq5}=15.20-0+deb12u1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
npm install --silent --prefix . --ignore-scripts @event-driven-io/{emmett,emmett-postgresql}@0.42.0 pg@8.23.1
export PGHOST=127.0.0.1 PGPORT=31932 PGUSER=postgres PGDATABASE=postgres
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

const store = getPostgreSQLEventStore(`postgres://postgres@127.0.0.1:${process.env.PGPORT}/postgres`);
for (let number = 1; number <= 9; number++) await store.appendToStream("cart-1", [{ type: "Added", data: { number } }]);

for (const [name, expected] of [
    ["alone", ["1 2", "1 2 3 4 5 6 7 8 9"]],
    ["beside another processor", ["1 2 6 7 8 9", "nothing"]],
]) {
    let failed = false;
    async function consume() {
        const handled = [];
        const consumer = store.consumer({ pulling: { batchSize: 5 }, stopWhen: { noMessagesLeft: true } });
        consumer.reactor({
            processorId: name,
            eachMessage({ data: { number } }) {
                if (number === 3 && !failed) {
                    failed = true;
                    throw new Error("the mail server is busy");
                }
                handled.push(number);
            },
        });
        if (name !== "alone") consumer.reactor({ processorId: "other", eachMessage() {} });
        await consumer.start();
        return handled.join(" ") || "nothing";
    }
    const seen = [await consume(), await consume()];
    console.log(`${name}: ${seen[0]}, after a restart: ${seen[1]}`);
    assert.deepEqual(seen, expected, "this has changed");
}
await store.close();
JAVASCRIPT
