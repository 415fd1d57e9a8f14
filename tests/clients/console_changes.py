"""Changes through the console in a real Chromium, checked with the clients of Kafka and etcd.

console_changes.py MILONGA [SCREENSHOT_FOLDER]
"""

import http.server
import json
import re
import sys
import threading
from pathlib import Path

from confluent_kafka import TopicPartition
from console import PASSWORD, add_console_with_logins, add_user
from harness import wait_until
from harness.browser import PHONE, Viewer, chromium
from harness.cluster import Cluster
from harness.kafka import Kafka
from playwright.sync_api import expect

# It creates a topic.
REQUEST = {
    "topic": {"namespace": "kafka", "name": "forged", "change": {"create-topic": {"partitions": 1, "settings": {}}}}
}
POST = """([url, body, options]) => fetch(url, { method: "POST", body, credentials: "include", ...options })
    .then((it) => it.status, () => "blocked")"""
AS_JSON = {"headers": {"Content-Type": "application/json"}}


class ChangeChecks:
    def __init__(self, browser, cluster, screenshots):
        self.browser, self.cluster, self.screenshots = browser, cluster, screenshots
        self.kafka, self.audit = Kafka(*cluster.serving("kafka")), cluster.home / "console.audit"
        self.console = add_console_with_logins(cluster, "--audit", self.audit)
        add_user(cluster.command(), "ann", "admin", "--topic", "shop-*", "--group", "shop-*", "--key", "/shop/*")

    def viewer(self, console=None, **options):
        return Viewer(self.browser, f"http://{(console or self.console).address}/", **options)

    def logged_in(self, route, **options):
        viewer = self.viewer(**options)
        viewer.open(route)
        viewer.log_in("ann", PASSWORD)
        return viewer

    def inspect(self, viewer, name):
        if self.screenshots:
            viewer.page.screenshot(path=self.screenshots / f"{name}.png")
        viewer.check_layout()

    def change(self, viewer, button, fields, verb=None, *, within=None, refusal=None):
        """Fills in a dialog and confirms it. `fields` has texts by label."""
        dialog, name = viewer.page.get_by_role("dialog"), button.lower().replace(" ", "-")
        viewer.click(button, "button", within)
        for label, text in fields.items():
            field = dialog.get_by_label(re.compile(f"^{label}"))
            field.select_option(text) if label == "Move to" else field.fill(text)
        if fields:
            self.inspect(viewer, f"{name}-form")
            viewer.click("Continue", "button")
        self.inspect(viewer, f"{name}-confirmation")
        viewer.click(verb or button, "button", dialog)

        if refusal:
            expect(dialog.get_by_role("alert")).to_contain_text(refusal)
            self.inspect(viewer, f"{name}-refusal")
            viewer.page.keyboard.press("Escape")
        expect(dialog).to_have_count(0)
        viewer.wait_until_loaded()

    def check_topics(self):
        with self.logged_in("topics") as viewer:
            self.change(viewer, "Create topic", {"Name": "payroll"}, refusal="may not create the topic")
            self.change(viewer, "Create topic", {"Name": "shop-a", "Settings": "retention.ms=x"}, refusal="etention.ms")
            self.change(viewer, "Create topic", {"Name": "shop-a", "Partitions": "2", "Settings": "retention.ms=-1"})
            record = {"Key": "ann", "Value": '{\n"größe": 41}', "Headers": "shop=a=b", "Partition": "1"}
            self.change(viewer, "Send record", record)
            viewer.sees("größe")
            [sent] = self.kafka.read("shop-a", 2)
            assert (sent.key(), sent.value().decode(), sent.partition()) == (b"ann", record["Value"], 1)
            assert sent.headers() == [("shop", b"a=b")]

            viewer.click("Settings")
            row = viewer.rows.filter(has_text=re.compile("^retention.bytes"))
            self.change(viewer, "Change", {"Value": "5000000"}, "Change setting", within=row)
            assert "retention.bytes=5000000" in self.cluster.run("topic", "show", "shop-a").splitlines()

    def check_groups(self):
        member = self.kafka.consumer({"group.id": "shop-billing", "auto.offset.reset": "earliest"})
        member.subscribe(["shop-a"])
        wait_until(lambda: member.poll(1), 120, "the record")
        member.commit(asynchronous=False)

        with self.logged_in("group?group=shop-billing") as viewer:
            self.change(viewer, "Reset offsets", {"Move to": "start"}, refusal="has members")
            member.close()
            viewer.sees("No members")
            self.change(viewer, "Reset offsets", {"Move to": "offset", "Offset": "0"})
        reader = self.kafka.consumer({"group.id": "shop-billing"})
        assert reader.committed([TopicPartition("shop-a", 1)], 60)[0].offset == 0

    def check_keys(self):
        def transact(step):
            done = self.cluster.attempt("txn", "-f", "-", "-o", "json", stdin=json.dumps({"then": [step]}))
            assert done.returncode == 0, done.stderr
            return done.stdout

        with self.logged_in("keys", viewport=PHONE, color_scheme="dark") as viewer:
            self.change(viewer, "New key", {"Key": "/shop/größe", "Value": "first"}, "Create key")
            viewer.sees("first")
            transact({"put": {"key": "/shop/größe", "value": "unseen"}})
            self.change(viewer, "Edit value", {"Value": "lost"}, "Save value", refusal="has changed")
            viewer.page.reload()
            self.change(viewer, "Edit value", {"Value": "second"}, "Save value")
            assert "second" in transact({"get": {"key": "/shop/größe"}})
            self.change(viewer, "Delete key", {})
            viewer.sees("deleted")
            assert "second" not in transact({"get": {"key": "/shop/größe"}})

    def check_audit_log(self):
        wait_until(lambda: "delete key" in self.audit.read_text(), 60, "the audit log")
        entries = [json.loads(it) for it in self.audit.read_text().splitlines()]
        made = [it["does"].split()[0] for it in entries if not it["refused"]]
        assert made == ["create", "send", "set", "reset", "put", "put", "delete"], entries
        assert len(entries) == len(made) + 4 and {it["name"] for it in entries} == {"ann"}, entries
        assert "second" not in self.audit.read_text()

    def check_anonymous_viewers(self):
        with self.viewer(self.cluster.add_front_end("console")) as viewer:
            viewer.open("topics")
            viewer.sees("shop-a", "Changes need a login")
            expect(viewer.main.get_by_role("button", name="Create topic")).to_have_count(0)
            assert viewer.page.evaluate(POST, ["api/change", json.dumps(REQUEST), AS_JSON]) == 403

    def check_other_sites(self):
        """Neither a page on another port, nor one whose name resolves to the console, changes anything."""
        console = self.cluster.add_front_end("console", "--changes", "all")
        other = http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler)
        threading.Thread(target=other.serve_forever, daemon=True).start()
        page, url, body = self.browser.new_page(), f"http://{console.address}/api/change", json.dumps(REQUEST)

        page.goto(f"http://127.0.0.1:{other.server_port}/")
        for options in ({"mode": "no-cors"}, AS_JSON):
            page.evaluate(POST, [url, body, options])
        # Chromium resolves all such names to the loopback address.
        page.goto(f"http://rebound.localhost:{console.port}/")
        assert page.evaluate(POST, ["api/change", body, AS_JSON]) == 403
        assert "forged" not in self.cluster.run("topic", "list")

        page.goto(f"http://{console.address}/")
        assert page.evaluate(POST, [url, body, AS_JSON]) == 200


def main():
    screenshots = Path(sys.argv[2]) if len(sys.argv) > 2 else None
    with chromium() as browser, Cluster(sys.argv[1], machines=1, kafka=1) as cluster:
        checks = ChangeChecks(browser, cluster, screenshots)
        for name in [it for it in vars(ChangeChecks) if it.startswith("check_")]:
            getattr(checks, name)()
            print(f"ok: {name}", flush=True)


if __name__ == "__main__":
    main()
