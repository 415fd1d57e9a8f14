// The totals and main settings of a topic, as lists and its own page show them.

import { element } from "../dom.js";
import { bytes, millis, number } from "../format.js";
import { badge, link } from "../widgets.js";

// The size of its records. Without totals, that of its streams.
export const sizeOf = (topic) => topic.details.totals?.bytes ?? topic.bytes;

// A compaction leaves offsets without a record.
export const recordCount = ({ details: { totals, retention } }) =>
  totals && `${retention?.is_compacted && totals.kept > 0 ? "≤ " : ""}${number(totals.kept)}`;

export function retentionText({ details: { retention } }) {
  if (!retention) return null;
  const { age_ms: age, partition_bytes: size, is_compacted: isCompacted } = retention;
  const limits = [age != null && millis(age), size != null && `${bytes(size)} a partition`].filter(Boolean).join(" or ");
  return [isCompacted && "compacted", limits].filter(Boolean).join(", ") || "forever";
}

export function sourceLink({ details: { source } }) {
  if (!source) return null;
  const [, kind, name] = source.match(/^([^:]*):?(.*)$/s);
  const place = kind === "map" ? { keyspace: name } : { keyspace: "etcd", prefix: name };
  return link("keys", place, element("span.data", source));
}

export const topicLink = (namespace, topic) =>
  [link("topic", { namespace, topic: topic.name }, topic.name), topic.details.source && [" ", badge("feed", "topic"), " ", sourceLink(topic)]];
