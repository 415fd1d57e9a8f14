// Groups of consumers, and one group with its members and its lag.

import { element } from "../dom.js";
import { count, number } from "../format.js";
import { filters, searchField } from "../forms.js";
import { withSource } from "../sources.js";
import { emptyState, facts, faint, heading, lines, link, pagedTable, section, stateBadge, timelineButton, withBar } from "../widgets.js";
import { resetGroupButton } from "./topic-changes.js";

export function groupsPage(view) {
  return [heading("Groups"), withSource(view, "namespace", (query, sourceField) => [
    filters([sourceField, searchField("filter", "Name contains")]),
    groupList(view, query),
  ])];
}

export function groupList(view, query) {
  return view.follow(async () => {
    const part = await view.list("api/groups", query);
    return pagedTable(part, [
      ["Group", (it) => link("group", { namespace: query.namespace, group: it.name }, it.name), "wide"],
      ["State", (it) => stateBadge(it.state)],
      ["Protocol", (it) => it.kind],
      ["Members", (it) => number(it.members), "number"],
      lagColumn(part),
    ], emptyState("No groups", "None that you may see fits. A group appears once a consumer joins it, or commits an offset."));
  });
}

export function groupPage(view) {
  const { namespace } = view.params;
  let firstTopic = null;
  const actions = [timelineButton({ group: view.params.group }), resetGroupButton(view, () => firstTopic)];
  return [heading(view.params.group, { parent: link("groups", { namespace }, "Groups"), actions }), view.follow(async () => {
    const { group, members, offsets } = await view.get("api/group");
    firstTopic = offsets.items[0]?.topic;
    const unreadLink = ({ topic, partition, offset }) =>
      offset == null || offset < 0 ? null : link("topic", { namespace, topic, partition, offset, order: "oldest" }, number(offset));
    return [
      facts({ State: stateBadge(group.state), Protocol: group.kind, Epoch: group.epoch, Members: number(group.members), Lag: number(group.lag) }),
      section("Members", pagedTable(members, [
        ["Client", (it) => lines([it.client, it.instance && faint(it.instance)])],
        ["Host", (it) => it.host],
        ["Member", (it) => element("span.data", it.id), "wide"],
        ["Partitions", (it) => assignment(namespace, it), "wide"],
      ], emptyState("No members", "No consumer is in this group."), "member_cursor")),
      section("Offsets", pagedTable(offsets, [
        ["Topic", ({ topic }) => link("topic", { namespace, topic }, topic), "wide"],
        ["Partition", (it) => it.partition, "number"],
        [group.kind === "share" ? "Start offset" : "Committed", unreadLink, "number"],
        ["End offset", (it) => number(it.end), "number"],
        lagColumn(offsets),
      ], emptyState("No offsets", "The group has committed none in the topics that you may see."))),
    ];
  })];
}

function lagColumn({ items }) {
  const most = Math.max(...items.map((it) => it.lag));
  return ["Lag", (it) => withBar(number(it.lag), it.lag, most), "number"];
}

function assignment(namespace, member) {
  const shown = member.assignment.flatMap((it) => it.partitions).length;
  return lines([
    ...member.assignment.map(({ topic, partitions }) => [link("topic", { namespace, topic }, topic), ` ${partitions.join(", ")}`]),
    (shown === 0 || shown < member.assigned) && faint(`${count(member.assigned, "partition")} in all`),
  ]);
}
