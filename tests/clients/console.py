"""The console in a real Chromium: by mouse and by keyboard, on a laptop and a phone, with logins, in an outage.

With --screenshots it saves each page. Its `laptop-timeline.png` is docs/console.png.
"""

import argparse
import http.client
import json
import re
import subprocess
from pathlib import Path

from console_shop import MARKUP, PRIVATE, Shop
from harness import wait_until
from harness.browser import LAPTOP, PHONE, Viewer, chromium
from harness.cluster import Cluster
from playwright.sync_api import expect

PASSWORD = "a long pass phrase"
REVOCATION_MS = 5000
TAIL_ROWS_MAX = 200
# The lines of an element, as they are laid out.
LINES = """(element) => {
  const lines = new Map(), range = new Range();
  for (const text of [...element.childNodes].filter((it) => it instanceof Text)) {
    for (let at = 0; at < text.length; at += 1) {
      range.setStart(text, at);
      range.setEnd(text, at + 1);
      const { bottom } = range.getBoundingClientRect();
      lines.set(bottom, (lines.get(bottom) ?? "") + text.data[at]);
    }
  }
  return [...lines.values()];
}"""

# The name of a page, its route, and a text that it must show.
PAGES = [
    ("timeline", "timeline", "2 keys and 1 record"),
    ("housekeeping", "timeline?housekeeping=true&order=oldest", "Open this moment"),
    ("topics", "topics", "payments"),
    ("records", "topic?topic=orders", "tango-shoes"),
    ("oddities", "topic?topic=oddities", "ff 00 fe"),
    ("partitions", "topic?topic=orders&tab=partitions", "Partition 2"),
    ("consumers", "topic?topic=payments&tab=groups", "billing"),
    ("settings", "topic?topic=orders&tab=settings", "retention.ms"),
    ("record", "record?topic=oddities&partition=0&offset=1", "zstd"),
    ("groups", "groups", "Stable"),
    ("group", "group?group=billing", "billing-1"),
    ("keys", "keys", "/shop/config/shipping"),
    ("key", "key?key=/shop/config/shipping", '{"free_from":80}'),
    ("leases", "leases", "/shop/leader/"),
    ("locks", "locks", "accounts-1"),
    ("elections", "locks", "checkout-1"),
    ("streams", "streams", "cursor payroll-export"),
    ("users", "users", "milonga user"),
    ("missing", "topic?topic=missing", "no such topic"),
    ("cluster", "cluster", "the first layout"),
    ("overview", "overview?seconds=60", "healthy"),
]


def add_user(command, name, *grant):
    subprocess.run(
        [*command, "user", "add", name, "--password-stdin"], input=PASSWORD, text=True, check=True, timeout=60
    )
    subprocess.run([*command, "user", "grant", name, *grant], check=True, timeout=60)


def add_console_with_logins(cluster, *flags):
    """Its flag keeps it closed, while the other ports are opened again."""
    console = cluster.add_front_end("console", "--require-login", *flags)
    cluster.run("user", "allow-anonymous")
    return console


def tab_to(viewer, target):
    """Presses Tab until `target` has the focus, which must be visible."""
    for _ in range(60):
        viewer.page.keyboard.press("Tab")
        if target.evaluate("(it) => it === document.activeElement"):
            expect(target).to_have_css("outline-style", "solid")
            return
    raise AssertionError(f"Tab does not reach {target}")


