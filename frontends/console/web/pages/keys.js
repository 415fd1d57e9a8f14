// The keys of etcd and of maps, and one key with its history.

import { readOnlyNote } from "../changes.js";
import { element, fill } from "../dom.js";
import { bytes, number } from "../format.js";
import { filters, searchField } from "../forms.js";
import { hrefWith } from "../route.js";
import { withSource } from "../sources.js";
import { keyLink, preview, valueViewer } from "../values.js";
import { emptyState, facts, faint, heading, link, note, pagedTable, positionLink, section, stateBadge, timelineButton } from "../widgets.js";
import { keyButtons, newKeyButton } from "./key-changes.js";

export const leaseLink = (keyspace, lease) => lease && link("lease", { keyspace, lease }, element("span.data", lease));

export function keysPage(view) {
  const actions = element("div.buttons");
  const offerChanges = (source) => fill(actions, source?.kind !== "map" && newKeyButton(view, source?.name ?? view.params.keyspace));
  return [heading("Keys", { actions }), withSource(view, "keyspace", (query, sourceField) => [
    filters([sourceField, searchField("prefix", "Key begins with", "case-sensitive")]),
    view.load(async () => folderLinks(query.prefix ?? "", await view.get("api/folders", { ...query, cursor: null }))),
    view.load(async () => {
      const advice = query.prefix ? "No key that you may see begins with this. The search is case-sensitive." : "There are none here that you may see.";
      return pagedTable(await view.list("api/keys", query), keyColumns(query.keyspace), emptyState("No keys", advice));
    }),
  ], offerChanges), readOnlyNote(view)];
}

// The folders around a prefix, and those just below it.
function folderLinks(prefix, { items, next }) {
  const url = (path) => hrefWith({ prefix: path });
  const names = prefix.match(/[^][^/]*\/?/g) ?? [];
  const around = names.map((name, rank) => element("a.data", { href: url(names.slice(0, rank + 1).join("")) }, name));
  const below = items.filter((it) => it.text != null && !it.is_cut)
    .map(({ text }) => element("a.button.folder", { href: url(text) }, text.slice(prefix.length)));
  return (prefix || below.length > 0) && element("nav.buttons", { "aria-label": "Folders" },
    element("a", { href: url(null) }, "All keys"), around.length > 0 && element("span", around), below,
    next && faint("There may be more. Enter the beginning of a key."));
}

export function keyColumns(keyspace) {
  return [
    ["Key", (it) => keyLink(keyspace, it.key), "wide long-key"],
    ["Value", (it) => preview(it.value), "wide"],
    ["Size", (it) => bytes(it.value?.size), "number"],
    ["Revision", (it) => revisionLink(keyspace, it), "number"],
    ["Lease", (it) => leaseLink(keyspace, it.lease), "number"],
  ];
}

export function keyPage(view) {
  const { keyspace, key, key_base64, revision, cursor } = view.params;
  const query = { keyspace, key, key_base64 };
  const parent = link("keys", { keyspace }, `Keys of ${keyspace ?? "etcd"}`);
  const actions = element("div.buttons");
  return [heading(key ?? (key_base64 ? "A binary key" : "The empty key"), { parent, actions: [key && timelineButton({ prefix: key }), actions] }), view.load(async () => {
    const { exists, history, compacted } = await view.get("api/key", { ...query, cursor });
    const [shown] = (await view.get("api/key", { ...query, revision, whole: true })).history.items;
    // Only the keys of maps have positions.
    fill(actions, exists && !revision && shown?.value && shown.position == null && keyButtons(view, shown));
    const versionLink = (it) => element("a.quiet", { href: hrefWith({ revision: it.revision, cursor }) }, preview(it.value));
    return [
      shown && facts({
        State: exists ? null : stateBadge("deleted"),
        Revision: revisionLink(keyspace, shown),
        "Created in revision": shown.created && revisionLink(keyspace, { revision: shown.created }),
        Version: shown.version,
        Lease: leaseLink(keyspace, shown.lease),
      }),
      shown && key_base64 && valueViewer("Key", shown.key),
      shown?.value && valueViewer(revision ? `Value in revision ${number(shown.revision)}` : "Value", shown.value),
      section("History", pagedTable(history, [
        ["Revision", (it) => revisionLink(keyspace, it)],
        ["Value", (it) => (it.value ? versionLink(it) : stateBadge("deleted")), "wide"],
        ["Size", (it) => bytes(it.value?.size), "number"],
      ], emptyState("No versions", "The log has no further version of this key."))),
      compacted && !history.next && note(`Versions below revision ${number(compacted)} are no longer kept.`),
    ];
  })];
}

// Leads to the change that made this version.
function revisionLink(keyspace, { position, revision }) {
  return position == null ? link("timeline", { keyspace, revision }, number(revision)) : positionLink(position);
}
