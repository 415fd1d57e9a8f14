// Draws each observation that arrives. Text is only ever set as text.
"use strict";

const GOOD = new Set(["serving", "ready"]);
const BAD = new Set(["silent", "failed", "replaced"]);
// States of a server without work.
const IDLE = new Set(["blank", "sealed", "restarted"]);
const STALE_AFTER = 5000;
const count = new Intl.NumberFormat("en");
const byId = (id) => document.getElementById(id);

function make(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes || {})) node.setAttribute(name, value);
  node.append(...children.filter((child) => child !== null && child !== undefined));
  return node;
}

const number = (value) => (value === null || value === undefined ? "–" : count.format(value));

function bytes(value) {
  if (value === null || value === undefined) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; value >= 1024 && unit < units.length - 1; unit += 1) value /= 1024;
  return `${unit === 0 ? value : value.toFixed(1)} ${units[unit]}`;
}

function time(micros) {
  if (micros === null || micros === undefined) return "–";
  return micros < 1000 ? `${micros} µs` : `${(micros / 1000).toFixed(1)} ms`;
}

// Redraws only what has changed, so that selected text stays selected.
const drawn = new Map();
function draw(id, data, nodes) {
  const text = JSON.stringify(data);
  if (drawn.get(id) === text) return;
  drawn.set(id, text);
  byId(id).replaceChildren(...nodes());
}

// Commands stand between backticks: a click copies one.
function prose(text) {
  return text.split("`").map((part, index) => {
    if (index % 2 === 0) return part;
    if (!part.startsWith("milonga ")) return make("code", null, part);
    const command = make("button", { class: "command", type: "button", title: "copy" }, part);
    command.onclick = async () => {
      await navigator.clipboard.writeText(part);
      command.classList.add("copied");
      setTimeout(() => command.classList.remove("copied"), 1000);
    };
    return command;
  });
}

const title = (text) => make("h2", null, text);
function state(word) {
  const kind = GOOD.has(word) ? "good" : BAD.has(word) ? "bad" : "warn";
  return make("span", { class: `state ${kind}` }, word);
}

function curve(values) {
  const space = "http://www.w3.org/2000/svg";
  const svg = document.createElementNS(space, "svg");
  svg.setAttribute("viewBox", "0 0 119 30");
  svg.setAttribute("preserveAspectRatio", "none");
  svg.setAttribute("aria-hidden", "true");
  const top = Math.max(1, ...values);
  const from = 120 - values.length;
  const points = values.map((value, index) => `${from + index},${(29 - (value / top) * 28).toFixed(1)}`);
  if (points.length > 0) {
    const area = document.createElementNS(space, "path");
    area.setAttribute("d", `M${from},30 L${points.join(" L")} L119,30 Z`);
    const line = document.createElementNS(space, "polyline");
    line.setAttribute("points", points.join(" "));
    svg.append(area, line);
  }
  return svg;
}

function rate(name, values) {
  const now = values.length > 0 ? values[values.length - 1] : null;
  const most = `peak in two minutes: ${number(values.length > 0 ? Math.max(...values) : null)}`;
  return make("div", { class: "card" }, make("h3", null, name), make("div", { class: "big" }, number(now)), curve(values), make("div", { class: "faint" }, most));
}

function metricCard(name, value, note) {
  return make("div", { class: "card" }, make("h3", null, name), make("div", { class: "big" }, value), make("div", { class: "faint" }, note));
}

function unit(row, rates, disk) {
  const busy = (row.busy_per_mille || 0) / 10;
  const fill = make("i");
  fill.style.width = `${Math.min(100, busy)}%`;
  return make("div", { class: "card" },
    make("h3", null, row.name),
    state(row.state),
    make("div", { class: "faint" }, `${number(rates?.writes)} entries/s, ${number(rates?.reads)} reads/s`),
    make("div", { class: "faint" }, `commit ${time(rates?.mean_us)}, p99 ${time(disk?.p99_us)}`),
    make("div", { class: "faint" }, `${bytes(row.bytes)}, ${bytes(disk?.free_bytes)} free`),
    make("div", { class: "bar", title: `disk busy ${busy.toFixed(0)} % of the time` }, fill));
}

function server(role, row) {
  const waits = (role === "standby" || role === "spare") && IDLE.has(row.state);
  return make("div", { class: "card" }, make("h3", null, row.name), state(waits ? "ready" : row.state), make("div", { class: "faint" }, `${role}, ${row.address}`));
}

function chains(view) {
  const open = view.segments.find((segment) => segment.end === null);
  if (!open) return [];
  const rows = new Map(view.units.map((row) => [row.name, row]));
  return [title("Chains"), ...open.chains.map((names, index) => {
    const cards = names.flatMap((name, place) => [
      place > 0 ? make("span", { class: "arrow", "aria-hidden": "true" }, "→") : null,
      rows.has(name) ? unit(rows.get(name), view.paces[name], view.disks[name]) : make("div", { class: "card" }, name),
    ]);
    return make("div", { class: "chain" }, make("span", { class: "name faint" }, `chain ${index}`), ...cards);
  })];
}

function others(view) {
  const cards = [
    ...(view.sequencer ? [server("sequencer", view.sequencer)] : []),
    ...view.standbys.map((row) => server("standby", row)),
    ...view.layout_servers.map((row) => server("layout server", row)),
    ...view.spares.map((row) => server("spare", row)),
    ...view.removed.map((row) => server("removed", row)),
  ];
  return cards.length > 0 ? [title("Other servers"), make("div", { class: "grid" }, ...cards)] : [];
}

