// Calls of the JSON API.

import { queryString } from "./route.js";

const BUSY_PAUSE_MS = 500;

export class ApiError extends Error {
  constructor({ code, error, oldest }) {
    super(error);
    this.code = code;
    this.oldest = oldest;
  }

  get isTemporary() {
    return ["busy", "unavailable", "disconnected"].includes(this.code);
  }
}

export const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Asks again for as long as the console is busy, as it is while it loads a large state.
export async function get(path, params = {}, signal = undefined) {
  for (;;) {
    try {
      return await call(path + queryString(params), { signal });
    } catch (error) {
      if (error.code !== "busy") throw error;
      await pause(BUSY_PAUSE_MS);
    }
  }
}

export function post(path, body = {}) {
  return call(path, { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) });
}

async function call(url, options) {
  let response, body;
  try {
    response = await fetch(url, options);
    body = await response.json();
  } catch {
    throw new ApiError({ code: "disconnected", error: "the console does not answer" });
  }
  if (!response.ok) throw new ApiError(body);
  return body;
}
