"""What the page changes: it asks first, and spares what came meanwhile."""

import json
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from coordd.client import Client
from tests.e2e.ui.browser import HOSTILE, Dev, Page, dev, drawn, resize
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]


def test_prefix_is_deleted_except_for_later_writes(page: Page, cluster: Dev) -> None:
    for key in ("old/a", "old/b/c", "old/d", "older"):
        cluster.coordctl("kv", "put", key, "1")
    page.open("keys/old/")
    page.sees("b/", "d")
    page.click("Delete directory…")
    page.sees("This deletes 3 keys in old/", where="dialog")
    page.driver.switch_to.active_element.send_keys(Keys.ESCAPE)
    wait_for(lambda: not page.text("dialog"), "the question to go")
    assert page.driver.switch_to.active_element.text == "Delete directory…"

    page.driver.switch_to.active_element.send_keys(Keys.ENTER)
    page.sees("This deletes 3 keys in old/", where="dialog")
    cluster.coordctl("kv", "put", "old/new", "1")
    page.click("Delete 3 keys")
    page.sees("Kept 1 key written in the meantime")
    assert cluster.coordctl("kv", "list", "old", "--output", "json").count('"key"') == 2


def test_a_lock_is_freed_with_a_reason(page: Page, cluster: Dev) -> None:
    with Client(agent=cluster.agent, timeout=60) as client:
        lock = client.lock("stuck", ttl=3600)
        lock.acquire()
        page.open("locks")
        page.sees("stuck")
        page.click("Release…")
        page.sees("takes the lock stuck from", where="dialog")
        page.click("Release the lock")
        assert page.text("dialog"), "a reason is needed"
        page.driver.switch_to.active_element.send_keys("its host is gone", Keys.ENTER)
        page.sees("stuck was taken from its holder")
        assert "its host is gone" in cluster.coordctl("lock", "info", "stuck", "--output", "json")


def test_tokens_are_made_and_say_why_they_may(driver: webdriver.Chrome, tmp_path: Path) -> None:
    with dev(tmp_path / "dev") as cluster:
        page = Page(driver, cluster.page)
        page.open("access")
        page.sees("Access control is off")
        told = page.text()
        assert told.index("acl default allow") < told.index("acl bootstrap") < told.index("acl default deny")
        page.go("services")
        page.sees("All healthy", "coordctl services register")
        page.go("servers")
        page.sees("Single server: no fault tolerance")
        management = json.loads(cluster.coordctl("--output", "json", "acl", "bootstrap"))["secret"]
        page.open("access")
        page.sees("requires a token", where="dialog")
        driver.switch_to.active_element.send_keys(management, Keys.ENTER)
        page.sees("Bootstrap Token", "global-management")

        page.click("New policy…")
        driver.switch_to.active_element.send_keys("visitor", Keys.TAB, 'key_prefix "app/" { policy = "read" }')
        page.click("Create")
        page.sees("visitor")
        page.click("New token…")
        driver.switch_to.active_element.send_keys(HOSTILE)
        driver.find_element(By.CSS_SELECTOR, "dialog [value=visitor]").click()
        page.click("Create")
        page.sees("Save its secret now", where="dialog")
        secret = driver.switch_to.active_element.get_property("value")
        page.click("Done")
        cluster.coordctl("kv", "list", "app", token=str(secret))

        page.sees(HOSTILE)
        driver.find_element(By.LINK_TEXT, HOSTILE).click()
        page.sees("Policies: visitor", "Check a permission")
        driver.find_element(By.CSS_SELECTOR, "main form input").send_keys("key:app/config", Keys.ENTER)
        page.sees('Yes: key_prefix "app/" = read, by policy visitor')
        wait_for(lambda: "on=key" in driver.current_url, "the question in the address")
        page.click("Delete…")
        page.click("Delete it")
        page.sees("Bootstrap Token")
        assert HOSTILE not in page.text()


def test_invalid_json_is_reported_before_saving(page: Page, cluster: Dev) -> None:
    cluster.coordctl("kv", "put", "config/json", '{"a": 1}')
    page.open("keys/config/json")
    page.sees("Changed at index")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys(Keys.CONTROL, Keys.END, Keys.BACKSPACE)
    page.click("Compare and save…")
    page.sees("This was valid JSON, and is not any more")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys("}")
    page.click("Cancel")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys(" ")
    page.click("Compare and save…")
    page.sees("Save it")
    assert "valid JSON" not in page.text()
    page.click("Save it")
    page.sees("Saved.")


def test_copied_address_is_the_current_one(page: Page, cluster: Dev) -> None:
    node = {"Node": "copied", "Address": "10.0.0.7"}
    cluster.put("/v1/catalog/register", node)
    page.open("nodes?filter=copied")
    page.sees("10.0.0.7")
    page.driver.execute_script("navigator.clipboard.writeText = async (text) => { window.copied = text }")
    cluster.put("/v1/catalog/register", node | {"Address": "10.0.0.8"})
    page.sees("10.0.0.8")
    drawn(lambda: page.driver.find_element(By.CSS_SELECTOR, ".copy").send_keys(Keys.ENTER))
    wait_for(lambda: page.driver.execute_script("return window.copied") == "10.0.0.8", "the address")


def test_targets_are_large_enough_for_a_thumb(page: Page) -> None:
    resize(page.driver, 390, 780, phone=True)
    try:
        for view in ("services", "nodes/dev", "keys", "locks"):
            page.open(view)
            page.sees("dev" if view == "nodes/dev" else view.capitalize())
            low = page.driver.execute_script(
                "return [...document.querySelectorAll('button, input, nav a, td:first-child a, summary')]"
                ".filter((one) => one.checkVisibility() && one.getBoundingClientRect().height < 39.5)"
                ".map((one) => one.outerHTML)"
            )
            assert low == []
    finally:
        page.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
