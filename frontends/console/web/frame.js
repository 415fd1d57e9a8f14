// The frame around all pages: sections, account, theme, and the banner for a past moment.

import { byId, element, fill, svg, update } from "./dom.js";
import { dateTime, number } from "./format.js";
import { href, hrefWith } from "./route.js";
import { healthBadge, link } from "./widgets.js";

// Pages, with their labels and the paths of their icons.
const SECTIONS = [
  ["overview", "Overview", "M1 8h3l2-5 4 10 2-5h3"],
  ["timeline", "Timeline", "M3 1v14M1.5 4h3M1.5 12h3M8 4h7M8 8h4M8 12h6"],
  ["topics", "Topics", "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3"],
  ["groups", "Groups", "M6 7a2.5 2.5 0 1 0-.01 0M1 14c0-6 10-6 10 0M11 2c3 1 3 4 0 5M13 10q2 1 2 4"],
  ["keys", "Keys", "M5 14a3 3 0 1 0-.01 0M7 9l7-7M12 4l2 2M10 6l1 1"],
  ["leases", "Leases", "M8 14a6 6 0 1 0-.01 0M8 5v3l2 2"],
  ["locks", "Locks", "M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2"],
  ["streams", "Streams", "M2 4q3-2 6 0t6 0M2 8q3-2 6 0t6 0M2 12q3-2 6 0t6 0"],
  ["users", "Users", "M8 8a3 3 0 1 0-.01 0M2 15c0-6 12-6 12 0"],
  ["cluster", "Cluster", "M2 2h12v5H2zM2 9h12v5H2zM5 4.5h1M5 11.5h1"],
];
const NEED_CLUSTER_RIGHT = ["overview", "cluster"];
const WITHOUT_PAST = ["overview", "cluster", "streams", "users"];

export function drawSections(session, current) {
  const isShown = ([page]) => session.state === "admitted" && (session.health || !NEED_CLUSTER_RIGHT.includes(page));
  fill(byId("sections"), SECTIONS.filter(isShown).map(([page, label, icon]) =>
    element("a", { href: href(page), "aria-current": page === current && "page" },
      svg("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, svg("path", { d: icon })), label)));
}

export function drawAccount(session, logOut) {
  update(byId("account"),
    element("span.identity", session.health && healthBadge(session.health), session.user),
    element("button.small", { id: "theme", "aria-label": "Theme: light or dark", onclick: switchTheme }, "Theme"),
    session.can_log_out && element("button.small", { id: "log-out", onclick: logOut }, "Log out"));
}

export function drawPast(view, section) {
  const position = Number(view.params.at);
  if (!view.isPast || view.session.state !== "admitted") return fill(byId("past"));
  const time = element("span");
  const step = (id, at, text) => element("a.button.small", { id, href: hrefWith({ at }) }, text);
  fill(byId("past"),
    element("span", element("b", "The past:"), " the state just after position ", link("position", { position }, number(position)), time,
      WITHOUT_PAST.includes(section) && element("b", " – but this page always shows the present")),
    element("span.actions",
      position > 0 && step("earlier", position - 1, "Earlier"), step("later", position + 1, "Later"), step("now", null, "Back to now")));
  // The viewer may not be allowed to see this position. The banner then has no time.
  view.get("api/timeline", { from: position, limit: 1, housekeeping: true }).then(({ items: [event] }) => {
    if (event?.position === position && event.time_ms) fill(time, ", ", dateTime(event.time_ms));
  }, () => {});
}

export function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "";
}

// Switches between the system's theme and the other one.
function switchTheme() {
  const other = matchMedia("(prefers-color-scheme: dark)").matches ? "light" : "dark";
  if (localStorage.getItem("theme") === other) localStorage.removeItem("theme");
  else localStorage.setItem("theme", other);
  applyTheme();
}