class ConsoleChecks:
    def __init__(self, browser, cluster, screenshots):
        self.browser, self.cluster, self.screenshots = browser, cluster, screenshots
        self.console = cluster.add_front_end("console")
        self.shop = Shop(cluster)

    def viewer(self, console=None, **options):
        return Viewer(self.browser, f"http://{(console or self.console).address}/", **options)

    def inspect(self, viewer, name):
        if self.screenshots:
            viewer.page.screenshot(path=self.screenshots / f"{name}.png")
        viewer.check_layout()

    def check_pages(self):
        for device, viewport, theme in [("laptop", LAPTOP, "light"), ("phone", PHONE, "dark")]:
            with self.viewer(viewport=viewport, color_scheme=theme) as viewer:
                for name, route, text in PAGES:
                    viewer.open(route)
                    viewer.sees(text)
                    self.inspect(viewer, f"{device}-{name}")
                expect(viewer.main.locator("path.series-0").first).to_have_attribute("d", re.compile("L"))

    def check_time_travel(self):
        for device, viewport, theme in [("laptop", LAPTOP, "dark"), ("phone", PHONE, "light")]:
            with self.viewer(viewport=viewport, color_scheme=theme) as viewer:
                stock = viewer.rows.filter(has_text="stock/tango-shoes").locator("[data-title=Value]")
                viewer.open("timeline")
                event = viewer.main.get_by_role("listitem").filter(has_text="order/1041")
                expect(event).to_contain_text('{"order":1041,"item"')
                event.get_by_text("Open this moment").click()
                expect(stock).to_have_text("12")
                self.inspect(viewer, f"{device}-past")
                viewer.click("Earlier")
                expect(stock).to_have_text("13")
                viewer.page.go_back()
                expect(stock).to_have_text("12")
                viewer.page.locator("#past a").first.click()
                viewer.sees("Keys at this moment", "Carlos")
                self.inspect(viewer, f"{device}-position")
                viewer.main.get_by_text("Carlos").click()
                viewer.sees('"customer": "Carlos"')
                viewer.click("Topics")
                viewer.click("orders")
                viewer.page.reload()
                viewer.sees('"order":1041')
                expect(viewer.main).not_to_contain_text('"order":1042')
                viewer.click("Back to now")
                viewer.sees('"order":1042')
                expect(viewer.page.locator("#past")).to_be_hidden()

    def check_links(self):
        with self.viewer() as viewer:
            viewer.open("group?group=billing")
            expect(viewer.main.locator("[data-title=Lag]").first).to_have_text("17")
            viewer.click("24")
            expect(viewer.rows).to_have_count(17)
            viewer.open("key?key=/shop/config/shipping")
            viewer.click('{"free_from":80}')
            viewer.sees('"free_from": 80')
            viewer.rows.last.get_by_role("link").first.click()
            expect(viewer.main.get_by_role("listitem").first).to_contain_text('{"free_from":80}')
            viewer.click("Leases")
            viewer.click(re.compile(f"^0*{self.shop.lease:x}$"))
            viewer.sees("checkout-1")
            viewer.click("Streams")
            viewer.click(re.compile("orders@"))
            viewer.click("Next page")
            viewer.sees("First page", "shawl")
            viewer.page.go_back()
            viewer.sees("tango-shoes")
            expect(viewer.main.get_by_text("Next page")).to_be_in_viewport()

    def check_timeline_filters(self):
        with self.viewer() as viewer:
            events = viewer.main.get_by_role("listitem")
            viewer.open("timeline")
            viewer.enter("Key begins with", "/shop/config/")
            expect(events).to_have_count(2)
            viewer.enter("Or topic", "payments")
            viewer.sees('"method":"card"', "free_from")
            expect(viewer.main).not_to_contain_text("Carlos")
            self.inspect(viewer, "laptop-filtered")
            viewer.open(f"group?group={PRIVATE}")
            viewer.click("In the timeline")
            expect(events).to_have_count(1)

    def check_long_keys(self):
        """A long value squeezes no key, and its lines end between its fields."""
        key = "/registry/deployments/checkout/payments-gateway"
        fields = [f'"field_number_{number}":"accepted"' for number in range(5)]
        self.shop.etcd.put({key.encode(): f"{{{','.join(fields)}}}".encode()})
        with self.viewer() as viewer:
            viewer.open("keys")
            viewer.click("/registry/")
            viewer.click("deployments/")
            self.inspect(viewer, "laptop-folder")
            assert viewer.rows.locator("[data-title=Key] .data").evaluate(LINES) == [key]
            *upper, _ = viewer.rows.locator("[data-title=Value] .data").evaluate(LINES)
            assert upper and all(it.endswith(",") for it in upper), upper
            viewer.click("All keys")
            viewer.sees("/shop/config")

    def check_topic_list(self):
        self.cluster.run("topic", "create", "stock", "--changes", "map:shop", "--set", "retention.ms=3600000")
        with self.viewer() as viewer:
            viewer.open("topics")
            expect(viewer.rows.filter(has_text="oddities").locator("[data-title=Records]")).to_have_text("6")
            expect(viewer.rows.filter(has_text="stock").locator("[data-title=Retention]")).to_contain_text("1 h")
            self.inspect(viewer, "laptop-feed")
            viewer.click("map:shop")
            viewer.sees("order/1041")
        self.cluster.run("topic", "delete", "stock")

    def check_keyboard(self):
        for viewport in (LAPTOP, PHONE):
            with self.viewer(viewport=viewport) as viewer:
                keyboard = viewer.page.keyboard
                viewer.open("")
                for name in ("Topics", "orders"):
                    tab_to(viewer, viewer.page.get_by_role("link", name=name, exact=True))
                    keyboard.press("Enter")
                    viewer.wait_until_loaded()
                keyboard.type('/"order":907\n')
                expect(viewer.rows).to_have_count(1)
                expect(viewer.page.get_by_role("searchbox")).to_be_focused()
                tab_to(viewer, viewer.rows.get_by_role("link").first)
                keyboard.press("Enter")
                viewer.sees('"item": "shawl"')
                tab_to(viewer, viewer.page.get_by_role("button", name="Hex").first)
                keyboard.press("Space")
                viewer.sees("39 30 37")

    def check_stored_bytes(self):
        with self.viewer() as viewer:
            for route in ("timeline", "keys", "groups", "topic?topic=oddities"):
                viewer.open(route)
                viewer.click(MARKUP)
                viewer.sees(MARKUP)
                expect(viewer.main.locator("img, script")).to_have_count(0)
            shown = [
                '12345678901234567890, "price": 1.10, "far": 1e999',
                "ff 00 fe",
                r"\u{202e}exe\u{1b}",
                "wEND",
                "null",
            ]
            for offset, text in enumerate(shown, 1):
                viewer.open(f"record?topic=oddities&partition=0&offset={offset}")
                viewer.sees(text)
                viewer.check_layout()
            viewer.open("keys")
            viewer.click(re.compile("ff fe"))
            with viewer.page.expect_download() as download:
                viewer.click("Download", "button")
            assert download.value.path().read_bytes() == b"\xff\xfe"
            assert not viewer.page.evaluate("window.injected") and not viewer.errors, viewer.errors
            refusal = viewer.page.evaluate("try { document.body.innerHTML = '<b>' } catch (it) { it.message }")
            assert "TrustedHTML" in refusal, refusal
            viewer.wait_until_loaded()
            viewer.errors.clear()

    def check_live_tails(self):
        with self.viewer() as viewer:
            viewer.open("topic?topic=payments")
            viewer.click("Live tail", "button")
            for count in (1, 300, 3000):
                self.shop.produce("payments", [(None, f"{it + 1} of {count}.") for it in range(count)], partition=1)
                expect(viewer.rows.first).to_contain_text(f"{count} of {count}.")
                assert viewer.rows.count() <= TAIL_ROWS_MAX
            self.inspect(viewer, "laptop-tail")
            viewer.open("timeline?live=true")
            self.shop.order(1043, "Osvaldo", stock=10)
            expect(viewer.main.get_by_role("listitem").first).to_contain_text("Osvaldo")
            # Behind a hole, a tail gets the same events again.
            repeated = json.loads(viewer.fetch("api/timeline?limit=1")[1]) | {"next": None}
            repeated["items"][0]["reason"] = "sent again"
            viewer.page.route(re.compile("api/timeline"), lambda route: route.fulfill(json=repeated))
            viewer.sees("sent again")
            assert viewer.main.get_by_text("Osvaldo").count() == 1

    def check_overview(self):
        backup = self.cluster.home / "backup"
        with self.viewer(self.cluster.add_front_end("console", "--backup", backup)) as viewer:
            viewer.open("overview")
            viewer.sees("has no finished backup")
            expect(viewer.main.locator("[data-title=Group]").first).to_have_text("billing")
            self.cluster.run("cluster", "backup", backup)
            self.shop.kafka.create("clicks", 1)

            def is_busiest():
                self.shop.produce("clicks", [(None, "click")])
                return viewer.main.locator("[data-title=Topic]").first.inner_text() == "clicks"

            wait_until(is_busiest, 60, "the rate of a small topic")
            viewer.sees("s old")
            self.inspect(viewer, "laptop-activity")

    def check_other_sites(self):
        for headers, status in [({}, 200), ({"Host": "evil.example"}, 403), ({"Origin": "http://evil.example"}, 403)]:
            connection = http.client.HTTPConnection(self.console.address, timeout=60)
            connection.request("GET", "/status.json", headers=headers)
            assert connection.getresponse().status == status, headers

    def check_grants(self):
        add_user(self.cluster.command(), "clerk", "read", "--topic", "orders", "--key", "/shop/*", "--group", "billing")
        with self.viewer(add_console_with_logins(self.cluster)) as viewer:
            viewer.open("topics")
            assert viewer.fetch("api/topics")[0] == 401
            viewer.log_in("clerk", "wrong")
            viewer.sees("password is wrong")
            self.inspect(viewer, "laptop-login")
            viewer.log_in("clerk", PASSWORD)
            expect(viewer.rows).to_have_text([re.compile("^orders")])
            assert viewer.page.evaluate("document.cookie") == ""
            self.compare_answers(viewer)
            viewer.click("Users")
            viewer.sees("clerk", "/shop/*")
            self.inspect(viewer, "laptop-grants")
            viewer.open("cluster")
            viewer.sees("You may not see this")

            viewer.open("topic?topic=orders&live=true")
            viewer.sees("tango-shoes")
            self.cluster.run("user", "revoke", "clerk", "read", "--topic", "orders")
            assert viewer.fetch("api/records?topic=orders")[0] == 403
            viewer.sees("You may not see this", timeout_ms=REVOCATION_MS)
            expect(viewer.rows).to_have_count(0)
            viewer.open("keys")
            viewer.sees("/shop/config")
            self.cluster.run("user", "remove", "clerk")
            viewer.sees("Log in", timeout_ms=REVOCATION_MS)

    def compare_answers(self, clerk):
        """Each of these answers has private data at the open console, and none for the clerk."""
        with self.viewer() as operator:
            operator.open("topics")
            staff_order = json.loads(clerk.fetch("api/records?topic=orders&search=staff")[1])["items"][0]["position"]
            filtered = ["topics", "groups", "keyspaces", "keys", "folders", "leases", "locks", "streams?all=true"]
            filtered += [
                f"{it}={staff_order}" for it in ("position?position", "keys?at", "timeline?housekeeping=true&from")
            ]
            refused = [f"{it}={PRIVATE}" for it in ("topic?topic", "records?topic", "group?group", "keys?keyspace")]
            for path in [*filtered, *refused, "key?key=/payroll/ann", "../status.json"]:
                assert PRIVATE in operator.fetch(f"api/{path}")[1], path
                status, text = clerk.fetch(f"api/{path}")
                assert status == (200 if path in filtered else 403) and PRIVATE not in text, (path, status, text)

    def check_machine_with_tls(self):
        flags = ["--console-option=tls"]
        with Cluster(self.cluster.program, machines=1, separate=False, flags=flags, console=1) as machine:
            add_user(machine.command(), "ann", "admin")
            with Viewer(self.browser, f"https://{machine.front_ends[0].address}/", ignore_https_errors=True) as viewer:
                viewer.open("cluster")
                viewer.page.keyboard.type("ann")
                viewer.page.keyboard.press("Tab")
                viewer.page.keyboard.type(f"{PASSWORD}\n")
                viewer.sees("Machines", "node-1")
                self.inspect(viewer, "laptop-machine")
                assert [it["secure"] for it in viewer.context.cookies()] == [True]
                for section in ("Timeline", "Topics", "Groups", "Keys", "Leases", "Locks", "Streams"):
                    viewer.click(section)
                    expect(viewer.main.get_by_role("alert")).to_have_count(0)
                viewer.click("Log out", "button")
                viewer.sees("Log in")

    def check_outage(self):
        """The cluster's own switch closes the open console. A session then outlasts the log."""
        self.shop.member.close()
        with self.viewer() as viewer:
            viewer.open("overview")
            add_user(self.cluster.command(), "root", "admin")
            self.cluster.run("user", "require-login")
            viewer.log_in("root", PASSWORD)
            viewer.sees("healthy")
            self.cluster.kill(self.cluster.servers("layout"))
            viewer.sees("unavailable", "no-majority")
            self.inspect(viewer, "laptop-outage")
            viewer.click("Keys")
            viewer.sees("The cluster does not answer")
            with self.viewer(self.cluster.add_front_end("console")) as late:
                late.open("cluster")
                late.sees("no-majority")
                assert late.fetch("api/keys")[0] == 503
            self.cluster.restart(self.cluster.servers("layout"))
            viewer.sees("/shop/config")


def main():
    checks = [name.removeprefix("check_") for name in vars(ConsoleChecks) if name.startswith("check_")]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program")
    parser.add_argument("--screenshots", type=Path, metavar="DIR")
    parser.add_argument("--only", nargs="+", choices=checks, default=checks)
    options = parser.parse_args()
    # Separate servers, since the outage kills the layout server alone.
    with chromium() as browser, Cluster(options.program, machines=2, separate=True) as cluster:
        console = ConsoleChecks(browser, cluster, options.screenshots)
        for name in options.only:
            getattr(console, f"check_{name}")()
            print(f"ok: {name}", flush=True)


if __name__ == "__main__":
    main()
