"""Tests the accessibility of the web UI with axe-core."""

import subprocess
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By

from coordd.client import Client
from tests.e2e.ui.browser import Page, browser, dev, resize
from tests.e2e.ui.screenshots import HEIGHT, WIDTH, fill, fill_keys
from tests.support.packages import npm_packages
from tests.support.waiting import TIMEOUT_S

PACKAGE = "axe-core@4.14.1"
VIEWS = {
    "services": "billing",
    "services/billing": "connection refused",
    "nodes": "127.0.0.1",
    "nodes/dev": "connection refused",
    "keys": "config/",
    "keys/config/web/limits": "Restore…",
    "keys/config/?deleted=1": "gone",
    "keys/config/bytes": "00 ff",
    "locks": "deploy",
    "servers": "Elections",
    "search?for=web": "config/web/",
    "access": "Access control is off",
    "timeline": "Timeline",
    "unknown": "Page not found",
}
"""Each view, with a text that it shows once it is rendered."""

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
        Client(agent=cluster.agent, timeout=TIMEOUT_S) as client,
    ):
        fill(cluster)
        fill_keys(client)
        client.kv_put("config/bytes", b"\x00\xff")
        client.kv_put("config/gone", b"")
        client.kv_delete("config/gone")
        with client.lock("deploy", ttl=3600):
            yield Page(driver, cluster.page)


def findings(driver: webdriver.Chrome, axe: str) -> set[str]:
    """Run axe-core at each size and colour scheme. The result includes items that need manual review."""
    driver.execute_script(axe)
    problems = set()
    for width, scheme in product((WIDTH, 390), ("light", "dark")):
        resize(driver, width, HEIGHT, phone=width < WIDTH)
        media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        driver.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
        seen = run_axe(driver) and run_axe(driver)  # a re-render during one run can cause false findings
        problems |= {f"{width} {scheme} {problem}" for problem in seen}
    return problems


def run_axe(driver: webdriver.Chrome) -> set[str]:
    result = driver.execute_async_script("axe.run().then(arguments[0])")
    assert result["passes"]
    return {
        f"{rule['id']}: {node['html']}: {node['failureSummary']}"
        for rule in result["violations"] + result["incomplete"]
        for node in rule["nodes"]
    }


@pytest.mark.parametrize("view", VIEWS)
def test_view_is_accessible(page: Page, axe: str, view: str) -> None:
    page.open(view)
    page.wait_for_text(VIEWS[view])
    assert findings(page.driver, axe) == set()


def test_diff_and_token_dialog_are_accessible(page: Page, axe: str) -> None:
    page.open("keys/config/web/limits")
    page.wait_for_text("Changed at index")
    page.driver.find_element(By.TAG_NAME, "textarea").clear()
    page.click("Compare and save…")
    page.wait_for_text("Save it")
    assert findings(page.driver, axe) == set()
    page.click("Token")
    assert findings(page.driver, axe) == set()


def test_restore_dialog_is_accessible(page: Page, axe: str) -> None:
    page.open("keys/config/web/limits")
    page.open_dialog("Restore…")
    assert findings(page.driver, axe) == set()


def test_delete_confirmation_is_accessible(page: Page, axe: str) -> None:
    page.open("keys/config/web/")
    page.wait_for_text("limits")
    page.click("Delete directory…")
    page.wait_for_text("This deletes", where="dialog")
    assert findings(page.driver, axe) == set()


def test_offline_view_is_accessible(page: Page, axe: str) -> None:
    page.open("servers")
    page.wait_for_text("Elections")
    page.driver.set_network_conditions(offline=True, latency=0, throughput=0)
    try:
        page.wait_for_text("The agent has been unreachable", where="#state")
        assert findings(page.driver, axe) == set()
    finally:
        page.driver.delete_network_conditions()


def test_access_dialogs_are_accessible(page: Page, axe: str, tmp_path: Path) -> None:
    with dev(tmp_path / "dev") as cluster:
        cluster.bootstrap_acls()
        policy = cluster.put("/v1/acl/policy", {"Name": "app", "Rules": 'operator = "read"'})
        cluster.put("/v1/acl/role", {"Name": "team"})
        page = Page(page.driver, cluster.page)
        page.use_token(cluster.token)
        for view, button in (("access", "New token…"), ("access/role/team", "Edit…"), ("access/policy/app", "Edit…")):
            page.open(view)
            page.open_dialog(button)
            assert findings(page.driver, axe) == set()
        page.driver.find_element(By.CSS_SELECTOR, "dialog textarea").send_keys("\n")
        cluster.put(f"/v1/acl/policy/{policy['ID']}", {"Name": "app", "Rules": 'operator = "write"'})
        page.click("Save")
        page.wait_for_text("modified concurrently", where="dialog")
        # axe can't measure the contrast of a line that is scrolled half out of view.
        page.driver.execute_script("document.querySelector('dialog').scrollTop = 0")
        assert findings(page.driver, axe) == set()
