#!/usr/bin/env bash
# A client of server-sent events resumes a broken stream by sending the id of its last event (Last-Event-ID). Microsoft's fetch-event-source
# takes the id as soon as it has read the `id:` line, before the event is complete. If the connection breaks in the data that follows, it
# drops the partial event, and asks for those after it. So the program never gets that event, though the server resumes correctly. The larger
# the events, the likelier a break falls inside one. A server that writes `id:` as the last line of each event narrows the gap to the closing
# empty line. The package eventsource takes the id only from a complete event.
#
# Seen with @microsoft/fetch-event-source 2.0.1 and eventsource 4.1.1 of npm (Node.js 20), for three events and a break in the second's data:
#   fetch-event-source, id before data: resumes after 2, gets 1 3
#   fetch-event-source, id after data: resumes after 1, gets 1 2 3
#   eventsource, id before data: resumes after 1, gets 1 2 3
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --prefix . --ignore-scripts @microsoft/fetch-event-source@2.0.1 eventsource@4.1.1

node --input-type=module - <<'JAVASCRIPT'
import assert from "node:assert";
import { once } from "node:events";
import { createServer } from "node:http";
import microsoft from "@microsoft/fetch-event-source";
import { EventSource } from "eventsource";

// The library is made for browsers. It needs these two for fetch, timers and the visibility of the page.
globalThis.window = globalThis;
globalThis.document = new EventTarget();
setTimeout(() => assert.fail("this has changed"), 60_000).unref();

function withFetchEventSource(url, onmessage) {
  const controller = new AbortController();
  microsoft.fetchEventSource(url, { onmessage, signal: controller.signal });
  return () => controller.abort();
}

function withEventSource(url, onmessage) {
  const source = Object.assign(new EventSource(url), { onmessage });
  return () => source.close();
}

const idFirst = (id) => `id: ${id}\ndata: {"record": ${id}}\n\n`;
const idLast = (id) => `data: {"record": ${id}}\nid: ${id}\n\n`;

async function run(name, subscribe, format, expected) {
  let connection, resumed;
  const server = createServer((request, response) => {
    response.writeHead(200, { "Content-Type": "text/event-stream" });
    connection = request.socket;
    resumed = request.headers["last-event-id"];
    if (resumed) response.write([1, 2, 3].filter((id) => id > resumed).map(format).join(""));
    else response.write(format(1) + format(2).split("record")[0]);
  }).listen(0, "127.0.0.1");
  await once(server, "listening");

  const records = [];
  let close;
  await new Promise((done) => {
    close = subscribe(`http://127.0.0.1:${server.address().port}/`, ({ data }) => {
      records.push(JSON.parse(data).record);
      if (records.at(-1) === 1) connection.destroy();
      if (records.at(-1) === 3) done();
    });
  });
  close();
  server.close();
  server.closeAllConnections();
  const seen = `resumes after ${resumed}, gets ${records.join(" ")}`;
  console.log(`${name}: ${seen}`);
  assert.equal(seen, expected, "this has changed");
}

await run("fetch-event-source, id before data", withFetchEventSource, idFirst, "resumes after 2, gets 1 3");
await run("fetch-event-source, id after data", withFetchEventSource, idLast, "resumes after 1, gets 1 2 3");
await run("eventsource, id before data", withEventSource, idFirst, "resumes after 1, gets 1 2 3");
JAVASCRIPT
