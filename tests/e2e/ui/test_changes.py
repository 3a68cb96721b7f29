"""Tests changes made in the web UI, which asks for confirmation and preserves concurrent writes."""

import json
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.select import Select

from coordd.client import Client
from tests.e2e.ui.browser import HOSTILE, DevCluster, Page, dev, resize, retry_stale
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]


def test_prefix_is_deleted_except_for_later_writes(page: Page, cluster: DevCluster) -> None:
    for key in ("old/a", "old/b/c", "old/d", "older"):
        cluster.coordctl("kv", "put", key, "1")
    page.open("keys/old/")
    page.wait_for_text("b/", "d")
    page.click("Delete directory…")
    page.wait_for_text("This deletes 3 keys in old/", where="dialog")
    page.driver.switch_to.active_element.send_keys(Keys.ESCAPE)
    wait_for(lambda: not page.text("dialog"), "the dialog to close")
    assert page.driver.switch_to.active_element.text == "Delete directory…"

    page.driver.switch_to.active_element.send_keys(Keys.ENTER)
    page.wait_for_text("This deletes 3 keys in old/", where="dialog")
    cluster.coordctl("kv", "put", "old/new", "1")
    page.click("Delete 3 keys")
    page.wait_for_text("Kept 1 key written in the meantime")
    assert cluster.coordctl("kv", "list", "old", "--output", "json").count('"key"') == 2


def test_editor_sets_keeps_and_removes_a_ttl(page: Page, cluster: DevCluster) -> None:
    def save(choice: str, *preview: str, ttl: str = "", typed: str = "") -> None:
        Select(page.driver.find_element(By.CSS_SELECTOR, "main select")).select_by_visible_text(choice)
        if ttl:
            page.driver.find_element(By.CSS_SELECTOR, "[aria-label=TTL]").send_keys(ttl)
        page.driver.find_element(By.TAG_NAME, "textarea").send_keys(typed)
        page.click("Compare and save…")
        page.wait_for_text("Save it", *preview)
        page.click("Save it")
        page.wait_for_text("Saved.")

    with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client:
        client.kv_put("muted", "a", flags=7)
        page.open("keys/muted")
        page.wait_for_text("Changed at index")
        save("Expire after…", "deleted after 1h", ttl="1h")
        page.wait_for_text("Expires at")

        client.kv_put("muted", "a", flags=7, ttl=86_400)  # a renewal, which wakes no watcher
        save("Keep the expiry", typed="b")
        pair = client.kv_get("muted")
        assert pair
        assert (pair.value, pair.flags) == (b"ab", 7)
        assert (client.kv_ttl("muted") or 0) > 7200

        wait_for(lambda: f"index {pair.modify_index}" in page.text(), "the editor to see the write")
        save("Make permanent", "It will become permanent")
        assert client.kv_ttl("muted") is None


def test_key_that_expires_during_an_edit_does_not_return_as_permanent(page: Page, cluster: DevCluster) -> None:
    with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client:
        client.kv_put("brief", "a", ttl=3600)
        page.open("keys/brief")
        page.wait_for_text("Expires at")
        page.driver.find_element(By.TAG_NAME, "textarea").send_keys("b")
        client.kv_delete("brief")
        page.wait_for_text("was deleted or has expired")
        page.click("Compare and save…")
        page.wait_for_text("Invalid TTL")
        assert client.kv_get("brief") is None


def test_lock_release_requires_a_reason(page: Page, cluster: DevCluster) -> None:
    with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client:
        lock = client.lock("stuck", ttl=3600)
        lock.acquire()
        page.open("locks")
        page.wait_for_text("stuck")
        page.click("Release…")
        page.wait_for_text("takes the lock stuck from", where="dialog")
        page.click("Release the lock")
        assert page.text("dialog"), "a reason is needed"
        page.driver.switch_to.active_element.send_keys("its host is gone", Keys.ENTER)
        page.wait_for_text("stuck was taken from its holder")
        assert "its host is gone" in cluster.coordctl("lock", "info", "stuck", "--output", "json")


