// Users, with their roles and grants.

import { element } from "../dom.js";
import { filters, searchField } from "../forms.js";
import { badge, emptyState, faint, heading, lines, note, pagedTable, prose, section, table } from "../widgets.js";

export function usersPage(view) {
  return [
    heading("Users", { about: prose("They log in here, and at Kafka, etcd and HTTP. `milonga user` changes them.") }),
    filters([searchField("filter", "Name contains")]),
    view.load(async () => {
      const { users, roles, common, shows_all: showsAll } = await view.get("api/users");
      const advice = view.params.filter ? "None that you may see has this in its name." : "Add one with `milonga user add`.";
      return [
        !showsAll && note("Other users are shown only to those who may describe the cluster."),
        pagedTable(users, [
          ["User", (it) => it.name],
          ["Logs in with", (it) => (it.has_password ? "a password" : "a certificate or a token")],
          ["Roles", (it) => (it.roles.length > 0 ? it.roles.map((role) => [badge(role, role === "root" ? "warn" : "key"), " "]) : null)],
          ["Own grants", (it) => grantLines(it.grants), "wide"],
        ], emptyState("No users", advice)),
        Object.keys(roles).length > 0 && section("Their roles", table(Object.entries(roles), [
          ["Role", ([name]) => name],
          ["Grants", ([name, grants]) => (name === "root" ? "May do everything" : grantLines(grants)), "wide"],
        ])),
        common.length > 0 && section("Grants for all users", element("div.card", grantLines(common))),
      ];
    }),
  ];
}

function grantLines(grants) {
  if (grants.length === 0) return null;
  return lines(grants.map(({ effect, kind, pattern, operations, host }) => [
    effect.toLowerCase() === "deny" && [badge("denied", "bad"), " "],
    `${kind} `, element("code", pattern), " ", faint(operations.join(", "), host && `, from ${host}`),
  ]));
}
