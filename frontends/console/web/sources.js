// The choice of a namespace of topics, or of a keyspace.

import { selectField } from "./forms.js";
import { emptyState } from "./widgets.js";

export const SOURCES_MAX = 500;

const KINDS = {
  namespace: {
    label: "Namespace",
    usual: "kafka",
    empty: ["No topics or groups", "There are none that you may see. `milonga kafka` serves Kafka's clients."],
  },
  keyspace: {
    label: "Keyspace or map",
    usual: "etcd",
    empty: ["No keys", "There are none that you may see. Write one with `etcdctl put` or `milonga kv put`."],
  },
};

// Calls `draw` with the page's query, in which a source is chosen, and with a field for that choice.
// `onChosen` gets that source, if it exists.
export function withSource(view, parameter, draw, onChosen) {
  const { label, usual, empty } = KINDS[parameter];
  return view.load(async () => {
    const { items } = await view.list(`api/${parameter}s`, { limit: SOURCES_MAX });
    const names = items.map((it) => it.name);
    const chosen = view.params[parameter] ?? (names.includes(usual) ? usual : names.find((it) => !it.startsWith("milonga/")));
    onChosen?.(items.find((it) => it.name === chosen));
    if (chosen == null) return emptyState(...empty);
    const options = [...new Set([...names, chosen])].map((name) => [name, name]);
    const field = (options.length > 1 || chosen !== usual) && selectField(parameter, label, options, chosen);
    return draw({ ...view.params, [parameter]: chosen }, field);
  });
}
