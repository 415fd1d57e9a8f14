// The parts that pages are made of.

import { element } from "./dom.js";
import { number } from "./format.js";
import { currentRoute, href, hrefWith } from "./route.js";

const TONES = {
  good: ["healthy", "serving", "ready", "up", "Stable", "committed"],
  bad: ["unavailable", "silent", "failed", "replaced", "down", "aborted", "rejected", "deleted", "Dead"],
  plain: ["Empty", "unknown", "duplicate", "unchanged"],
};
const ERROR_TITLES = {
  denied: "You may not see this",
  "login-required": "Your session has ended",
  "not-found": "Not found",
  trimmed: "The log no longer has this moment",
  malformed: "This query is not valid",
  unavailable: "The cluster does not answer",
  disconnected: "No connection",
};

export const link = (page, params, ...text) => element("a", { href: href(page, params) }, text);
export const buttonLink = (url, text) => element("a.button", { href: url }, text);
export const timelineButton = (filter) => buttonLink(href("timeline", filter), "In the timeline");
export const positionLink = (position) => link("position", { position }, number(position));
export const faint = (...text) => element("span.faint", text);
export const note = (...text) => element("p.note", text);
export const badge = (text, tone = "plain") => element(`span.badge.${tone}`, text);
export const stateBadge = (word) => badge(word, Object.keys(TONES).find((it) => TONES[it].includes(word)) ?? "warn");
export const healthBadge = (health) => stateBadge(health === "ok" ? "healthy" : health);
export const section = (title, ...content) => element("section", element("h2", title), content);
export const lines = (items) => items.map((item) => item && element("div", item));
export const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;

// Shows the parts between backticks as code.
export const prose = (text) => text.split("`").map((part, index) => (index % 2 ? element("code", part) : part));

export function heading(title, { parent, about, actions } = {}) {
  return element("div.heading",
    element("div", parent && element("div.parent", parent, " /"), element("h1", title), about && note(about)),
    actions && element("div.actions", actions));
}

// An object from labels to values.
export function facts(values) {
  const fact = ([label, value]) => value != null && element("div", element("dt", label), element("dd", value));
  return element("dl.facts", Object.entries(values).map(fact));
}

// A column is `[title, (item) => content, kind]`. On a narrow screen each cell shows its title.
export function table(items, columns) {
  const head = columns.map(([title, , kind]) => element("th", { scope: "col", class: kind }, title));
  const row = (item) => element("tr", columns.map(([title, cell, kind]) =>
    element("td", { "data-title": title, class: kind }, cell(item) ?? "–")));
  return element("div.card.flush", element("table", element("thead", element("tr", head)), element("tbody", items.map(row))));
}

// One part of a list as a table, or `empty`, with links to the other parts.
export function pagedTable(part, columns, empty, cursorName = "cursor") {
  return [part.items.length > 0 ? table(part.items, columns) : emptyPart(part, empty), pager(part.next, "Next page", cursorName)];
}

export function emptyPart(part, empty) {
  return part.next ? emptyState("Nothing so far", "Only a part was examined. The next page goes on from there.") : empty;
}

export function pager(next, label = "Next page", cursorName = "cursor") {
  const isFirst = !currentRoute().params[cursorName];
  if (isFirst && !next) return null;
  return element("div.pager",
    !isFirst && buttonLink(hrefWith({ [cursorName]: null }), "First page"),
    next && buttonLink(hrefWith({ [cursorName]: next }), label));
}

// A choice is `[label, url, isCurrent]`.
export function tabs(name, choices) {
  const tab = ([label, url, isCurrent], index) =>
    element("a", { id: `tab-${index}`, href: url, "aria-current": isCurrent && "true" }, label);
  return element("nav.tabs", { "aria-label": name }, choices.map(tab));
}

// A value with a bar for its share of `most`.
export function withBar(text, value, most) {
  const bar = element("i");
  bar.style.width = `${most > 0 ? Math.round((100 * value) / most) : 0}%`;
  return element("span.with-bar", text, element("span.bar", bar));
}

export function emptyState(title, advice, ...actions) {
  return element("div.card.empty", element("strong", title), note(prose(advice)), actions);
}

export function errorState(error) {
  const advice = sentence(error.message) + (error.isTemporary ? " This page keeps trying." : "");
  const isPast = Boolean(currentRoute().params.at);
  const state = emptyState(ERROR_TITLES[error.code] ?? "Something went wrong", advice,
    isPast && error.oldest != null && buttonLink(hrefWith({ at: error.oldest }), `Open position ${number(error.oldest)}`),
    isPast && error.code === "not-found" && buttonLink(hrefWith({ at: null }), "Look in the present"));
  state.setAttribute("role", "alert");
  return state;
}
