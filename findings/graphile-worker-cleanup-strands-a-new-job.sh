#!/usr/bin/env bash
# Graphile Worker, a job queue in PostgreSQL, calls its cleanup task `GC_JOB_QUEUES` safe: it deletes only named queues without jobs. But it
# does not see a job whose transaction is still open, and adding a job to a queue that exists takes no lock on that queue. The cleanup deletes
# the queue, the transaction commits without an error, and the job refers to a queue that is gone. No worker takes it, not even after a later
# job has made a queue of the same name. It stays in the view `jobs`, due, without an attempt or an error. The first job of a new queue is safe.
#
# Seen with graphile-worker 0.18.0, Node.js 24.16.0 and PostgreSQL 15.20 (Debian 12, amd64). Job a is added in a transaction, job b is added
# to the same queue after the commit and the cleanup, and a worker runs until it finds no more jobs:
#   used queue, cleanup after the commit: ran a b, left nothing
#   used queue, cleanup before the commit: ran b, left a (due, 0 attempts, no error)
#   new queue, cleanup before the commit: ran a b, left nothing
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || kill -INT "$server"; wait; rm -rf "$folder"' EXIT
cd "$folder"
apt-get -o APT::Sandbox::User=root download {postgresql-15,libpq5}=15.20-0+deb12u1 >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
micromamba create --quiet --yes --root-prefix "$folder/conda" --prefix "$folder/node" --channel conda-forge nodejs=24.16.0 >installed
npm install --silent --ignore-scripts --prefix . graphile-worker@0.18.0 pg@8.23.1
export PGHOST=127.0.0.1 PGPORT=25662 PGUSER=postgres PGDATABASE=postgres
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
import { Logger, makeWorkerUtils, runOnce } from "graphile-worker";
import pg from "pg";

const client = new pg.Client();
await client.connect();

for (const [schema, used, early, expected] of [
    ["one", true, false, "ran a b, left nothing"],
    ["two", true, true, "ran b, left a (due, 0 attempts, no error)"],
    ["three", false, true, "ran a b, left nothing"],
]) {
    const options = { schema, logger: new Logger(() => () => {}), noHandleSignals: true };
    const utils = await makeWorkerUtils(options);
    await utils.migrate();
    // The key serves only to name the job in the view.
    const add = (name) => client.query(`SELECT ${schema}.add_job('work', $1, queue_name := 'queue', job_key := $2)`, [{ name }, name]);
    const cleanup = () => utils.cleanup({ tasks: ["GC_JOB_QUEUES"] });
    async function work() {
        const ran = [];
        await runOnce({ ...options, taskList: { work: ({ name }) => void ran.push(name) } });
        return ran.join(" ");
    }

    if (used) {
        await add("earlier");
        assert.equal(await work(), "earlier");
    }
    await client.query("BEGIN");
    await add("a");
    if (early) await cleanup();
    await client.query("COMMIT");
    if (!early) await cleanup();
    await add("b");

    // A worker frees its queue in the background, so one run can end before the next job is available.
    const ran = [await work(), await work(), await work()].filter(Boolean).join(" ");
    const { rows } = await client.query(`SELECT key, run_at <= now() AS due, attempts, last_error FROM ${schema}.jobs`);
    const left = rows.map((job) => `${job.key} (${job.due ? "due" : "not due"}, ${job.attempts} attempts, ${job.last_error ?? "no error"})`);
    const seen = `ran ${ran}, left ${left.join(" ") || "nothing"}`;
    console.log(`${used ? "used" : "new"} queue, cleanup ${early ? "before" : "after"} the commit: ${seen}`);
    assert.equal(seen, expected, "this has changed");
    await utils.release();
}
await client.end();
JAVASCRIPT
