// The login form. The URL stays as it is, so a link leads to its page afterwards.

import { post } from "../api.js";
import { element, fill } from "../dom.js";
import { heading, note, prose, sentence } from "../widgets.js";

export function loginPage(session, onLogin) {
  if (!session.accepts_passwords) {
    return element("div.card.login", heading("Logins need TLS"), note(prose(
      "Others could read your password on this connection. Start the console without `--plaintext`, " +
      "or with `--plaintext-passwords` if something else encrypts your network.")));
  }
  const name = element("input", { name: "name", autocomplete: "username", autocapitalize: "off", required: true });
  const password = element("input", { name: "password", type: "password", autocomplete: "current-password", required: true });
  const refusal = element("p.refusal", { role: "alert" });

  async function onsubmit(event) {
    event.preventDefault();
    fill(refusal);
    try {
      await post("api/login", { name: name.value, password: password.value });
      await onLogin();
    } catch (error) {
      fill(refusal, prose(sentence(error.message)));
      password.focus();
      password.select();
    }
  }

  return element("form.card.login", { method: "post", onsubmit },
    heading("Log in", { about: "Use the same login as for Kafka and etcd." }),
    element("label", "User name", name),
    element("label", "Password", password),
    refusal,
    element("button.primary", "Log in"),
    note(prose("An operator adds users with `milonga user add`.")));
}
