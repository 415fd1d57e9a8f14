// Topics, and one topic with its records, partitions, groups and settings.

import { readOnlyNote } from "../changes.js";
import { element, fill } from "../dom.js";
import { bytes, number } from "../format.js";
import { filters, searchField } from "../forms.js";
import { href } from "../route.js";
import { withSource } from "../sources.js";
import { badge, emptyState, facts, faint, heading, link, pagedTable, positionLink, table, tabs, timelineButton, withBar } from "../widgets.js";
import { groupList } from "./groups.js";
import { recordList } from "./records.js";
import { createTopicButton, sendRecordButton, settingButton } from "./topic-changes.js";
import { recordCount, retentionText, sizeOf, sourceLink, topicLink } from "./topic-facts.js";

const TABS = [
  ["records", "Records", recordList],
  ["partitions", "Partitions", partitionList],
  ["groups", "Groups", (view) => groupList(view, view.params)],
  ["settings", "Settings", settingList],
];

export function topicsPage(view) {
  return [heading("Topics", { actions: createTopicButton(view) }), withSource(view, "namespace", (query, sourceField) => [
    filters([sourceField, searchField("filter", "Name contains")]),
    view.load(async () => {
      const part = await view.list("api/topics", { ...query, details: true });
      const most = Math.max(...part.items.map(sizeOf));
      return pagedTable(part, [
        ["Topic", (it) => topicLink(query.namespace, it), "wide"],
        ["Partitions", (it) => number(it.partitions), "number"],
        ["Records", recordCount, "number"],
        ["Size", (it) => (sizeOf(it) == null ? null : withBar(bytes(sizeOf(it)), sizeOf(it), most)), "number"],
        ["Retention", retentionText],
      ], emptyState("No topics", query.filter ? "No topic that you may see has this in its name." : "Create one, or ask for a grant."));
    }),
  ]), readOnlyNote(view)];
}

export function topicPage(view) {
  const { namespace, topic, tab } = view.params;
  const [current, , draw] = TABS.find(([name]) => name === tab) ?? TABS[0];
  const actions = element("div.buttons");
  return [heading(topic, { parent: link("topics", { namespace }, "Topics"), actions }), view.load(async () => {
    const found = await view.get("api/topic", { namespace, topic, limit: 1, details: true });
    fill(actions, timelineButton({ topic }), !found.topic.details.source && sendRecordButton(view, found.topic));
    return [
      facts({
        Partitions: number(found.topic.partitions),
        Records: recordCount(found.topic),
        "Size of one copy": sizeOf(found.topic) == null ? null : link("streams", { filter: topic }, bytes(sizeOf(found.topic))),
        Retention: retentionText(found.topic),
        "Change feed of": sourceLink(found.topic),
        "Created at position": positionLink(found.topic.created),
      }),
      tabs("Parts of the topic", TABS.map(([name, label]) => [label, href("topic", { namespace, topic, tab: name }), name === current])),
      draw(view, found),
    ];
  })];
}

function partitionList(view) {
  const { namespace, topic } = view.params;
  return view.follow(async () => {
    const { partitions } = await view.get("api/topic");
    const most = Math.max(...partitions.items.map((it) => it.bytes));
    return pagedTable(partitions, [
      ["Partition", ({ partition }) => link("topic", { namespace, topic, partition }, `Partition ${partition}`), "wide"],
      ["First offset", (it) => number(it.start), "number"],
      ["Stable below", (it) => number(it.stable), "number"],
      ["End offset", (it) => number(it.end), "number"],
      ["Size", (it) => withBar(bytes(it.bytes), it.bytes, most), "number"],
    ]);
  });
}

function settingList(view, { settings }) {
  if (!settings) return emptyState("You may not see the settings", "They need the right `DescribeConfigs` on this topic.");
  return table(settings.toSorted((a, b) => a.is_default - b.is_default), [
    ["Setting", (it) => it.name, "wide"],
    ["Value", (it) => element("span.data", it.value)],
    ["Source", (it) => (it.is_default ? faint("default") : badge("this topic", "topic"))],
    ...(settingButton(view, settings[0]) ? [["Action", (it) => settingButton(view, it), "number"]] : []),
  ]);
}
