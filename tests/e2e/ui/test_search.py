"""Tests the search for services, nodes, keys and locks by a part of their name."""

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from coordd.client import Client
from tests.e2e.ui.browser import HOSTILE, DevCluster, Page
from tests.support.waiting import TIMEOUT_S

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]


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
