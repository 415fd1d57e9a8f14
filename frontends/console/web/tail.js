// Live tails: new items appear at the top, and the oldest leave.

import { element, update } from "./dom.js";
import { timeOfDay } from "./format.js";
import { hrefWith, navigate } from "./route.js";
import { errorState, sentence } from "./widgets.js";

const ITEMS_MAX = 200;
const POLL_MS = 1000;
// A tail that is still behind after this many requests jumps to the end.
const CATCH_UP_MAX = 4;

export const isLive = (view) => view.params.live === "true" && !view.isPast;

export function liveButton(view) {
  const fromEnd = { order: null, from: null, offset: null, time_ms: null, revision: null };
  const onclick = () => navigate(hrefWith({ ...fromEnd, live: !isLive(view) }));
  return !view.isPast && element("button.live", { id: "live", type: "button", "aria-pressed": String(isLive(view)), onclick }, "Live tail");
}

// Keeps adding the items from `cursor` on to `list`, and returns a line that tells its state.
// `draw` turns items into children of `list`.
export function tail(view, { path, query, cursor, list, draw }) {
  let summary = `New entries appear at the top. The newest ${ITEMS_MAX} are kept.`;
  const state = element("span", { role: "status" }, summary);
  let isPaused = false;

  async function catchUp() {
    for (let requests = 0; requests < CATCH_UP_MAX; requests += 1) {
      const part = await view.get(path, { ...query, cursor, limit: ITEMS_MAX });
      const waitsAtHole = part.tail === cursor;
      cursor = part.tail;
      list.prepend(...draw(part.items.reverse()));
      while (list.children.length > ITEMS_MAX) list.lastChild.remove();
      if (!part.next || waitsAtHole) return update(state, summary);
    }
    const newest = await view.get(path, query);
    cursor = newest.tail;
    list.replaceChildren(...draw(newest.items));
    summary = `Entries came faster than they could be shown. Some were skipped at ${timeOfDay(Date.now())}.`;
    update(state, summary);
  }

  async function poll() {
    while (await view.wait(POLL_MS)) {
      try {
        if (!isPaused) await catchUp();
      } catch (error) {
        if (!error.isTemporary) return list.closest(".region")?.replaceChildren(errorState(error));
        update(state, sentence(error.message));
      }
    }
  }

  function onclick({ target }) {
    isPaused = !isPaused;
    update(target, isPaused ? "Resume" : "Pause");
  }

  poll();
  return element("p.note.tail", element("button.small", { onclick }, "Pause"), state);
}
