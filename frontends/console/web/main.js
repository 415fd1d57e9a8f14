// Shows the page that the URL names, and shows it again whenever the viewer's rights change.

import { get, pause, post } from "./api.js";
import { byId, fill, update } from "./dom.js";
import { applyTheme, drawAccount, drawPast, drawSections } from "./frame.js";
import { clusterPage } from "./pages/cluster.js";
import { groupPage, groupsPage } from "./pages/groups.js";
import { keyPage, keysPage } from "./pages/keys.js";
import { leasePage, leasesPage, locksPage } from "./pages/leases.js";
import { loginPage } from "./pages/login.js";
import { overviewPage } from "./pages/overview.js";
import { recordPage } from "./pages/records.js";
import { streamsPage } from "./pages/streams.js";
import { changePage, positionPage, timelinePage } from "./pages/timeline.js";
import { topicPage, topicsPage } from "./pages/topics.js";
import { usersPage } from "./pages/users.js";
import { currentRoute } from "./route.js";
import { View } from "./view.js";
import { emptyState, heading, prose } from "./widgets.js";

const SESSION_POLL_MS = 2000;
const SESSION_TIMEOUT_MS = 10000;

// The pages of each section.
const PAGES = {
  overview: { overview: overviewPage },
  timeline: { timeline: timelinePage, position: positionPage, change: changePage },
  topics: { topics: topicsPage, topic: topicPage, record: recordPage },
  groups: { groups: groupsPage, group: groupPage },
  keys: { keys: keysPage, key: keyPage },
  leases: { leases: leasesPage, lease: leasePage },
  locks: { locks: locksPage },
  streams: { streams: streamsPage },
  users: { users: usersPage },
  cluster: { cluster: clusterPage },
};

const main = byId("main");
let session = null;
let view = null;
// The id of the control that led to this page. It gets the focus back once it is drawn again.
let focusedId = null;
// The place at which the viewer has left this page before, until the page is loaded.
let formerScrollY = null;

function showPage() {
  const route = currentRoute();
  const page = route.page || (session.health ? "overview" : "timeline");
  const section = Object.keys(PAGES).find((name) => Object.hasOwn(PAGES[name], page));
  const isFirst = view === null;
  focusedId = document.activeElement.id;
  formerScrollY = history.state?.scrollY;
  view?.close();
  view = new View(route.params, session);
  drawSections(session, section);
  drawPast(view, section);
  if (session.state !== "admitted") fill(main, loginPage(session, checkSession));
  else if (section) fill(main, PAGES[section][page](view));
  else fill(main, heading("Not found"), emptyState("There is no such page", "Choose one of the sections."));
  document.title = `${main.querySelector("h1").textContent} – Milonga`;
  if (!isFirst) main.focus({ preventScroll: true });
  main.querySelector("[autocomplete=username]")?.focus();
  scrollTo(0, 0);
}

function restoreFocus() {
  const control = focusedId && byId(focusedId);
  if (!control) return;
  if (document.activeElement === main) control.focus();
  focusedId = null;
}

function restoreScroll() {
  if (!formerScrollY || main.querySelector("[aria-busy]")) return;
  scrollTo(0, formerScrollY);
  formerScrollY = null;
}

async function checkSession() {
  const rightsOf = (it) => JSON.stringify([it?.state, it?.user, it?.users_revision, it?.read_only]);
  const before = session;
  try {
    const answer = await get("api/session", {}, AbortSignal.timeout(SESSION_TIMEOUT_MS));
    // The answer to a poll may be older than a login or a logout that has overtaken it.
    if (rightsOf(session) !== rightsOf(before)) return;
    session = answer;
  } catch (error) {
    return showDisconnected(error);
  }
  fill(byId("connection"));
  drawAccount(session, () => post("api/logout").then(checkSession, showDisconnected));
  if (rightsOf(session) !== rightsOf(before)) showPage();
}

function showDisconnected(error) {
  update(byId("connection"), prose(`This page is disconnected, and keeps trying: ${error.message}.`));
}

function focusSearch(event) {
  const field = main.querySelector(".filters input");
  if (event.key !== "/" || !field || event.target.closest("input, select, dialog")) return;
  event.preventDefault();
  field.focus();
}

applyTheme();
byId("skip").onclick = () => main.focus();
addEventListener("hashchange", () => session && showPage());
addEventListener("keydown", focusSearch);
history.scrollRestoration = "manual";
addEventListener("click", () => history.replaceState({ scrollY }, ""), { capture: true });
for (const restore of [restoreFocus, restoreScroll]) {
  new MutationObserver(restore).observe(main, { childList: true, subtree: true });
}
for (;;) {
  await checkSession();
  await pause(SESSION_POLL_MS);
}
