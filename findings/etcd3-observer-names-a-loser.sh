#!/usr/bin/env bash
# An election observer of etcd3, the client for Node.js, often names a loser as the leader if several candidates enter an empty election together, as
# at the start of a service. It waits for the first key to appear, but takes the last one that its watch delivers before it is cancelled. From
# then on it watches only that key, so it does not correct itself while that candidate waits. `Election.leader` is right.
#
# Seen with etcd3 1.1.2 of npm and etcd 3.4.23 (Debian 12, amd64), for ten elections with three candidates, a second after the win:
#   candidates one after another: observer is wrong in 0 of 10
#   candidates together: observer is wrong in 6 of 10 (a race: 7 in another run)
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . --ignore-scripts etcd3@1.1.2
apt-get -o APT::Sandbox::User=root download etcd-server=3.4.23-4+b4 >/dev/null
dpkg -x ./*.deb .
usr/bin/etcd --version | sed --quiet 1p

url=http://127.0.0.1:33420
peer=http://127.0.0.1:33421
usr/bin/etcd --data-dir data --listen-client-urls $url --advertise-client-urls $url \
    --listen-peer-urls $peer --initial-advertise-peer-urls $peer --initial-cluster default=$peer >log 2>&1 &
server=$!
curl --silent --fail --output health --retry 20 --retry-all-errors --retry-delay 1 $url/health

node - <<'JAVASCRIPT'
const assert = require("node:assert");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

const client = new Etcd3({ hosts: "127.0.0.1:33420" });

async function isWrong(name, pause) {
    const election = client.election(name);
    const observer = await election.observe();
    await sleep(300);
    const wins = [];
    for (const candidate of ["a", "b", "c"]) {
        wins.push(election.campaign(candidate).wait().then(() => candidate));
        if (pause) await sleep(pause);
    }
    const winner = await Promise.race(wins);
    await sleep(1000);
    assert.equal(await election.leader(), winner);
    assert(observer.leader());
    return observer.leader() !== winner;
}

async function run(label, pause) {
    let wrong = 0;
    for (let round = 0; round < 10; round += 1) wrong += await isWrong(`${pause}-${round}`, pause);
    console.log(`candidates ${label}: observer is wrong in ${wrong} of 10`);
    return wrong;
}

async function main() {
    const seen = [await run("one after another", 400), await run("together", 0)];
    assert(seen[0] === 0 && seen[1] > 0, "this has changed");
    process.exit();
}

main();
JAVASCRIPT
