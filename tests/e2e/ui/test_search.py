"""Tests the search for everything by a part of its name."""

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from coordd.client import Client
from tests.e2e.ui.browser import HOSTILE, DevCluster, Page
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]
HOLD_KEY_SEARCHES = """
const [ask, { promise, resolve }] = [fetch, Promise.withResolvers()];
window.release = resolve;
window.fetch = async (path, options) => (path.includes("containing=") && (await promise), ask(path, options));
"""


def test_search_by_name_works_with_the_keyboard_alone(page: Page, cluster: DevCluster) -> None:
    cluster.coordctl("services", "register", "billing-web", "--port", "1")
    cluster.coordctl("kv", "put", "config/BILLING/limit", "1")
    cluster.put("/v1/catalog/register", {"Node": "billing-host", "Address": "10.0.0.7"})
    with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client, client.lock("nightly-billing", ttl=3600):
        page.open("servers")
        page.wait_for_text("leader")
        page.driver.switch_to.active_element.send_keys(Keys.CONTROL, "k")
        page.driver.switch_to.active_element.send_keys("billing")
        page.wait_for_text(
            "Services (1)", "billing-web", "Nodes (1)", "billing-host", "10.0.0.7", "Locks (1)", "nightly-billing"
        )
        page.wait_for_text("Keys", "config/BILLING/")
        assert "for=" in page.driver.current_url
        page.driver.switch_to.active_element.send_keys(Keys.ENTER)
        page.wait_for_text("Services / billing-web")
        assert page.driver.find_element(By.ID, "search").get_property("value") == ""
        page.driver.back()
        page.wait_for_text("Services (1)", "billing-web", "config/BILLING/")


def test_search_results_escape_html(page: Page) -> None:
    page.open("search")
    page.wait_for_text("Type part of a name.")
    page.driver.find_element(By.ID, "search").send_keys("onerror")
    page.wait_for_text("Keys", HOSTILE)
    page.driver.find_element(By.ID, "search").send_keys("nothing has this")
    page.wait_for_text("No matches")


def test_search_finds_instance_ids_tags_and_servers(page: Page, cluster: DevCluster) -> None:
    cluster.coordctl("services", "register", "mail", "--id", "Smtp.7(a)", "--port", "25", "--tag", "canary")
    page.open("search?for=canar")
    page.wait_for_text("Services (1)", "mail", "canary")
    page.open("search?for=smtp.7(")
    page.wait_for_text("Instances (1)", "Smtp.7(a)")
    page.driver.find_element(By.ID, "search").send_keys(Keys.ENTER)
    page.wait_for_text("Services / mail", "Smtp.7(a)")
    (server,) = cluster.request("GET", "/v1/coordd/servers")["Servers"]
    page.open(f"search?for={server['Address']}")
    page.wait_for_text("Servers (1)", server["Name"])


def test_enter_opens_a_result_of_the_text_that_was_typed_last(page: Page, cluster: DevCluster) -> None:
    for key in ("item-1877", "item-18777"):
        cluster.coordctl("kv", "put", key, f"value of {key}.")
    page.open("search?for=item-1877")
    page.wait_for_text("Keys", "item-18777")
    page.driver.execute_script(HOLD_KEY_SEARCHES)
    page.driver.find_element(By.ID, "search").send_keys("7", Keys.ENTER)
    page.wait_for_text("Searching…")
    assert "No matches" not in page.text()
    page.driver.execute_script("release()")
    wait_for(lambda: page.driver.current_url.endswith("#/keys/item-18777"), "the key's page")


def test_search_follows_changes_of_health(page: Page, cluster: DevCluster) -> None:
    cluster.coordctl("services", "register", "payments", "--port", "1", "--ttl", "1h")
    cluster.coordctl("checks", "pass", "service:payments")
    page.open("search?for=payments")
    page.wait_for_text("payments", "passing")
    cluster.coordctl("checks", "fail", "service:payments")
    page.wait_for_text("payments", "critical")
