// The state in the URL: `#/page?name=value`.

export function currentRoute() {
  const [, page, query] = location.hash.match(/^#?\/?([^?]*)(.*)$/s);
  return { page, params: Object.fromEntries(new URLSearchParams(query)) };
}

export function queryString(params) {
  const given = Object.entries(params).filter(([, value]) => value != null && value !== "" && value !== false);
  return given.length > 0 ? `?${new URLSearchParams(given)}` : "";
}

// The URL of a page. It keeps the chosen moment, unless `params` has an `at` of its own.
export function href(page, params = {}) {
  return `#/${page}${queryString({ at: currentRoute().params.at, ...params })}`;
}

// The URL of this page with other parameters. A cursor holds only for its own query.
export function hrefWith(changes) {
  const { page, params } = currentRoute();
  return href(page, { ...params, cursor: null, member_cursor: null, ...changes });
}

export function navigate(url) {
  if (url === location.hash) dispatchEvent(new Event("hashchange"));
  else location.hash = url;
}
