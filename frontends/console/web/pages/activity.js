// The busiest topics and the largest lags, for the overview.

import { element } from "../dom.js";
import { bytes, count, number } from "../format.js";
import { withSource } from "../sources.js";
import { emptyState, link, note, section, stateBadge, table, withBar } from "../widgets.js";
import { recordCount, sizeOf } from "./topic-facts.js";

const ROWS_MAX = 5;
const LISTED_MAX = 500;
const REFRESH_MS = 5000;

export function activity(view) {
  return withSource(view, "namespace", ({ namespace }) => {
    const query = { namespace, limit: LISTED_MAX, at: null };
    return element("div.columns", busiestTopics(view, query), largestLags(view, query));
  });
}

// A rate is the growth of the offsets between two answers.
function busiestTopics(view, query) {
  const { namespace } = query;
  let before = null;
  return section("Busiest topics", view.load(async () => {
    const { items, next } = await view.get("api/topics", { ...query, details: true });
    const idOf = (topic) => `${topic.name}@${topic.created}`;
    const now = { ms: performance.now(), written: new Map(items.map((it) => [idOf(it), it.details.totals?.written])) };
    for (const topic of items) {
      const growth = now.written.get(idOf(topic)) - before?.written.get(idOf(topic));
      topic.rate = Number.isNaN(growth) ? null : (1000 * growth) / (now.ms - before.ms);
    }
    before = now;

    if (items.length === 0) return emptyState("No topics", "There are none that you may see.");
    const isPartial = next || items.some((it) => !it.details.totals);
    return [
      table(items.toSorted((a, b) => b.rate - a.rate || sizeOf(b) - sizeOf(a)).slice(0, ROWS_MAX), [
        ["Topic", (it) => link("topic", { namespace, topic: it.name }, it.name), "wide"],
        ["Per second", (it) => (it.rate == null ? null : number(Math.round(10 * it.rate) / 10)), "number"],
        ["Records", recordCount, "number"],
        ["Size", (it) => bytes(sizeOf(it)), "number"],
      ]),
      note(link("topics", { namespace }, listed(items, next, "topic")), isPartial && ". Only 250 partitions are measured."),
    ];
  }, REFRESH_MS));
}

function largestLags(view, query) {
  const { namespace } = query;
  return section("Largest lags", view.load(async () => {
    const [{ items, next }, status] = await Promise.all([view.get("api/groups", query), view.get("status.json")]);
    if (items.length === 0) return emptyState("No groups", "There are none that you may see.");
    for (const group of items) group.lag ??= reportedLag(status, group.name);

    const largest = items.toSorted((a, b) => b.lag - a.lag).slice(0, ROWS_MAX);
    return [
      table(largest, [
        ["Group", (it) => link("group", { namespace, group: it.name }, it.name), "wide"],
        ["State", (it) => stateBadge(it.state)],
        ["Lag", (it) => withBar(number(it.lag), it.lag, largest[0].lag), "number"],
      ]),
      note(link("groups", { namespace }, listed(items, next, "group"))),
    ];
  }, REFRESH_MS));
}

// For a group with too many partitions. Each front end reports its largest lags every ten seconds.
function reportedLag(status, name) {
  const parts = status.front_ends.filter((it) => Object.hasOwn(it.lag, name)).map((it) => it.lag[name]);
  return parts.length > 0 ? parts.reduce((sum, lag) => sum + lag) : null;
}

const listed = (items, next, noun) => (next ? `Chosen among the first ${count(items.length, noun)}` : `All ${noun}s: ${number(items.length)}`);
