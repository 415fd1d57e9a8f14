// Streams and objects, with their bytes and what keeps those from being freed.

import { bytes, millis, number } from "../format.js";
import { checkField, filters, searchField } from "../forms.js";
import { badge, emptyState, faint, heading, lines, link, pagedTable, positionLink, withBar } from "../widgets.js";

const HOLDS_MAX = 5;

export function streamsPage(view) {
  return [
    heading("Streams", { about: "The space that one copy of each takes, largest first." }),
    filters([searchField("filter", "Name contains"), checkField("all", "With parts, such as partitions")]),
    view.load(async () => {
      const part = await view.list("api/streams");
      const most = Math.max(...part.items.map((it) => it.bytes));
      return pagedTable(part, [
        ["Stream", streamLink, "wide"],
        ["Kind", (it) => badge(it.removed ? "removed" : topicOf(it) ? "topic" : (it.kind ?? "stream"))],
        ["Log records", (it) => number(it.records), "number"],
        ["Size", (it) => withBar(bytes(it.bytes), it.bytes, most), "number"],
        ["Trimmed below", (it) => number(it.trimmed), "number"],
        ["Retention", retention],
        ["Held by", holds],
      ], emptyState("No streams", "None that you may see fits."));
    }),
  ];
}

// The stream of a topic is named `NAMESPACE/TOPIC@POSITION`.
function topicOf({ kind, name }) {
  return kind === "folder" && name?.match(/^(?<namespace>.+)\/(?<topic>[^/]+)@\d+$/)?.groups;
}

function streamLink(stream) {
  const { name, kind } = stream;
  if (name == null || stream.removed) return name ?? stream.stream;
  if (topicOf(stream)) return link("topic", topicOf(stream), name);
  if (kind === "kafka") return link("topics", { namespace: name }, name);
  if (kind === "etcd" || kind === "map") return link("keys", { keyspace: name }, name);
  return kind === "lock" ? link("locks", {}, name) : name;
}

function retention({ retention: own, kind, parent }) {
  if (!own) return faint(parent ? "by its owner" : kind ? "by snapshots" : "as the log");
  const limits = [own.age_ms != null && millis(own.age_ms), own.bytes != null && bytes(own.bytes)];
  return limits.filter(Boolean).join(" or ") || "forever";
}

function holds({ held_by: all }) {
  if (all.length === 0) return null;
  return lines([
    ...all.slice(0, HOLDS_MAX).map(({ what, from }) => [what, faint(" from "), positionLink(from)]),
    all.length > HOLDS_MAX && faint(`and ${number(all.length - HOLDS_MAX)} more`),
  ]);
}
