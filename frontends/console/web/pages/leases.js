// Leases with their keys, and locks with their holders and waiters.

import { millis, number } from "../format.js";
import { filters } from "../forms.js";
import { SOURCES_MAX, withSource } from "../sources.js";
import { keyLink, preview } from "../values.js";
import { badge, emptyState, faint, heading, lines, link, pagedTable, positionLink, section } from "../widgets.js";
import { keyColumns, leaseLink } from "./keys.js";

// Keyspaces whose locks one page shows. The console loads each into memory.
const KEYSPACES_MAX = 3;

export function leasesPage(view) {
  return [heading("Leases"), withSource(view, "keyspace", (query, sourceField) => [
    sourceField && filters([sourceField], { action: null }),
    view.follow(async () => pagedTable(await view.list("api/leases", query), [
      ["Lease", (it) => leaseLink(query.keyspace, it.id), "wide"],
      ["Keys", (it) => firstOf(it.keys.map((key) => keyLink(query.keyspace, key)), it.key_count), "wide"],
      ["Lifetime", (it) => millis(it.ttl_ms), "number"],
      ["Renewed at position", (it) => positionLink(it.renewed), "number"],
    ], emptyState("No leases", "A lease is listed if you may read all its keys."))),
  ])];
}

export function leasePage(view) {
  const { keyspace, lease } = view.params;
  const empty = emptyState("No keys", "No key is bound to this lease.");
  return [
    heading(`Lease ${lease}`, { parent: link("leases", { keyspace }, "Leases") }),
    view.load(async () => section("Keys that end with it", pagedTable(await view.list("api/lease"), keyColumns(keyspace), empty))),
  ];
}

// Shows native locks and those of all keyspaces. Each list has a cursor of its own.
export function locksPage(view) {
  return [heading("Locks"), view.load(async () => {
    const sources = (await view.list("api/keyspaces", { limit: SOURCES_MAX })).items.filter((it) => it.kind === "etcd");
    const keyspaces = view.params.keyspace ? [view.params.keyspace] : sources.map((it) => it.name);
    const others = keyspaces.slice(KEYSPACES_MAX).map((keyspace) => link("locks", { keyspace }, keyspace));
    return [
      keyspaces.slice(0, KEYSPACES_MAX).map((name) => section(`Locks and elections in ${name}`, lockTable(view, name))),
      section("Native locks", lockTable(view)),
      others.length > 0 && section("Further keyspaces", lines(others)),
    ];
  })];
}

function lockTable(view, keyspace) {
  const cursorName = keyspace ? `cursor_${keyspace}` : "native_cursor";
  const claim = (it) => [it.owner.size > 0 && preview(it.owner), it.lease && [faint(" lease "), leaseLink(keyspace, it.lease)]];
  const advice = `There are none that you may see. \`${keyspace ? "etcdctl lock" : "milonga lock acquire"} NAME\` takes one.`;
  return view.follow(async () => pagedTable(await view.list("api/locks", { keyspace, cursor: view.params[cursorName] }), [
    ["Lock", ({ name }) => (keyspace ? link("keys", { keyspace, prefix: name.text }, preview(name)) : preview(name)), "wide"],
    ["Holder", (it) => (it.holder ? claim(it.holder) : badge("free")), "wide"],
    ["Waiters", (it) => firstOf(it.waiters.map(claim), it.waiter_count), "wide"],
    ["Fencing token", (it) => it.holder?.token, "number"],
    ["Lifetime", (it) => millis(it.holder?.ttl_ms), "number"],
  ], emptyState(keyspace ? `No locks in ${keyspace}` : "No native locks", advice), cursorName));
}

function firstOf(shown, all) {
  return all === 0 ? null : lines([...shown, all > shown.length && faint(`and ${number(all - shown.length)} more`)]);
}
