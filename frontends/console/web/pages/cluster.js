// Machines, chains, the other servers, and terms.

import { element } from "../dom.js";
import { bytes, dateTime, micros, number } from "../format.js";
import { facts, faint, heading, healthBadge, lines, link, note, section, stateBadge, table } from "../widgets.js";
import { issues } from "./overview.js";

// The states of a server without work.
const IDLE = ["blank", "sealed", "restarted"];
const ROWS_MAX = 200;

const NAME = ["Name", (it) => element("b", it.name)];
const STATE = ["State", (it) => stateBadge(it.state)];
const ADDRESS = ["Address", (it) => element("span.data", it.address)];
const fromLink = (from) => link("timeline", { from, order: "oldest" }, number(from));

const MACHINES = [
  NAME, STATE, ADDRESS,
  ["Roles", (it) => it.roles.join(", ") || null],
  ["Units", (it) => it.units, "number"],
  ["New records", (it) => `${it.share_percent} %`, "number"],
  ["Used", (it) => bytes(it.bytes), "number"],
  ["Free", (it) => bytes(it.free_bytes), "number"],
];
const CURSORS = [NAME, ["Position", (it) => fromLink(it.position), "number"], ["Behind the end", (it) => number(it.behind), "number"]];
const SEGMENTS = [
  ["Positions", (it) => [fromLink(it.start), ` to ${number(it.end - 1)}`]],
  ["Chains", (it) => lines(it.chains.map((chain) => chain.join(" → "))), "wide"],
];
const TERMS = [
  ["Term", (it) => number(it.term), "number"],
  ["Time", (it) => dateTime(Date.parse(it.time)).slice(0, -".000".length), "time"],
  ["By", (it) => it.by],
  ["Reason", (it) => it.why, "wide"],
  ["Change", (it) => it.change, "wide"],
];

export function clusterPage(view) {
  return [heading("Cluster"), view.load(async () => {
    const status = await view.get("status.json");
    return [
      facts({
        Health: healthBadge(status.health),
        Term: status.term,
        "End of the log": link("timeline", {}, number(status.end)),
        "Trimmed below": number(status.trimmed),
        "Copies wanted": status.replicas,
        "Copies required": status.min_replicas,
        Writes: status.writes,
        Spread: status.spread,
      }),
      issues(status),
      list("Machines", status.machines, MACHINES),
      chains(status),
      list("Other servers", otherServers(status), [NAME, STATE, ["Role", (it) => it.role], ADDRESS]),
      list("Front ends", status.front_ends, [["Protocol", (it) => it.protocol], ADDRESS]),
      list("Cursors", status.cursors.toSorted((a, b) => b.behind - a.behind), CURSORS),
      list("Closed segments", status.segments.filter((it) => it.end != null).reverse(), SEGMENTS),
      list("Terms", status.history, TERMS),
    ];
  }, 1000)];
}

function list(title, items, columns) {
  return items.length > 0 && section(title,
    table(items.slice(0, ROWS_MAX), columns),
    items.length > ROWS_MAX && note(`The first ${ROWS_MAX} of ${number(items.length)}.`));
}

function chains(status) {
  const open = status.segments.find((segment) => segment.end == null);
  return open && section("Chains, from head to tail", open.chains.map((names, index) =>
    element("div.chain", faint(`Chain ${index}`), names.map((name) => unitCard(status, name)))));
}

function unitCard(status, name) {
  const unit = status.units.find((it) => it.name === name);
  const rate = status.paces[name];
  const disk = status.disks[name];
  return element("div.card.unit", element("h3", name, unit && stateBadge(unit.state)), lines([
    `${number(rate?.writes)} entries/s, ${number(rate?.reads)} reads/s`,
    `commit ${micros(rate?.mean_us)}, p99 ${micros(disk?.p99_us)}`,
    `${bytes(unit?.bytes)} used, ${bytes(disk?.free_bytes)} free`,
    unit?.busy_per_mille != null && `disk ${Math.round(unit.busy_per_mille / 10)} % busy`,
  ]));
}

function otherServers(status) {
  const withRole = (role, servers) => servers.map((it) => ({ ...it, role }));
  const waiting = (it) => (IDLE.includes(it.state) ? { ...it, state: "ready" } : it);
  return [
    ...withRole("sequencer", status.sequencer ? [status.sequencer] : []),
    ...withRole("standby", status.standbys.map(waiting)),
    ...withRole("layout server", status.layout_servers),
    ...withRole("spare", status.spares.map(waiting)),
    ...withRole("removed", status.removed),
  ];
}
