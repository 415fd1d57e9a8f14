#!/usr/bin/env bash
# A lock object of etcd3, the client for Node.js, can no longer be released once a second caller has tried it in vain, as happens when a timer
# runs `lock.do(job)` while the last job is still at work. Each attempt replaces the object's lease, so the holder revokes that of the refused
# caller, and reports success. Its own lease goes on being renewed: the time to live does not help, and the lock stays taken while the process runs.
#
# Seen with etcd3 1.1.2 of npm and etcd 3.4.23 (Debian 12, amd64), for a time to live of 3 s and a second `do` during the first:
#   an object for each call: second call refused, first call done; 10 s later the lock is free
#   one object for both: second call refused, first call done; 10 s later the lock is taken
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . --ignore-scripts etcd3@1.1.2
apt-get -o APT::Sandbox::User=root download etcd-server=3.4.23-4+b4 >/dev/null
dpkg -x ./*.deb .
usr/bin/etcd --version | sed --quiet 1p

url=http://127.0.0.1:33422
peer=http://127.0.0.1:33423
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url \
    --listen-peer-urls $peer --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
curl --silent --fail --output health --retry 20 --retry-all-errors --retry-delay 1 $url/health

node - <<'JAVASCRIPT'
const assert = require("node:assert");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3, EtcdLockFailedError } = require("etcd3");

const client = new Etcd3({ hosts: "127.0.0.1:33422" });

const attempt = (lock, job) => lock.do(job).then(() => "done", (error) => {
    assert(error instanceof EtcdLockFailedError, error);
    return "refused";
});

async function run(label, shared) {
    const create = () => client.lock(label).ttl(3);
    const lock = create();
    let second;
    const first = await attempt(lock, async () => {
        second = await attempt(shared ? lock : create(), () => {});
    });
    await sleep(10_000);
    const later = (await attempt(create(), () => {})) === "done" ? "free" : "taken";
    console.log(`${label}: second call ${second}, first call ${first}; 10 s later the lock is ${later}`);
    return [second, first, later];
}

async function main() {
    const seen = [await run("an object for each call", false), await run("one object for both", true)];
    assert.deepEqual(seen, [["refused", "done", "free"], ["refused", "done", "taken"]], "this has changed");
    process.exit();
}

main();
JAVASCRIPT
