// Health, issues, and plots of rate, latency and disk.

import { element } from "../dom.js";
import { bytes, micros, number } from "../format.js";
import { Plot } from "../plot.js";
import { hrefWith } from "../route.js";
import { badge, facts, heading, healthBadge, link, note, prose, tabs } from "../widgets.js";

const SPANS = [[60, "1 minute"], [300, "5 minutes"], [900, "15 minutes"], [3600, "1 hour"]];

export function overviewPage(view) {
  const seconds = Number(view.params.seconds ?? 300);
  const plots = [
    new Plot("Rate per second", number, { appends: "positions issued", reads: "reads at log units" }),
    new Plot("Mean latency", micros, { commit_us: "commit, slowest unit", confirm_us: "confirming the end" }),
    new Plot("Disk used", bytes, { stored_bytes: "all log units, with all copies" }),
    new Plot("Disk free", bytes, { free_bytes: "at the log unit that has least" }),
  ];
  const summary = view.load(async () => {
    const [status, { samples }] = await Promise.all([view.get("status.json"), view.get("api/samples", { seconds })]);
    for (const plot of plots) plot.show(samples, seconds * 1000);
    return [clusterFacts(status), issues(status)];
  }, 1000);
  return [heading("Overview"), summary, view.session.health && [
    tabs("Span of the plots", SPANS.map(([span, label]) => [label, hrefWith({ seconds: span }), span === seconds])),
    element("div.plots", plots.map((plot) => plot.node)),
    note("The console measures once a second while it runs. Latencies are those within the servers, not those that clients see."),
  ]];
}

function clusterFacts(status) {
  const count = (state) => status.units.filter((unit) => unit.state === state).length;
  // A full unit refuses bulk writes, and serves all else.
  const full = count("full");
  const serving = `${count("serving") + full} of ${status.units.length}${full ? `, ${full} full` : ""}`;
  const sizes = status.units.map((unit) => unit.bytes).filter((size) => size != null);
  return facts({
    Health: healthBadge(status.health),
    "End of the log": link("timeline", {}, number(status.end)),
    "Trimmed below": number(status.trimmed),
    Term: link("cluster", {}, number(status.term)),
    "Units serving": link("cluster", {}, status.term == null ? "–" : serving),
    Stored: link("streams", {}, sizes.length ? bytes(sizes.reduce((sum, size) => sum + size)) : "–"),
    Mirror: status.mirror ? "read-only" : null,
  });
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
