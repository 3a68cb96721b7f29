"""axe-core, which looks for what hinders people with a disability, finds nothing on the page."""

import subprocess
from collections.abc import Iterator
from itertools import product

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By

from coordd.client import Client
from tests.compat.clients.packages import npm_packages
from tests.e2e.ui.browser import Page, browser, dev, resize
from tests.e2e.ui.screenshots import SIZES, fill

PACKAGE = "axe-core@4.14.1"
VIEWS = {
    "services": "billing",
    "services/billing": "connection refused",
    "nodes": "127.0.0.1",
    "nodes/dev": "connection refused",
    "keys": "config/",
    "keys/config/web/limits": "Changed at index",
    "keys/config/bytes": "00 ff",
    "locks": "deploy",
    "servers": "Elections",
    "search?for=web": "config/web/",
    "access": "Access control is off",
    "happened": "Timeline",
}
"""And what each shows once it is drawn."""

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver", "npm"),
    pytest.mark.xdist_group("dev"),
]


@pytest.fixture(scope="module")
def axe() -> str:
    try:
        return (npm_packages("axe", PACKAGE) / "axe-core" / "axe.min.js").read_text(encoding="utf-8")
    except subprocess.CalledProcessError:
        pytest.skip(f"npm can't get {PACKAGE}")


@pytest.fixture(scope="module")
def page(axe: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    with (
        dev(tmp_path_factory.mktemp("dev")) as cluster,
        browser() as driver,
        Client(agent=cluster.agent, timeout=60) as client,
    ):
        fill(cluster)
        client.kv_put("config/bytes", b"\x00\xff")
        with client.lock("deploy", ttl=3600):
            yield Page(driver, cluster.page)


def findings(driver: webdriver.Chrome, axe: str) -> set[str]:
    """At each size, light and dark. Also what axe-core leaves to a person to judge."""
    driver.execute_script(axe)
    found = set()
    for (kind, (width, height)), scheme in product(SIZES.items(), ("light", "dark")):
        resize(driver, width, height, phone=bool(kind))
        wanted = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        driver.execute_cdp_cmd("Emulation.setEmulatedMedia", wanted)
        seen = looked_through(driver) and looked_through(driver)  # the page may have been drawn anew meanwhile
        found |= {f"{width} {scheme} {one}" for one in seen}
    return found


def looked_through(driver: webdriver.Chrome) -> set[str]:
    result = driver.execute_async_script("axe.run().then(arguments[0])")
    assert result["passes"]
    return {
        f"{rule['id']}: {node['html']}: {node['failureSummary']}"
        for rule in result["violations"] + result["incomplete"]
        for node in rule["nodes"]
    }


@pytest.mark.parametrize("view", VIEWS)
def test_a_view(page: Page, axe: str, view: str) -> None:
    page.open(view)
    page.sees(VIEWS[view])
    assert findings(page.driver, axe) == set()


def test_a_comparison_and_the_dialog_for_a_token(page: Page, axe: str) -> None:
    page.open("keys/config/web/limits")
    page.sees("Changed at index")
    page.driver.find_element(By.TAG_NAME, "textarea").clear()
    page.click("Compare and save…")
    page.sees("Save it")
    assert findings(page.driver, axe) == set()
    page.click("Token")
    assert findings(page.driver, axe) == set()


def test_a_question_before_something_is_deleted(page: Page, axe: str) -> None:
    page.open("keys/config/web/")
    page.sees("limits")
    page.click("Delete directory…")
    page.sees("This deletes", where="dialog")
    assert findings(page.driver, axe) == set()


def test_the_last_known_state_once_the_agent_is_lost(page: Page, axe: str) -> None:
    page.open("servers")
    page.sees("Elections")
    page.driver.set_network_conditions(offline=True, latency=0, throughput=0)
    try:
        page.sees("The agent has been unreachable", where="#state")
        assert findings(page.driver, axe) == set()
    finally:
        page.driver.delete_network_conditions()
