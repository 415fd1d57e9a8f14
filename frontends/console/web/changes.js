// Changes of data: a dialog with a form, and then a confirmation of what it will do.

import { post } from "./api.js";
import { element, fill } from "./dom.js";
import { navigate } from "./route.js";
import { note, prose, sentence } from "./widgets.js";

// The button that opens a change's dialog, if the viewer has any grant for `action`.
//
// `fields` draws the form; a change without one is only confirmed. `plan` turns the form's values into the `request`, the
// `question` to confirm, the `facts` below that, and the URL to open `afterwards`. It throws an error to refuse them.
export function changeButton(view, action, { label, title = label, verb = label, fields, plan, style = "button" }) {
  if (view.isPast || !view.session.changes.includes(action)) return null;
  return element(style, { type: "button", onclick: () => openDialog(view, { title, verb, fields, plan }) }, label);
}

// The reason why a page has no such buttons.
export const readOnlyNote = (view) => !view.isPast && view.session.read_only && note(prose(sentence(view.session.read_only)));

export function textField(name, label, attributes = {}) {
  return element("label", label, element("input", { name, spellcheck: "false", autocapitalize: "off", ...attributes }));
}

export const countField = (name, label, attributes) => textField(name, label, { type: "number", min: 0, ...attributes });

export function areaField(name, label, { value = "", ...attributes } = {}) {
  const area = element("textarea", { name, spellcheck: "false", ...attributes });
  area.value = value;
  return element("label", label, area);
}

export const tickField = (name, label) => element("label.check", element("input", { name, type: "checkbox" }), label);
export const numberOrNull = (text) => (text === "" ? null : Number(text));

// Lines of `NAME=VALUE`.
export function parsePairs(text) {
  return text.split("\n").filter((line) => line.trim()).map((line) => {
    const [, name, value] = line.match(/^([^=]+)=(.*)$/s) ?? [];
    if (!name) throw new Error(`expected NAME=VALUE, not \`${line}\``);
    return [name.trim(), value.trim()];
  });
}

function openDialog(view, { title, verb, fields, plan }) {
  const dialog = element("dialog.card", { "aria-label": title, onclose: () => dialog.remove() });
  const refusal = element("p.refusal", { role: "alert" });
  const cancel = () => element("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  const form = fields && element("form", { autocomplete: "off", onsubmit },
    fields(), element("div.actions", cancel(), element("button.primary", "Continue")));

  function show(step, message) {
    fill(refusal, message && prose(sentence(message)));
    fill(dialog, element("h2", title), refusal, step);
    // In a confirmation this is the button that leads back, so a second Enter changes nothing.
    step.querySelector("input, textarea, select, button")?.focus();
  }

  function onsubmit(event) {
    event.preventDefault();
    try {
      show(confirmation(plan(Object.fromEntries(new FormData(form)))));
    } catch (error) {
      show(form, error.message);
    }
  }

  function confirmation({ request, question, facts = {}, afterwards = location.hash }) {
    const fact = ([name, value]) => value != null && element("div", element("dt", name), element("dd", value));
    const back = form ? element("button", { type: "button", onclick: () => show(form) }, "Back") : cancel();
    const confirm = element("button.primary", { type: "button", onclick }, verb);

    // The second click of a double click on `Continue` may land here.
    async function onclick({ detail: clicks }) {
      if (clicks > 1) return;
      back.disabled = confirm.disabled = true;
      dialog.oncancel = (event) => event.preventDefault();
      const failure = await send(request);
      if (!failure) return navigate(afterwards);
      dialog.oncancel = null;
      // After an unknown outcome, a second attempt must begin with a look at the data.
      const close = element("div.actions", element("button", { onclick: () => navigate(afterwards) }, "Close"));
      show(failure.isUnknown || !form ? close : form, failure.message);
    }

    return element("div.confirmation", element("p", question), element("dl", Object.entries(facts).map(fact)), element("div.actions", back, confirm));
  }

  document.body.append(dialog);
  view.whenClosed(() => dialog.close());
  dialog.showModal();
  show(form ?? confirmation(plan()));
}

// Returns nothing if the change was made.
async function send(request) {
  try {
    await post("api/change", request);
  } catch ({ code, message }) {
    const isUnknown = ["unknown", "disconnected"].includes(code);
    return { isUnknown, message: code === "disconnected" ? `${message}, so the change may or may not take place` : message };
  }
}
