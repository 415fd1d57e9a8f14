// The timeline: all changes in the order of the log, and single positions.

import { element } from "../dom.js";
import { count, dateTime, number } from "../format.js";
import { checkField, filters, numberField, orderField, searchField, timeField } from "../forms.js";
import { href, hrefWith } from "../route.js";
import { isLive, liveButton, tail } from "../tail.js";
import { keyLink, preview, valueViewer } from "../values.js";
import {
  badge, buttonLink, emptyPart, emptyState, facts, faint, heading, link, note, pager, positionLink, prose, stateBadge,
} from "../widgets.js";
import { recordContents } from "./records.js";

const EVENTS_MIN = 20;
// The changes of one event in the list. Its own page has all.
const CHANGES_MAX = 6;

export function timelinePage(view) {
  const { params } = view;
  const hasStart = params.from || params.time_ms || params.revision || params.order;
  const query = { ...params, from: hasStart ? params.from : params.at };
  const isFiltered = params.prefix || params.topic || params.group;
  const fields = [
    element("div.subjects", searchField("prefix", "Key begins with"), searchField("topic", "Or topic"), searchField("group", "Or group")),
    numberField("from", "From position", "any"),
    timeField("time_ms", "From time"),
    orderField(),
    checkField("housekeeping", "Housekeeping"),
  ];
  return [
    heading("Timeline", { about: "Keys, records and offsets in the one order in which they changed." }),
    filters(fields, { action: "Go", resets: { revision: null, keyspace: null, live: null }, beside: liveButton(view) }),
    view.load(async () => {
      const part = await view.list("api/timeline", query, EVENTS_MIN);
      const draw = (events) => events.map((event) => eventItem(event, String(event.position) === params.at));
      const list = element("ol.timeline", draw(part.items));
      const drawNew = (events) => draw(dropRepeats(list, events));
      const gaps = trimNote(part.has_trimmed);
      if (isLive(view)) return [tail(view, { path: "api/timeline", query, cursor: part.tail, list, draw: drawNew }), gaps, list];
      const empty = emptyState("No changes here", isFiltered
        ? "None that you may see fits. Topics and groups need their whole names, and upper and lower case differ."
        : "Changes that you may see appear once they are written. Try `milonga kv put colour red`.");
      return [
        gaps,
        part.items.length > 0 ? list : emptyPart(part, empty),
        pager(part.next, params.order === "oldest" ? "Newer" : "Older"),
        !part.next && part.start > 0 && note(`The log is trimmed below position ${number(part.start)}.`),
      ];
    }),
  ];
}

export function positionPage(view) {
  const position = Number(view.params.position);
  const skip = Number(view.params.skip ?? 0);
  return [
    heading(`Position ${number(position)}`, { parent: link("timeline", { from: position }, "Timeline") }),
    element("div.buttons",
      ["Keys", "Topics", "Groups"].map((name) => buttonLink(href(name.toLowerCase(), { at: position }), `${name} at this moment`)),
      element("span.actions",
        position > 0 && buttonLink(href("position", { position: position - 1 }), "Previous"),
        buttonLink(href("position", { position: position + 1 }), "Next"))),
    view.load(async () => {
      const event = await view.get("api/position");
      return [
        facts({ Kind: event.kind, Outcome: event.outcome, Time: dateTime(event.time_ms), Term: event.term }),
        event.reason && note(event.reason),
        event.changes.length > 0 && element("div.card.flush", event.changes.map((change, index) => changeRow(event, change, skip + index))),
        event.has_more && element("div.pager", buttonLink(hrefWith({ skip: skip + event.changes.length }), "Further changes")),
      ];
    }),
  ];
}

// One change, with its whole values.
export function changePage(view) {
  const { position, skip = 0 } = view.params;
  return [
    heading(`Change ${Number(skip) + 1}`, { parent: link("position", { position }, `Position ${number(position)}`) }),
    view.load(async () => {
      const event = await view.get("api/position", { position, skip, whole: true });
      const [change] = event.changes;
      if (!change) return emptyState("Not found", "This position has no such change.");
      return [
        element("div.card.flush", changeRow(event, change, skip)),
        change.record ? recordContents(change.record) : valueViewer("Value", change.value),
        change.previous && valueViewer("Value before", change.previous),
      ];
    }),
  ];
}

// A viewer with limited grants is not told whether this page has such positions.
function trimNote(hasTrimmed) {
  if (hasTrimmed == null) return note("Changes that were trimmed from the log are not listed.");
  return hasTrimmed && note(prose("Positions within this page were trimmed, so their changes are missing. "
    + "`milonga stream retention NAME --age 1d` keeps a day of them, for a name such as `etcd` or `kafka`."));
}

