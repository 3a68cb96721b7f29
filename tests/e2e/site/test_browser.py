"""In Chromium, the site finds the right guides, fits the screen, and loads nothing from other hosts."""

import functools
import threading
from collections.abc import Iterator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from selenium.webdriver import ActionChains, Chrome, Keys
from selenium.webdriver.common.by import By

from tests.e2e.ui.browser import browser, resize
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.extended, pytest.mark.needs("chromium", "chromedriver")]

GUIDES = {
    "lock": "locks",
    "backup": "backup",
    "DNS": "dns",
    "health check": "services",
    "token": "access",
    "upgrade": "upgrade",
    "Kubernetes": "kubernetes",
    "watch": "watches",
    "restore": "backup",
    "single sign-on": "login",
}
SEARCH = "[...document.body.children].find(element => element.shadowRoot)?.shadowRoot"
REQUESTS = """return [
  ...performance.getEntriesByType("resource").map(entry => entry.name),
  ...[...document.querySelectorAll("link")].map(link => link.href),
]"""


class Handler(SimpleHTTPRequestHandler):
    def end_headers(self) -> None:
        """Make the browser block a request to another host, and report it on the console."""
        self.send_header("Content-Security-Policy", "default-src 'self' 'unsafe-inline' data:")
        super().end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(scope="module")
def served(unpacked: Path) -> Iterator[str]:
    """Yield the site's URL, which has a directory, as on GitHub Pages."""
    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Handler, directory=unpacked.parent)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/{unpacked.name}/"
        server.shutdown()


@pytest.fixture(scope="module", params=[1280, 390])
def width(request: pytest.FixtureRequest) -> int:
    return request.param


@pytest.fixture(scope="module")
def driver(width: int) -> Iterator[Chrome]:
    with browser() as started:
        resize(started, width, 850, phone=width < 600)
        yield started


def assert_self_contained(driver: Chrome, base: str) -> None:
    requests = driver.execute_script(REQUESTS)
    assert requests
    assert [url for url in requests if not url.startswith((base, "blob:", "data:"))] == [], driver.current_url
    assert [entry for entry in driver.get_log("browser") if entry["level"] != "INFO"] == [], driver.current_url


def search(driver: Chrome, term: str) -> list[str]:
    """Search as a user does, and return the URLs of the results."""
    wait_for(lambda: driver.execute_script(f"return !!{SEARCH}?.querySelector('input')"), "the search to load")
    buttons = driver.find_elements(By.CSS_SELECTOR, ".md-search__button, [data-md-component=search-toggle]")
    next(button for button in buttons if button.is_displayed()).click()
    wait_for(lambda: driver.execute_script(f"return {SEARCH}.activeElement?.matches('input')"), "the search field")
    # The term is inserted at once, so that no result belongs to a part of it.
    driver.execute_cdp_cmd("Input.insertText", {"text": term})
    results = f"return [...{SEARCH}.querySelectorAll('ol a')].map(link => link.href)"
    wait_for(lambda: driver.execute_script(results), f"results for {term}")
    return driver.execute_script(results)


@pytest.mark.parametrize(("scheme", "term"), [*(("http", term) for term in GUIDES), ("file", "backup")])
def test_search_shows_the_guide_among_the_first_three_results(
    driver: Chrome, served: str, unpacked: Path, scheme: str, term: str
) -> None:
    base = served if scheme == "http" else f"{unpacked.as_uri()}/"
    driver.get(f"{base}docs/concepts.html")
    first = [url.partition(".html")[0].removeprefix(base) for url in search(driver, term)[:3]]
    assert f"docs/{GUIDES[term]}" in first
    assert_self_contained(driver, base)
    if scheme == "file":
        ActionChains(driver).send_keys(Keys.ENTER).perform()
        wait_for(lambda: driver.current_url.startswith(f"{base}{first[0]}.html"), "the first result to open")


@pytest.mark.timeout(900)
def test_each_page_is_in_the_sidebar_and_fits_the_screen_without_other_hosts(
    driver: Chrome, width: int, served: str, unpacked: Path
) -> None:
    driver.get(f"{served}index.html")
    links = driver.execute_script("return [...document.querySelectorAll('.md-nav--primary a')].map(link => link.href)")
    pages = {link.partition("#")[0] for link in links}
    assert pages == {f"{served}{file.relative_to(unpacked)}" for file in unpacked.rglob("*.html")}
    for page in sorted(pages):
        driver.get(page)
        # A phone widens its viewport for a wide page, so the limit is not `innerWidth`.
        assert driver.execute_script("return document.documentElement.scrollWidth") <= width, page
        assert_self_contained(driver, served)
