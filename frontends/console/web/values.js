// Stored bytes: as text, as indented JSON, or in hexadecimal.

import { blockText, element, fill } from "./dom.js";
import { bytes } from "./format.js";
import { badge, faint, link, note } from "./widgets.js";

const PREVIEW_CHARACTERS = 160;
const PREVIEW_BYTES = 24;
// A browser lays out no more without a noticeable pause. The download has all.
const SHOWN_MAX = 128 * 1024;
const COLOURED_TOKENS_MAX = 2000;
const DEPTH_MAX = 20;
const REASONS_MAX = 3;
const FORMAT_NAMES = { avro: "Avro", protobuf: "Protobuf", json: "JSON Schema" };
const JSON_TOKEN = /"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g;
const AFTER_COMMA = /(?<=,)(?=["{[])/;
const AFTER_SLASH = /(?<=[^/]\/)/;
const BREAKS_MAX = 12;

// Lets lines break at these places, so that they need not break within a word.
function breakable(text, places) {
  const parts = text.split(places);
  const rest = parts.splice(BREAKS_MAX).join("");
  return [parts.map((part, index) => [index > 0 && element("wbr"), part]), rest];
}

const hex = (data) => Array.from(data, (byte) => byte.toString(16).padStart(2, "0")).join(" ");

export function bytesOf(blob) {
  if (blob.text != null) return new TextEncoder().encode(blob.text);
  return Uint8Array.from(atob(blob.base64), (character) => character.charCodeAt(0));
}

// The beginning of a value, for a list.
export function preview(blob) {
  if (!blob) return faint("null");
  if (blob.decoded?.json) return preview(blob.decoded.json);
  if (blob.size === 0) return faint("empty");
  if (blob.text == null) {
    const data = bytesOf(blob);
    return element("span.data.binary", hex(data.subarray(0, PREVIEW_BYTES)), data.length > PREVIEW_BYTES && "…");
  }
  const shown = breakable(blob.text.slice(0, PREVIEW_CHARACTERS), AFTER_COMMA);
  return element("span.data", shown, (blob.is_cut || blob.text.length > PREVIEW_CHARACTERS) && "…");
}

export const previewText = (text) => preview(text == null ? null : { text, size: text.length });

// The first reasons why some of these keys and values are not decoded.
export function decodingNotes(blobs) {
  const failed = blobs.map((blob) => blob?.decoded).filter((it) => it?.error);
  const byReason = new Map(failed.map((it) => [it.error, it]));
  return [...byReason.values()].slice(0, REASONS_MAX).map((it) => note(undecoded(it)));
}

const undecoded = ({ schema, error }) => `Bytes that name schema ${schema} are not decoded: ${error}.`;
const schemaName = ({ format, name, schema }) => [FORMAT_NAMES[format], name, `schema ${schema}`].filter(Boolean).join(" · ");

export function keyLink(keyspace, key, params = {}) {
  const whole = key.text ? element("span.data", breakable(key.text, AFTER_SLASH), key.is_cut && "…") : preview(key);
  return key.is_cut ? whole : link("key", { keyspace, key: key.text, key_base64: key.base64, ...params }, whole);
}

// A whole value, with a choice of formats.
export function valueViewer(title, blob) {
  if (!blob || blob.size === 0) return element("div.card.flush", element("div.card-head", element("h2", title), preview(blob)));
  const json = blob.decoded?.json;
  const formats = [
    json && ["Decoded", () => (isJson(json) ? indentJson(json.text) : blockText(json.text.slice(0, SHOWN_MAX)))],
    !json && isJson(blob) && ["JSON", () => indentJson(blob.text)],
    blob.text != null && ["Text", () => blockText(blob.text.slice(0, SHOWN_MAX))],
    ["Hex", () => blockText(hexDump(bytesOf(blob).subarray(0, SHOWN_MAX)))],
  ].filter(Boolean);
  const body = element("pre", { tabindex: 0, role: "group", "aria-label": title });
  const buttons = formats.map(([name], index) => element("button.small", { onclick: () => choose(index) }, name));
  function choose(chosen) {
    buttons.forEach((button, index) => button.setAttribute("aria-pressed", index === chosen));
    fill(body, formats[chosen][1]());
  }
  choose(0);
  return element("div.card.flush.viewer",
    element("div.card-head", element("h2", title), faint(bytes(blob.size)), json && badge(schemaName(blob.decoded), "topic"),
      element("span.actions", buttons, !blob.is_cut && element("button.small", { onclick: () => download(blob) }, "Download"))),
    body,
    decodingNotes([blob]),
    (blob.is_cut || blob.size > SHOWN_MAX || json?.size > SHOWN_MAX) && note("Only the beginning is shown."));
}

function isJson({ text, size }) {
  try {
    return size <= SHOWN_MAX && typeof JSON.parse(text) === "object";
  } catch {
    return false;
  }
}

// Changes only the space between tokens: parsing would round numbers, and drop repeated keys.
function indentJson(text) {
  const tokens = text.match(JSON_TOKEN);
  let depth = 0;
  const newLine = (step) => `\n${"  ".repeat(Math.min((depth += step), DEPTH_MAX))}`;
  const spaced = tokens.map((token) => {
    if (token === "{" || token === "[") return token + newLine(1);
    if (token === "}" || token === "]") return newLine(-1) + token;
    if (token === ",") return token + newLine(0);
    return token === ":" ? ": " : token;
  });
  if (tokens.length > COLOURED_TOKENS_MAX) return blockText(spaced.join(""));
  return spaced.map((token, index) => {
    if (token.startsWith('"')) return element(tokens[index + 1] === ":" ? "span.json-name" : "span.json-string", token);
    return /^[\w-]/.test(token) ? element("span.json-literal", token) : blockText(token);
  });
}

function hexDump(data) {
  const width = innerWidth < 720 ? 8 : 16;
  const rows = [];
  for (let start = 0; start < data.length; start += width) {
    const row = data.subarray(start, start + width);
    const text = String.fromCharCode(...row).replace(/[^ -~]/g, ".");
    rows.push(`${start.toString(16).padStart(5, "0")}  ${hex(row).padEnd(3 * width)} ${text}`);
  }
  return rows.join("\n");
}

function download(blob) {
  const url = URL.createObjectURL(new Blob([bytesOf(blob)], { type: "application/octet-stream" }));
  element("a", { href: url, download: "value.bin" }).click();
  URL.revokeObjectURL(url);
}
