#!/usr/bin/env bash
# `RedlockSemaphore` of redis-semaphore, a Node.js library, admits more holders than its limit, with all servers healthy and nothing expired.
# Each server keeps the limit, and a caller needs a place on a majority of them. That is enough for a mutex, but three servers with two places
# each have six places, which make three majorities. It only takes requests that reach the servers in different orders, as when each caller is
# nearest to another one. Renewals do not correct it, since each holder still has its majority.
#
# Seen with redis-semaphore 5.8.0, ioredis 5.9.2 (Node.js 20) and Redis 7.0.15 (Debian 12, amd64), for three servers and three callers that try
# once, at the same time. Their requests take 0, 200 or 400 ms to a server. The holders are counted again after more than a `lockTimeout`:
#   limit 2, all servers see the same order: 2 holders, later 2, places taken 2 2 2
#   limit 2, each sees another order: 3 holders, later 3, places taken 2 2 2
#   limit 1, each sees another order: 0 holders, later 0, places taken 0 0 0
set -euo pipefail

folder=$(mktemp -d)
servers=()
trap '[ "${#servers[@]}" = 0 ] || kill "${servers[@]}"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download redis-server=5:7.0.15-1~deb12u7 redis-tools=5:7.0.15-1~deb12u7 \
    libjemalloc2=5.3.0-1 liblzf1=3.6-3 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
npm install --silent --prefix . --ignore-scripts redis-semaphore@5.8.0 ioredis@5.9.2
export PORTS="23653 23654 23655"
for port in $PORTS; do
    LD_LIBRARY_PATH=usr/lib/x86_64-linux-gnu usr/bin/redis-server --bind 127.0.0.1 --port "$port" --save "" >"log$port" &
    servers+=($!)
    until grep --no-messages --quiet 'Ready to accept' "log$port"; do
        kill -0 $!
        sleep 0.1
    done
done

node --input-type=module - <<'JAVASCRIPT'
import assert from "node:assert/strict";
import { once } from "node:events";
import net from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";
import { RedlockSemaphore } from "redis-semaphore";

const host = "127.0.0.1";
const ports = process.env.PORTS.split(" ").map(Number);
const direct = ports.map((port) => new Redis(port, host));

// A connection whose requests take this long. Nothing is lost or changed.
async function distant(port, delay) {
    const relay = net.createServer((caller) => {
        const server = net.connect(port, host);
        caller.on("data", (data) => setTimeout(() => server.write(data), delay));
        server.pipe(caller);
    });
    await once(relay.listen(0, host), "listening");
    const client = new Redis(relay.address().port, host);
    await client.ping();
    return client;
}

// The first use loads the library's script into the servers, which takes a second request.
const first = new RedlockSemaphore(direct, "first", 1);
await first.acquire();
await first.release();

for (const [name, limit, shift, expected] of [
    ["all servers see the same order", 2, 0, "2 holders, later 2, places taken 2 2 2"],
    ["each sees another order", 2, 1, "3 holders, later 3, places taken 2 2 2"],
    ["each sees another order", 1, 1, "0 holders, later 0, places taken 0 0 0"],
]) {
    const key = `${limit}-${shift}`;
    const semaphores = await Promise.all([0, 1, 2].map(async (caller) => {
        const clients = await Promise.all(ports.map((port, server) => distant(port, ((caller + shift * server) % 3) * 200)));
        return new RedlockSemaphore(clients, key, limit, { acquireAttemptsLimit: 1 });
    }));
    const holders = (await Promise.all(semaphores.map((semaphore) => semaphore.tryAcquire()))).filter(Boolean).length;
    await sleep(12000);
    const later = semaphores.filter((semaphore) => semaphore.isAcquired).length;
    const places = await Promise.all(direct.map((client) => client.zcard(`semaphore:${key}`)));
    await Promise.all(semaphores.map((semaphore) => semaphore.release()));
    const seen = `${holders} holders, later ${later}, places taken ${places.join(" ")}`;
    console.log(`limit ${limit}, ${name}: ${seen}`);
    assert.equal(seen, expected, "this has changed");
}
process.exit();
JAVASCRIPT
