// Builds elements. A string only ever becomes text, with its invisible characters made visible.

// Controls, marks of direction, and other characters without a glyph.
const INVISIBLE = /([\p{Cc}\p{Cf}\p{Zl}\p{Zp}]+)/u;
const INVISIBLE_IN_BLOCK = /((?:(?![\n\t])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}])+)/u;
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };
// Beyond this many parts of a string, its escapes get no elements of their own.
const PARTS_MAX = 21;

export const byId = (id) => document.getElementById(id);

// element("a.button", { href }, "text", child). Null and false are left out, and lists are spread.
export function element(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = document.createElement(tag);
  if (classes.length > 0) node.className = classes.join(" ");
  if (children[0]?.constructor === Object) setAttributes(node, children.shift());
  node.append(...toNodes(children));
  return node;
}

export function svg(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  setAttributes(node, attributes);
  node.append(...toNodes(children));
  return node;
}

export function fill(parent, ...children) {
  parent.replaceChildren(...toNodes(children));
}

// Like `fill`, but keeps the nodes that stay, and with them the focus and the selection.
// These also keep their listeners.
export function update(parent, ...children) {
  const nodes = toNodes(children);
  while (parent.childNodes.length > nodes.length) parent.lastChild.remove();
  nodes.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (!old.cloneNode().isEqualNode(node.cloneNode())) old.replaceWith(node);
    else if (!old.isEqualNode(node)) update(old, [...node.childNodes]);
  });
}

// Text whose line breaks and tabs take effect.
export const blockText = (text) => textNodes(text, INVISIBLE_IN_BLOCK);

function setAttributes(node, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") node[name] = value;
    else if (value != null && value !== false) node.setAttribute(name, value === true ? "" : value);
  }
}

function toNodes(children) {
  return children
    .flat(Infinity)
    .filter((child) => child != null && child !== false)
    .flatMap((child) => (child instanceof Node ? child : textNodes(String(child), INVISIBLE)));
}

function textNodes(text, invisible) {
  const parts = text.split(invisible).map((part, index) => (index % 2 ? [...part].map(escape).join("") : part));
  if (parts.length > PARTS_MAX) return [new Text(parts.join(""))];
  return parts.map((part, index) => (index % 2 ? element("span.escape", part) : new Text(part)));
}

const escape = (character) => ESCAPES[character] ?? `\\u{${character.codePointAt(0).toString(16)}}`;
