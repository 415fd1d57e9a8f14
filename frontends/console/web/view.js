// One visit to a page: its parameters, and its requests, which end when the viewer leaves.

import { ApiError, get, pause } from "./api.js";
import { element, fill, update } from "./dom.js";
import { errorState } from "./widgets.js";

const RETRY_MS = 3000;
// Requests for one part of a list. The server examines a bounded amount for each.
const SCANS_MAX = 20;

export class View {
  #requests = new AbortController();

  constructor(params, session) {
    this.params = params;
    this.session = session;
    this.isPast = Boolean(params.at);
  }

  get isOpen() {
    return !this.#requests.signal.aborted;
  }

  close() {
    this.#requests.abort();
  }

  whenClosed(listener) {
    this.#requests.signal.addEventListener("abort", listener);
  }

  // The parameters of pages have the names of the API's, so these are the default query.
  get(path, query = this.params) {
    return get(path, { at: this.params.at, ...query }, this.#requests.signal);
  }

  // Gets a part of a list, and goes on while a search or a filter finds fewer than `itemsMin`.
  async list(path, query = this.params, itemsMin = 1) {
    const part = await this.get(path, query);
    for (let scans = 1; part.next && part.items.length < itemsMin && scans < SCANS_MAX; scans += 1) {
      const more = await this.get(path, { ...query, cursor: part.next });
      part.items.push(...more.items);
      part.next = more.next;
      part.has_trimmed ||= more.has_trimmed;
      if (more.partitions) {
        part.partitions.end = more.partitions.end;
        part.scanned += more.scanned;
        part.unreadable += more.unreadable;
      }
    }
    return part;
  }

  // Waits, also for as long as the tab is hidden. Returns false if the viewer has left.
  async wait(ms) {
    await pause(ms);
    while (this.isOpen && document.hidden) await pause(500);
    return this.isOpen;
  }

  // A region with the result of `draw`, or its error. With `refreshMs` it draws again and again.
  load(draw, refreshMs = null) {
    const region = element("div.region", { "aria-busy": "true" }, element("p.loading", "Loading…"));
    this.#keepDrawn(region, draw, refreshMs);
    return region;
  }

  // Like `load`, for data that changes unless the page shows the past.
  follow(draw) {
    return this.load(draw, this.isPast ? null : RETRY_MS);
  }

  async #keepDrawn(region, draw, refreshMs) {
    let nextMs;
    do {
      try {
        (refreshMs ? update : fill)(region, await draw());
        nextMs = refreshMs;
      } catch (error) {
        if (!(error instanceof ApiError)) reportError(error);
        update(region, errorState(error));
        nextMs = error.isTemporary && RETRY_MS;
      }
      region.removeAttribute("aria-busy");
    } while (nextMs && (await this.wait(nextMs)));
  }
}
