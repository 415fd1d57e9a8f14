#!/usr/bin/env bash
# Socket.IO can send a client the events that it missed while it was disconnected, and then sets `recovered`. With the adapter for MongoDB and
# two servers, a recovered client can lack an event or get one twice. Live events come in the order of the change stream, but the missed ones
# are those with a greater `_id` than the last one received. Within a second, an ObjectId sorts by a random number that each process draws at
# its start. So all events of one server ("low") count as older than those of the other ("high") in that second, even with a common clock.
#
# Seen with socket.io 4.8.4, @socket.io/mongo-adapter 0.4.0, mongodb 6.22.0 (Node.js 20) and MongoDB 8.3.7 (conda-forge). The servers send the
# events 1 and 2 within one second, and the client loses its connection once and comes back:
#   low sends 1, connection lost, high sends 2: recovered true, received 1 2
#   high sends 1, connection lost, low sends 2: recovered true, received 1
#   high sends 1, low sends 2, connection lost: recovered true, received 1 2 1
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/programs" --channel conda-forge mongodb=8.3.7 >installed
npm install --silent --prefix . --ignore-scripts socket.io@4.8.4 socket.io-client@4.8.4 @socket.io/mongo-adapter@0.4.0 mongodb@6.22.0
export PORT=31935
mkdir data
programs/bin/mongod --dbpath data --bind_ip 127.0.0.1 --port "$PORT" --nounixsocket --replSet one >log &
server=$!
until grep --no-messages --quiet 'Waiting for connections' log; do
    kill -0 "$server"
    sleep 0.1
done

node --input-type=module - <<'JAVASCRIPT'
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { MongoClient } from "mongodb";
import { io } from "socket.io-client";

async function until(condition) {
    for (let turn = 0; turn < 6000; turn++) {
        const result = await condition();
        if (result) return result;
        await sleep(10);
    }
    throw new Error(`this has changed: ${condition}`);
}

const host = `127.0.0.1:${process.env.PORT}`;
const url = `mongodb://${host}/chat?directConnection=true`;
const mongo = await MongoClient.connect(url);
await mongo.db("admin").command({ replSetInitiate: { _id: "one", members: [{ _id: 0, host }] } });
await until(async () => (await mongo.db("admin").command({ hello: 1 })).isWritablePrimary);
const log = await mongo.db().createCollection("events", { capped: true, size: 1e6 });

const program = `
    const http = require("node:http").createServer();
    const collection = new (require("mongodb").MongoClient)("${url}").db().collection("events");
    const adapter = require("@socket.io/mongo-adapter").createAdapter(collection);
    const server = new (require("socket.io").Server)(http, { adapter, connectionStateRecovery: {} });
    process.on("message", (event) => server.emit(...event));
    process.on("disconnect", () => process.exit());
    http.listen(0, "127.0.0.1", () => process.send(http.address().port));
`;
const servers = [];
let sent = 0;
// Returns the `_id` of the event once it is stored.
async function send(server, name, value) {
    const serial = sent++;
    server.send([name, value, serial]);
    return (await until(() => log.findOne({ "data.packet.data.2": serial })))._id.toString();
}
for (const _ of "ab") {
    const server = spawn(process.execPath, ["-e", program], { stdio: ["ignore", "inherit", "inherit", "ipc"] });
    [server.port] = await once(server, "message");
    server.random = (await send(server, "hello", 0)).slice(8, 18);
    servers.push(server);
}
const [low, high] = servers.sort((a, b) => (a.random < b.random ? -1 : 1));

// Returns nothing if the two events fell into different seconds.
async function run(first, second, lostBetween) {
    const client = io(`http://127.0.0.1:${low.port}`, { transports: ["websocket"], reconnection: false, forceNew: true });
    const received = [];
    const marks = [];
    client.on("number", (number) => received.push(number));
    client.on("mark", (mark) => marks.push(mark));
    await until(() => client.connected);
    // Waits until the client has all that the other server has sent so far.
    async function settle(mark) {
        await until(async () => marks.includes(mark) || void (await send(high, "mark", mark)));
        await sleep(2000 - (Date.now() % 1000));
    }
    async function lose() {
        const { id } = client;
        client.io.engine.close();
        await until(() => log.findOne({ "data.sid": id }));
    }

    await settle("start");
    const one = await send(first, "number", 1);
    await until(() => received.includes(1));
    if (lostBetween) await lose();
    const two = await send(second, "number", 2);
    if (!lostBetween) {
        await until(() => received.includes(2));
        await lose();
    }
    await sleep(1000);
    client.connect();
    await until(() => client.connected);
    await settle("end");
    const result = `recovered ${client.recovered}, received ${received.join(" ")}`;
    client.disconnect();
    if (one.slice(0, 8) === two.slice(0, 8)) return result;
}

for (const [name, plan, expected] of [
    ["low sends 1, connection lost, high sends 2", [low, high, true], "1 2"],
    ["high sends 1, connection lost, low sends 2", [high, low, true], "1"],
    ["high sends 1, low sends 2, connection lost", [high, low, false], "1 2 1"],
]) {
    let result;
    for (let attempt = 0; attempt < 10 && !result; attempt++) result = await run(...plan);
    console.log(`${name}: ${result}`);
    assert.equal(result, `recovered true, received ${expected}`, "this has changed");
}
for (const server of servers) {
    server.disconnect();
    await once(server, "exit");
}
await mongo.close();
JAVASCRIPT