function table(heads, rows) {
  // On narrow screens each cell shows its column head.
  const line = (tag, cells) => make("tr", null, ...cells.map((cell, index) => make(tag, tag === "td" ? { "data-head": heads[index], ...(index === 0 && { class: "number" }) } : null, cell)));
  return make("div", { class: "scroll" }, make("table", null, make("thead", null, line("th", heads)), make("tbody", null, ...rows.map((row) => line("td", row)))));
}

function closed(view) {
  const segments = view.segments.filter((segment) => segment.end !== null);
  if (segments.length === 0) return [];
  const names = (segment) => segment.chains.map((chain) => chain.join(" → ")).join("; ");
  return [title("Closed segments"), table(["Positions", "Chains"], segments.map((segment) => [`${number(segment.start)} to ${number(segment.end - 1)}`, names(segment)]))];
}

function readers(view) {
  if (view.cursors.length === 0) return [];
  return [title("Readers"), table(["Cursor", "Position", "Lag"], view.cursors.map((cursor) => [cursor.name, number(cursor.position), number(cursor.behind)]))];
}

function frontEnds(view) {
  const groups = new Map();
  for (const row of view.front_ends) for (const [group, lag] of Object.entries(row.lag)) groups.set(group, (groups.get(group) || 0) + lag);
  return [
    ...(view.front_ends.length > 0 ? [title("Front ends"), table(["Protocol", "Address"], view.front_ends.map((row) => [row.protocol, row.address]))] : []),
    ...(groups.size > 0 ? [title("Consumer groups"), table(["Group", "Lag (records)"], [...groups].map(([group, lag]) => [group, number(lag)]))] : []),
  ];
}

function problems(view) {
  const note = (issue, kind) => make("div", { class: `issue ${kind}` }, make("b", null, ...prose(`${issue.subject} ${issue.text}`)), make("div", null, ...prose(`What to do: ${issue.fix}`)), make("code", { class: "faint" }, issue.code));
  const hole = view.hole && { code: "hole", subject: `position ${number(view.hole.position)}`, text: `has been unwritten for ${view.hole.seconds} s`, fix: "a reader or a caretaker fills it, or run `milonga log fill POSITION`" };
  return [
    ...view.issues.map((issue) => note(issue, view.health === "unavailable" ? "bad" : "")),
    ...(hole ? [note(hole, "")] : []),
    ...view.advice.map((issue) => note(issue, "")),
  ];
}

function show(view) {
  const [word, kind] = { ok: ["healthy", "good"], degraded: ["degraded", "warn"], unavailable: ["unavailable", "bad"] }[view.health];
  document.title = `${word} – Milonga`;
  draw("health", word, () => [make("span", { class: `state ${kind}` }, word)]);
  const open = view.end === null || view.watermark === null ? null : Math.max(0, view.end - view.watermark);
  const facts = [["term", view.term], ["end", view.end], ["in flight", open], ["trim point", view.trimmed], ["streams", view.streams]];
  if (view.spread) facts.push(["spread", view.spread]);
  if (view.mirror) facts.push(["mirror", "read-only"]);
  draw("log", facts, () => facts.map(([name, value]) => make("div", null, make("dt", null, name), make("dd", null, typeof value === "string" ? value : number(value)))));
  draw("issues", [view.issues, view.advice, view.hole, view.health], () => problems(view));
  const slowest = Math.max(-1, ...view.units.map((row) => view.paces[row.name]?.mean_us ?? -1));
  const confirm = view.sequencer ? view.paces[view.sequencer.name]?.mean_us : null;
  draw("rates", [view.appends, view.reads, slowest, confirm], () => [make("div", { class: "grid" },
    rate("Positions issued per second", view.appends),
    rate("Reads per second", view.reads),
    metricCard("Commit latency", time(slowest < 0 ? null : slowest), "on average, at the slowest unit"),
    metricCard("End confirmation latency", time(confirm), "by a majority of the layout servers"))]);
  draw("chains", [view.segments, view.units, view.paces, view.disks], () => chains(view));
  draw("readers", view.cursors, () => readers(view));
  draw("front-ends", view.front_ends, () => frontEnds(view));
  draw("servers", [view.sequencer, view.standbys, view.layout_servers, view.spares, view.removed], () => others(view));
  draw("segments", view.segments, () => closed(view));
  draw("history", view.history, () => (view.history.length === 0 ? [] : [title("Terms"), table(["Term", "Time", "By", "Reason", "Change"],
    view.history.map((past) => [number(past.term), past.time.replace("T", " ").replace("Z", ""), past.by, past.why, past.change]))]));
}

let lastEvent = Date.now();
function showLink(text, lost) {
  byId("link").textContent = text;
  byId("link").classList.toggle("lost", lost);
  document.body.classList.toggle("old", lost);
}

const events = new EventSource("events");
events.onmessage = (event) => {
  lastEvent = Date.now();
  showLink("live", false);
  show(JSON.parse(event.data));
};
events.onerror = () => showLink("disconnected, retrying", true);
setInterval(() => {
  const silent = Date.now() - lastEvent;
  if (silent > STALE_AFTER && events.readyState === EventSource.OPEN) showLink(`no update for ${Math.round(silent / 1000)} s`, true);
}, 1000);