def test_tokens_are_created_explained_and_deleted(driver: webdriver.Chrome, tmp_path: Path) -> None:
    with dev(tmp_path / "dev") as cluster:
        page = Page(driver, cluster.page)
        page.open("access")
        page.wait_for_text("Access control is off")
        text = page.text()
        assert text.index("acl default allow") < text.index("acl bootstrap") < text.index("acl default deny")
        page.go("services")
        page.wait_for_text("coordctl services register")
        page.wait_for_text("All healthy", where="#status")
        page.go("servers")
        page.wait_for_text("Single server: no fault tolerance")
        management = json.loads(cluster.coordctl("--output", "json", "acl", "bootstrap"))["secret"]
        page.open("access")
        page.wait_for_text("requires a token", where="dialog")
        driver.switch_to.active_element.send_keys(management, Keys.ENTER)
        page.wait_for_text("Bootstrap Token", "global-management")

        page.open_dialog("New policy…")
        driver.switch_to.active_element.send_keys("visitor", Keys.TAB, 'key_prefix "app/" { policy = "read" }')
        page.click("Create")
        page.wait_for_text("visitor")
        page.open_dialog("New token…")
        driver.switch_to.active_element.send_keys(HOSTILE)
        driver.find_element(By.CSS_SELECTOR, "dialog [value=visitor]").click()
        page.click("Create")
        page.wait_for_text("Save its secret now", where="dialog")
        secret = driver.switch_to.active_element.get_property("value")
        page.click("Done")
        cluster.coordctl("kv", "list", "app", token=str(secret))

        page.wait_for_text(HOSTILE)
        driver.find_element(By.LINK_TEXT, HOSTILE).click()
        page.wait_for_text("Policies: visitor", "Check a permission")
        driver.find_element(By.CSS_SELECTOR, "main form input").send_keys("key:app/config", Keys.ENTER)
        page.wait_for_text('Yes: key_prefix "app/" = read, by policy visitor')
        wait_for(lambda: "on=key" in driver.current_url, "the permission check in the URL")
        page.open_dialog("Delete…")
        page.click("Delete it")
        page.wait_for_text("Bootstrap Token")
        assert HOSTILE not in page.text()


def test_invalid_json_is_reported_before_saving(page: Page, cluster: DevCluster) -> None:
    cluster.coordctl("kv", "put", "config/json", '{"a": 1}')
    page.open("keys/config/json")
    page.wait_for_text("Changed at index")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys(Keys.CONTROL, Keys.END)
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys(Keys.BACKSPACE)
    page.click("Compare and save…")
    page.wait_for_text("This was valid JSON, and is not any more")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys("}")
    page.click("Cancel")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys(" ")
    page.click("Compare and save…")
    page.wait_for_text("Save it")
    assert "valid JSON" not in page.text()
    page.click("Save it")
    page.wait_for_text("Saved.")


def test_copied_address_is_the_current_one(page: Page, cluster: DevCluster) -> None:
    node = {"Node": "copied", "Address": "10.0.0.7"}
    cluster.put("/v1/catalog/register", node)
    page.open("nodes?filter=copied")
    page.wait_for_text("10.0.0.7")
    page.driver.execute_script("navigator.clipboard.writeText = async (text) => { window.copied = text }")
    cluster.put("/v1/catalog/register", node | {"Address": "10.0.0.8"})
    page.wait_for_text("10.0.0.8")
    retry_stale(lambda: page.driver.find_element(By.CSS_SELECTOR, ".copy").send_keys(Keys.ENTER))
    wait_for(lambda: page.driver.execute_script("return window.copied") == "10.0.0.8", "the address")


def test_touch_targets_are_large_enough(page: Page) -> None:
    resize(page.driver, 390, 780, phone=True)
    try:
        for view in ("services", "nodes/dev", "keys", "locks"):
            page.open(view)
            page.wait_for_text("dev" if view == "nodes/dev" else view.capitalize())
            low = page.driver.execute_script(
                "return [...document.querySelectorAll('button, input, nav a, td:first-child a, summary')]"
                ".filter((one) => one.checkVisibility() && one.getBoundingClientRect().height < 39.5)"
                ".map((one) => one.outerHTML)"
            )
            assert low == []
    finally:
        page.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
