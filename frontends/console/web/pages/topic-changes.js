// The changes of topics and groups.

import { areaField, changeButton, countField, numberOrNull, parsePairs, textField, tickField } from "../changes.js";
import { element } from "../dom.js";
import { count, dateTime, number } from "../format.js";
import { href } from "../route.js";
import { previewText } from "../values.js";
import { faint, lines } from "../widgets.js";

const request = (namespace, name, change) => ({ topic: { namespace: namespace ?? "kafka", name, change } });
const code = (text) => element("code", text);
const pairLines = (pairs) => (pairs.length > 0 ? lines(pairs.map(([name, value]) => previewText(`${name}=${value}`))) : null);

export function createTopicButton(view) {
  const { namespace } = view.params;
  return changeButton(view, "create-topic", {
    label: "Create topic",
    fields: () => [
      textField("topic", "Name", { required: true }),
      countField("partitions", "Partitions", { required: true, min: 1, value: 1 }),
      areaField("settings", "Settings, one on each line", { rows: 3, placeholder: "retention.ms=-1" }),
    ],
    plan({ topic, ...values }) {
      const [partitions, settings] = [Number(values.partitions), parsePairs(values.settings)];
      return {
        request: request(namespace, topic, { "create-topic": { partitions, settings: Object.fromEntries(settings) } }),
        question: ["Create ", code(topic), ` with ${count(partitions, "partition")}? Their number can only rise.`],
        facts: { Settings: pairLines(settings) },
        afterwards: href("topic", { namespace, topic }),
      };
    },
  });
}

export function sendRecordButton(view, { partitions }) {
  const { namespace, topic } = view.params;
  return changeButton(view, "send-record", {
    label: "Send record",
    fields: () => [
      textField("key", "Key", { placeholder: "none" }),
      areaField("value", "Value, as text", { rows: 6 }),
      tickField("tombstone", "No value: a tombstone"),
      areaField("headers", "Headers, one on each line", { rows: 2, placeholder: "name=value" }),
      countField("partition", "Partition", { max: partitions - 1, placeholder: "by the key" }),
    ],
    plan(values) {
      if (values.tombstone && values.value) throw new Error("a tombstone has no value; clear one of the two");
      const [key, value] = [values.key || null, values.tombstone ? null : values.value];
      const [partition, headers] = [numberOrNull(values.partition), parsePairs(values.headers)];
      return {
        request: request(namespace, topic, { "send-record": { partition, key, value, headers } }),
        question: ["Send this record to ", code(topic), "? Consumers get it at once, and it cannot be taken back."],
        facts: { Key: previewText(key), Value: previewText(value), Headers: pairLines(headers), Partition: partition },
        afterwards: href("topic", { namespace, topic }),
      };
    },
  });
}

export function settingButton(view, { name, value: before }) {
  const { namespace, topic } = view.params;
  const warning = /retention|cleanup|compaction/.test(name) && " Records that this lets expire are deleted, and cannot be brought back.";
  return changeButton(view, "set-setting", {
    label: "Change",
    title: `Change ${name}`,
    verb: "Change setting",
    style: "button.small",
    fields: () => [textField("value", "Value", { value: before }), tickField("reset", "Use the default instead")],
    plan: ({ value, reset }) => ({
      request: request(namespace, topic, { "set-setting": { name, value: reset ? null : value } }),
      question: ["Change this setting of ", code(topic), "?", warning],
      facts: { Now: previewText(before), Afterwards: reset ? faint("the default") : previewText(value) },
    }),
  });
}

// `firstTopic` returns the topic to suggest.
export function resetGroupButton(view, firstTopic) {
  const { namespace, group } = view.params;
  return changeButton(view, "reset-group", {
    label: "Reset offsets",
    fields: () => [
      textField("topic", "Topic", { required: true, value: firstTopic() }),
      countField("partition", "Partition", { placeholder: "all" }),
      targetFields(),
    ],
    plan({ topic, ...values }) {
      const [partition, [to, place]] = [numberOrNull(values.partition), resetTarget(values)];
      return {
        request: request(namespace, topic, { "reset-group": { group, partition, to } }),
        question: ["Move the offsets of ", code(group), "? Its consumers will skip records, or get them again."],
        facts: { Topic: topic, Partition: partition ?? "all", "Next record": place },
      };
    },
  });
}

// Only the field of the chosen target is shown.
function targetFields() {
  const details = { offset: countField("offset", "Offset"), time: textField("time", "Time", { type: "datetime-local", step: 1 }) };
  const choose = (chosen) => Object.entries(details).forEach(([name, label]) => {
    label.hidden = name !== chosen;
    label.querySelector("input").required = name === chosen;
  });
  choose(null);
  const options = Object.entries({ start: "The start", end: "The end", offset: "An offset", time: "A time" });
  const select = element("select", { name: "to", onchange: () => choose(select.value) },
    options.map(([value, text]) => element("option", { value }, text)));
  return [element("label", "Move to", select), Object.values(details)];
}

// The target in a request, and in words.
function resetTarget({ to, offset, time }) {
  const timeMs = new Date(time).getTime();
  switch (to) {
    case "start": return [to, "the oldest that is kept"];
    case "end": return [to, "the next to be written"];
    case "offset": return [{ offset: Number(offset) }, `offset ${number(offset)}, or the nearer end of its partition`];
    default: return [{ time_ms: timeMs }, `the first from ${dateTime(timeMs)} on`];
  }
}
