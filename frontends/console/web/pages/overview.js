// Health, issues, the backup, topics and lags, and plots of rate, latency and disk.

import { element } from "../dom.js";
import { bytes, micros, millis, number } from "../format.js";
import { Plot } from "../plot.js";
import { hrefWith } from "../route.js";
import { badge, facts, heading, healthBadge, link, note, prose, tabs } from "../widgets.js";
import { activity } from "./activity.js";

const SPANS = [[60, "1 minute"], [300, "5 minutes"], [900, "15 minutes"], [3600, "1 hour"]];
const BACKUP_REFRESH_MS = 5000;
const BACKUP_FAULTS = {
  missing: "The place of `--backup` has no finished backup. `milonga cluster backup` takes one.",
  "of-other-cluster": "The backup at `--backup` is of another cluster.",
};

export function overviewPage(view) {
  const seconds = Number(view.params.seconds ?? 300);
  const plots = [
    new Plot("Rate per second", number, { appends: "writes to the log", reads: "reads from it" }),
    new Plot("Mean latency", micros, { commit_us: "a write, at the slowest disk", confirm_us: "a check before a read" }),
    new Plot("Disk used", bytes, { stored_bytes: "all log units, with all copies" }),
    new Plot("Disk free", bytes, { free_bytes: "at the log unit that has least" }),
  ];
  // A slow bucket must not hold up the health.
  let backup = null;
  const backupFault = view.session.health && view.load(async () => {
    backup = await view.get("api/backup");
    const fault = backup.reason ? `The backup cannot be read: ${backup.reason}.` : BACKUP_FAULTS[backup.state];
    return fault && element("div.card.issue.warn", prose(fault));
  }, BACKUP_REFRESH_MS);
  const summary = view.load(async () => {
    const [status, { samples }] = await Promise.all([view.get("status.json"), view.get("api/samples", { seconds })]);
    for (const plot of plots) plot.show(samples, seconds * 1000);
    return [clusterFacts(status, backup), issues(status)];
  }, 1000);
  return [heading("Overview"), summary, view.session.health && [
    backupFault,
    activity(view),
    tabs("Span of the plots", SPANS.map(([span, label]) => [label, hrefWith({ seconds: span }), span === seconds])),
    element("div.plots", plots.map((plot) => plot.node)),
    note("The console measures once a second while it runs. Latencies are those within the servers, not those that clients see."),
  ]];
}

function clusterFacts(status, backup) {
  const count = (state) => status.units.filter((unit) => unit.state === state).length;
  // A full unit refuses bulk writes, and serves all else.
  const full = count("full");
  const serving = `${count("serving") + full} of ${status.units.length}${full ? `, ${full} full` : ""}`;
  const sizes = status.units.map((unit) => unit.bytes).filter((size) => size != null);
  const free = Object.values(status.disks).map((disk) => disk.free_bytes).filter((size) => size != null);
  return facts({
    Health: healthBadge(status.health),
    "Writes per second": link("timeline", {}, number(status.end == null ? null : status.appends.at(-1))),
    "Log units serving": link("cluster", {}, status.term == null ? "–" : serving),
    Stored: link("streams", {}, sizes.length ? bytes(sizes.reduce((sum, size) => sum + size)) : "–"),
    "Least free space": free.length ? bytes(Math.min(...free)) : "–",
    Archive: status.archive ? archiveAge(status) : null,
    Backup: status.archive && backup?.state === "unknown" ? null : backup ? backupAge(backup, status) : "–",
    Mirror: status.mirror ? "read-only" : null,
  });
}

function archiveAge({ archive: { end, lag_ms: lag, bytes: size, archivers }, end: logEnd }) {
  const works = archivers.some(({ state }) => state === "active");
  if (end == null) return badge(works ? "first copy" : "not begun", "warn");
  const age = logEnd != null && end >= logEnd ? "complete" : `${millis(Math.max(lag, 1000))} old`;
  const text = size == null ? age : `${age}, ${bytes(size)}`;
  return works ? text : badge(text, "warn");
}

function backupAge({ state, end, age_ms: age }, status) {
  if (state === "unknown") return element("span.hint", prose("run `milonga archive enable`, or name a backup with `--backup` or `--console-option backup=…`"));
  if (state !== "finished") return badge(state === "unreadable" ? state : "none", "warn");
  // The backup of an idle log is complete at any age.
  return status.end != null && end >= status.end ? "complete" : `${millis(Math.max(age, 1000))} old`;
}

export function issues(status) {
  const issue = (tone) => ({ subject, text, fix, code }) => element(`div.card.issue.${tone}`,
    element("b", prose(`${subject} ${text}`)), " ", badge(code, tone), note("What to do: ", prose(fix)));
  const hole = status.hole && {
    code: "hole",
    subject: `position ${number(status.hole.position)}`,
    text: `has been unwritten for ${status.hole.seconds} s`,
    fix: `a reader or a caretaker fills it, or run \`milonga log fill ${status.hole.position}\``,
  };
  return element("div.region",
    status.issues.map(issue(status.health === "unavailable" ? "bad" : "warn")),
    hole && issue("warn")(hole),
    status.advice.map(issue("plain")));
}