// A tail sends the events behind a hole again once that is filled. They replace their former items.
function dropRepeats(list, events) {
  const oldest = events.at(-1)?.position ?? Infinity;
  while (Number(list.firstChild?.dataset.position) >= oldest) list.firstChild.remove();
  return events;
}

function eventItem(event, isChosen) {
  const { position, changes } = event;
  const isCut = event.has_more || changes.length > CHANGES_MAX;
  const isTransaction = event.kind === "transaction";
  return element("li", { "data-position": position, class: isTransaction && "transaction", "aria-current": isChosen && "time" },
    element("span.position", positionLink(position)),
    element("div.card.flush",
      element("div.card-head",
        element("b.kind", event.kind),
        !event.has_more && faint(summary(changes)),
        outcomeBadge(event.outcome),
        event.reason && faint(event.reason),
        element("span.actions", event.time_ms != null && element("time", dateTime(event.time_ms)), stateLink(event))),
      changes.slice(0, CHANGES_MAX).map((change, index) => changeRow(event, change, index)),
      isCut && element("div.more", link("position", { position }, "All changes of this position"))));
}

function summary(changes) {
  const keys = changes.filter((it) => it.target_kind === "key").length;
  const records = changes.filter((it) => it.record).length;
  return [keys && count(keys, "key"), records && count(records, "record")].filter(Boolean).join(" and ");
}

// Leads to the past state of what the event has changed.
function stateLink({ position: at, changes }) {
  const key = changes.find((it) => it.target_kind === "key");
  const kafka = changes.find((it) => it.kind === "kafka");
  const url = key || !kafka
    ? href("keys", { at, keyspace: key?.object })
    : href(kafka.target_kind === "group" ? "groups" : "topics", { at, namespace: kafka.object });
  return element("a", { href: url, "aria-label": `Open this moment, position ${at}` }, "Open this moment");
}

function outcomeBadge(outcome) {
  if (outcome === "applied") return null;
  return outcome === "unknown" ? badge("effect unknown") : stateBadge(outcome);
}

function changeRow(event, change, index) {
  const { record, outcome } = change;
  const value = record ? record.value : change.value;
  const tone = change.action.includes("delete") ? "bad" : { key: "key", topic: "topic" }[change.target_kind];
  const place = record && `partition ${record.partition}${record.offset == null ? "" : `, offset ${number(record.offset)}`}`;
  const context = record ? place : change.target && `${change.kind === change.object ? "" : change.kind} ${change.object}`;
  return element(["applied", "unknown"].includes(outcome) ? "div.change" : "div.change.void",
    badge(change.action, tone),
    element("div.target", targetLink(change), faint(context)),
    element("div.effect",
      record?.key && element("span.record-key", preview(record.key)),
      change.previous && [element("del", preview(change.previous)), value && faint("→")],
      (value || record) && element("a.quiet", { href: valueUrl(event, change, index) }, preview(value)),
      change.detail && faint(change.detail),
      outcome !== event.outcome && outcomeBadge(outcome),
      ["open", "aborted"].includes(record?.transaction) && stateBadge(record.transaction),
      change.committed && committedRecords(change)));
}

// The record of a change feed may stand at the position of its cause, so its offset names it.
function valueUrl({ position }, { object: namespace, target, record, detail }, skip) {
  if (!detail || record?.offset == null) return href("change", { position, skip });
  return href("record", { namespace, topic: target.text, partition: record.partition, offset: record.offset, at: null });
}

// The first records of a Kafka transaction in one partition. Earlier positions have stored them.
function committedRecords({ object: namespace, target, committed }) {
  const place = ({ partition, offset }) => ({ namespace, topic: target.text, partition, offset, at: null });
  const row = (record) => element("div.effect",
    record.key && element("span.record-key", preview(record.key)),
    element("a.quiet", { href: href("record", place(record)) }, preview(record.value)),
    faint(`offset ${number(record.offset)}, sent at position `, positionLink(record.position)));
  return element("div.committed", committed.map(row),
    faint(link("topic", { ...place(committed[0]), order: "oldest" }, "All records of the partition from here")));
}

function targetLink({ object, target, target_kind: kind }) {
  if (!target) return link("streams", { filter: object, all: true }, element("span.data", object));
  switch (kind) {
    case "key": return keyLink(object, target);
    case "lease": return link("lease", { keyspace: object, lease: target.text }, preview(target));
    case "topic": return link("topic", { namespace: object, topic: target.text }, preview(target));
    case "group": return link("group", { namespace: object, group: target.text }, preview(target));
    case "object": return link("streams", { filter: target.text, all: true }, preview(target));
    default: return preview(target);
  }
}
