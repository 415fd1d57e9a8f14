// Filters. Each field stands for the URL's parameter of its name.

import { element } from "./dom.js";
import { dateTime } from "./format.js";
import { currentRoute, hrefWith, navigate } from "./route.js";

const valueOf = (name) => currentRoute().params[name];
const submit = (event) => event.target.form.requestSubmit();
const input = (name, attributes) => element("input", { id: `field-${name}`, name, value: valueOf(name), ...attributes });

// `resets` names further parameters that a new filter changes.
export function filters(fields, { action = "Search", resets = {}, beside } = {}) {
  function onsubmit(event) {
    event.preventDefault();
    const named = [...event.target.elements].filter((field) => field.name);
    navigate(hrefWith({ ...resets, ...Object.fromEntries(named.map((field) => [field.name, parameterOf(field)])) }));
  }
  return element("form.filters", { role: "search", autocomplete: "off", onsubmit },
    fields, action && element("button", { id: "apply" }, action), beside);
}

function parameterOf(field) {
  if (field.type === "checkbox") return field.checked;
  if (field.type === "datetime-local") return field.value && new Date(field.value).getTime();
  // Pages show numbers with commas, and viewers paste them.
  return field.inputMode === "numeric" ? field.value.replaceAll(",", "") : field.value;
}

export function searchField(name, label, placeholder) {
  return element("label.wide", label, input(name, { type: "search", placeholder, spellcheck: "false", autocapitalize: "off" }));
}

export function numberField(name, label, placeholder) {
  return element("label.narrow", label, input(name, { inputmode: "numeric", pattern: "[0-9,]*", title: "A whole number", placeholder }));
}

export function timeField(name, label) {
  const value = valueOf(name) && dateTime(Number(valueOf(name))).slice(0, -".000".length);
  return element("label.time", label, input(name, { type: "datetime-local", step: 1, value }));
}

export function checkField(name, label) {
  return element("label.check", input(name, { type: "checkbox", checked: valueOf(name) === "true", onchange: submit }), label);
}

// An option is `[value, text]`.
export function selectField(name, label, options, chosen = valueOf(name)) {
  const option = ([value, text]) => element("option", { value, selected: value === chosen }, text);
  return element("label", label, element("select", { id: `field-${name}`, name, onchange: submit }, options.map(option)));
}

export const orderField = () => selectField("order", "Order", [["", "Newest first"], ["oldest", "Oldest first"]]);
