// The changes of etcd's keys. Each holds only if the key is still as the page shows it.

import { areaField, changeButton, textField } from "../changes.js";
import { href } from "../route.js";
import { bytesOf, preview, previewText } from "../values.js";
import { note } from "../widgets.js";

function request(keyspace, key, value, revision) {
  const base64 = btoa(Array.from(bytesOf(key), (byte) => String.fromCharCode(byte)).join(""));
  return { key: { keyspace: keyspace ?? "etcd", key_base64: base64, value, revision } };
}

export function newKeyButton(view, keyspace) {
  return changeButton(view, "write-key", {
    label: "New key",
    verb: "Create key",
    fields: () => [textField("key", "Key", { required: true, value: view.params.prefix }), areaField("value", "Value, as text", { rows: 6 })],
    plan: ({ key, value }) => ({
      request: request(keyspace, { text: key }, value, "0"),
      question: "Create this key? Its watchers see it at once.",
      facts: { Key: previewText(key), Value: previewText(value) },
      afterwards: href("key", { keyspace, key }),
    }),
  });
}

// For the present version of a key.
export function keyButtons(view, { key, value: before, revision, lease }) {
  const { keyspace } = view.params;
  // A text area would drop carriage returns.
  const isEditable = before.text != null && !before.text.includes("\r");
  return [
    changeButton(view, "write-key", {
      label: "Edit value",
      verb: "Save value",
      fields: () => [
        areaField("value", "Value, as text", { rows: 12, value: isEditable ? before.text : "" }),
        !isEditable && note("The present value is not plain text, so it can only be replaced."),
      ],
      plan: ({ value }) => ({
        request: request(keyspace, key, value, revision),
        question: ["Replace the value? Its watchers see it at once.", lease && " The key leaves its lease, and will no longer expire."],
        facts: { Key: preview(key), Now: preview(before), Afterwards: previewText(value) },
      }),
    }),
    changeButton(view, "write-key", {
      label: "Delete key",
      plan: () => ({
        request: request(keyspace, key, null, revision),
        question: ["Delete this key? Its watchers see that at once.", lease && " If it stands for a lock, its holder loses that."],
        facts: { Key: preview(key), Value: preview(before) },
      }),
    }),
  ];
}
