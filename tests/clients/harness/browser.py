"""The console in Debian's Chromium, or in the one that CHROMIUM names."""

import contextlib
import os
import shutil
import sys

from playwright.sync_api import expect, sync_playwright

LAPTOP = {"width": 1366, "height": 768}
PHONE = {"width": 390, "height": 844}
TIMEOUT_MS = 60_000
SKIPPED = 77

# Cards scroll rather than widen the page, so they are checked, too.
OVERFLOWING = """[document.documentElement, ...document.querySelectorAll(".card")]
    .filter((it) => it.scrollWidth > it.clientWidth).map((it) => it.innerText.slice(0, 80))"""
UNLABELLED = """[...document.querySelectorAll("a, button, input, select, textarea")]
    .filter((it) => !(it.labels?.[0] ?? it).textContent.trim()).map((it) => it.outerHTML)"""


@contextlib.contextmanager
def chromium():
    program = shutil.which(os.environ.get("CHROMIUM", "chromium"))
    if not program:
        print("skipped: the console's tests need Chromium")
        sys.exit(SKIPPED)
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program, args=["--no-proxy-server"])


class Viewer:
    """A browser with cookies of its own. At the end of its `with` block, no script may have failed."""

    def __init__(self, browser, url, viewport=LAPTOP, **options):
        self.url, self.errors = url, []
        self.context = browser.new_context(viewport=viewport, **options)
        self.page = self.context.new_page()
        self.page.set_default_timeout(TIMEOUT_MS)
        self.main = self.page.get_by_role("main")
        self.rows = self.main.locator("tbody tr")
        self.page.on("pageerror", lambda error: self.errors.append(error.stack))
        self.page.on("console", self.note_message)
        self.page.on("request", lambda it: it.url.startswith(url) or self.errors.append(f"a request for {it.url}"))

    def __enter__(self):
        return self

    def __exit__(self, _kind, error, _trace):
        if error:
            print(self.page.url, self.page.inner_text("body")[:2000], sep="\n", file=sys.stderr)
        self.context.close()
        assert not self.errors, self.errors

    def note_message(self, message):
        # Chromium also logs each refusal of the API. The pages show those.
        is_refusal = message.location["url"].removeprefix(self.url).startswith(("api/", "status.json"))
        if message.type in ("error", "warning") and not is_refusal:
            self.errors.append(message.text)

    def open(self, route, timeout_ms=TIMEOUT_MS):
        self.page.goto(f"{self.url}#/{route}")
        self.wait_until_loaded(timeout_ms)

    def click(self, name, role="link", within=None):
        (within or self.page).get_by_role(role, name=name, exact=True).first.click()
        self.wait_until_loaded()

    def enter(self, label, text):
        self.page.get_by_label(label).fill(text)
        self.page.keyboard.press("Enter")
        self.wait_until_loaded()

    def log_in(self, name, password):
        self.page.get_by_label("User name").fill(name)
        self.enter("Password", password)

    def wait_until_loaded(self, timeout_ms=TIMEOUT_MS):
        # The page learns of a new URL in a task of its own.
        self.page.evaluate("new Promise((done) => requestAnimationFrame(() => setTimeout(done)))")
        expect(self.page.locator("main:has(h1):not(:has([aria-busy]))")).to_be_visible(timeout=timeout_ms)

    def sees(self, *texts, timeout_ms=TIMEOUT_MS):
        for text in texts:
            expect(self.main).to_contain_text(text, timeout=timeout_ms)

    def fetch(self, path):
        """Returns the status and the text of an answer to this browser."""
        return self.page.evaluate("(path) => fetch(path).then(async (it) => [it.status, await it.text()])", path)

    def element_count(self):
        return self.page.locator("*").count()

    def check_layout(self):
        for script in (OVERFLOWING, UNLABELLED):
            assert not (found := self.page.evaluate(script)), found
