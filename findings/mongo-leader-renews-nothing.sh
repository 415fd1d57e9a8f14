#!/usr/bin/env bash
# The leader of mongo-leader, a Node.js library for elections, renews its lock after every half of `ttl`, and the renewals succeed. But they
# write only the name that is already there, not the time from which MongoDB counts the expiry. So a healthy leader loses the lock in every
# term, another candidate gets the event `elected`, and the first gets `revoked` only at its next renewal. Until then both lead, if they start
# and stop their work on these events, and a longer `ttl` allows a longer overlap. `isLeader` asks the database and is right.
#
# Seen with mongo-leader 1.6.7, mongodb 6.22.0 (Node.js 20) and MongoDB 8.3.7 (conda-forge), for two candidates and a `ttl` of six seconds:
#   a renewal by A: 1 document found, its time unchanged
#   events: A elected, B elected, A revoked
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/programs" --channel conda-forge mongodb=8.3.7 >installed
npm install --silent --prefix . --ignore-scripts mongo-leader@1.6.7 mongodb@6.22.0
export PORT=31934
mkdir data
programs/bin/mongod --dbpath data --bind_ip 127.0.0.1 --port "$PORT" --nounixsocket >log &
server=$!
until grep --no-messages --quiet 'Waiting for connections' log; do
    kill -0 "$server"
    sleep 0.1
done

node --input-type=module - <<'JAVASCRIPT'
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { Leader } from "mongo-leader";
import { MongoClient } from "mongodb";

const clients = [];
const candidates = [];
const events = [];
const renewals = [];
let leaders = 0;
let overlap;
for (const name of "AB") {
    const client = await MongoClient.connect(`mongodb://127.0.0.1:${process.env.PORT}`, { monitorCommands: true });
    client.on("commandSucceeded", ({ commandName, reply }) => {
        if (name === "A" && commandName === "findAndModify") renewals.push(reply);
    });
    const candidate = new Leader(client.db("election"), { ttl: 6000 });
    candidate.on("elected", () => {
        events.push(`${name} elected`);
        leaders++;
    });
    candidate.on("revoked", () => {
        events.push(`${name} revoked`);
        if (leaders-- === 2) overlap ??= events.join(", ");
    });
    await candidate.start();
    clients.push(client);
    candidates.push(candidate);
}
// By chance a leader can renew between the expiry and the other's next try. Then the overlap comes in a later term.
for (let turn = 0; turn < 1200 && !overlap; turn++) await sleep(100);
for (const candidate of candidates) {
    await candidate.stop();
    // A request may still be under way when its client is closed.
    candidate.on("error", () => {});
}

// The first answer is that to the election.
const [election, renewal] = renewals;
const unchanged = +renewal.value.createdAt === +election.value.createdAt;
console.log(`a renewal by A: ${renewal.lastErrorObject.n} document found, its time ${unchanged ? "unchanged" : "changed"}`);
console.log(`events: ${overlap ?? events.join(", ")}`);
assert.ok(unchanged && overlap, "this has changed");
for (const client of clients) await client.close();
JAVASCRIPT
