// The records of a topic, with search and a live tail, and one record.

import { element } from "../dom.js";
import { count, dateTime, number } from "../format.js";
import { filters, numberField, orderField, searchField, timeField } from "../forms.js";
import { href } from "../route.js";
import { isLive, liveButton, tail } from "../tail.js";
import { decodingNotes, preview, valueViewer } from "../values.js";
import { emptyState, facts, heading, link, note, pagedTable, positionLink, section, stateBadge, table } from "../widgets.js";

export function recordList(view, { topic }) {
  const query = view.params;
  const columns = recordColumns(query);
  const fields = [
    searchField("search", "Key, value or header contains", "case-sensitive"),
    numberField("partition", "Partition", "all"),
    !isLive(view) && [numberField("offset", "From offset", "any"), timeField("time_ms", "From time"), orderField()],
  ];
  return [filters(fields, { beside: liveButton(view) }), view.load(async () => {
    if (isLive(view)) {
      const part = await view.get("api/records");
      const shown = table(part.items, columns);
      const draw = (records) => table(records, columns).querySelectorAll("tbody tr");
      const list = shown.querySelector("tbody");
      return [tail(view, { path: "api/records", query, cursor: part.tail, list, draw }), coverage(part, query, topic), shown];
    }
    const part = await view.list("api/records");
    const advice = query.search ? "No record has this text. Upper and lower case differ." : "The live tail shows records as they arrive.";
    return [
      query.search && note(`Found ${number(part.items.length)} in ${count(part.scanned, "record")}.`),
      coverage(part, query, topic),
      part.unreadable > 0 && note(`Batches that are damaged or too large were skipped: ${number(part.unreadable)}.`),
      decodingNotes(part.items.flatMap((it) => [it.key, it.value])),
      pagedTable(part, columns, emptyState("No records", advice)),
    ];
  })];
}

function coverage({ partitions: { start, end } }, query, topic) {
  const isPartial = !query.partition && end - start < topic.partitions;
  return isPartial && note(`This covers partitions ${number(start)} to ${number(end - 1)} of ${number(topic.partitions)}. Enter another to see its records.`);
}

function recordColumns({ namespace, topic }) {
  const url = ({ partition, offset }) => href("record", { namespace, topic, partition, offset });
  return [
    ["Partition", (it) => it.partition, "number"],
    ["Offset", (it) => element("a", { href: url(it) }, number(it.offset)), "number"],
    ["Position", (it) => positionLink(it.position), "number"],
    ["Time", (it) => dateTime(it.time_ms), "time"],
    ["Key", (it) => preview(it.key), "short-key"],
    ["Value", (it) => [
      ["open", "aborted"].includes(it.transaction) && [stateBadge(it.transaction), " "],
      element("a.quiet", { href: url(it), tabindex: -1 }, preview(it.value)),
    ], "wide"],
  ];
}

export function recordPage(view) {
  const { namespace, topic, partition, offset } = view.params;
  const parent = [link("topics", { namespace }, "Topics"), " / ", link("topic", { namespace, topic }, topic)];
  return [heading(`Partition ${partition}, offset ${number(offset)}`, { parent }), view.load(async () => {
    const [record] = (await view.get("api/records", { ...view.params, order: "oldest", whole: true })).items;
    if (record?.offset !== Number(offset)) return emptyState("No such record", "It is not written yet, or was deleted or compacted.");
    return [
      facts({
        Time: dateTime(record.time_ms),
        "Position in the log": positionLink(record.position),
        Compression: record.compression,
        Transaction: record.transaction && stateBadge(record.transaction),
      }),
      recordContents(record),
    ];
  })];
}

export function recordContents({ key, value, headers, header_count: all }) {
  return [
    valueViewer("Key", key),
    valueViewer("Value", value),
    all > 0 && section(headers.length < all ? `The first of ${count(all, "header")}` : "Headers", table(headers, [
      ["Name", (it) => preview(it.name)],
      ["Value", (it) => (it.value?.text ? element("span.data", it.value.text, it.value.is_cut && "…") : preview(it.value)), "wide"],
    ])),
  ];
}
