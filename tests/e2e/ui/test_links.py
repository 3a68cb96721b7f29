"""Tests that the URL holds the state of a view, so that the back button and shared links restore it."""

import pytest
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from tests.e2e.ui.browser import HOSTILE, DevCluster, Page, retry_stale
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]


REMOTE = {"Node": "elsewhere", "Address": "10.0.0.7"}


@pytest.fixture(scope="module", autouse=True)
def many(cluster: DevCluster) -> None:
    """Register more services than the UI renders at first."""
    for number in range(150):
        cluster.put("/v1/catalog/register", {**REMOTE, "Service": {"Service": f"many-{number:03}"}})


def check(cluster: DevCluster, name: str, status: str, service: str = "") -> None:
    definition = {"CheckID": name, "Name": name, "Status": status, "ServiceID": service}
    cluster.put("/v1/catalog/register", {**REMOTE, "Check": definition})


def names(page: Page) -> list[str]:
    return retry_stale(lambda: [link.text for link in page.driver.find_elements(By.CSS_SELECTOR, "td a")])


def top_row(page: Page) -> str:
    return str(page.driver.execute_script("return document.elementFromPoint(300, 1)?.closest('tbody')?.dataset.id"))


def test_url_restores_filter_order_and_scroll_position(page: Page) -> None:
    page.open("services")
    page.wait_for_text("many-000")
    page.driver.find_element(By.CSS_SELECTOR, "main input[type=search]").send_keys("many")
    page.click("Service")
    page.click("Service")
    assert names(page)[:2] == ["many-149", "many-148"]
    page.click("Show more (50 left)")
    page.driver.execute_script("document.querySelector('[data-id=many-030]').scrollIntoView()")
    wait_for(lambda: "at=many-030" in page.driver.current_url, "the row in the URL")
    url = page.driver.current_url

    retry_stale(lambda: page.driver.find_element(By.LINK_TEXT, "many-025").send_keys(Keys.ENTER))
    page.wait_for_text("Services / many-025")
    page.driver.back()
    wait_for(lambda: top_row(page) == "many-030", "the row where the view was left")
    assert names(page)[:2] == ["many-149", "many-148"]

    page.driver.get("about:blank")
    page.driver.get(url)
    wait_for(lambda: top_row(page) == "many-030", "the row that the address names")


def test_url_restores_status_filter_and_expanded_rows(page: Page) -> None:
    page.open("services")
    page.wait_for_text("1 critical")
    page.click("1 critical")
    assert names(page) == ["db"]
    wait_for(lambda: "status=critical" in page.driver.current_url, "the status in the URL")
    page.driver.refresh()
    page.wait_for_text("1 critical")
    assert names(page) == ["db"]
    page.click("1 critical")
    assert len(names(page)) > 1

    page.open("services/web")
    page.wait_for_text("web")
    retry_stale(lambda: page.driver.find_element(By.CSS_SELECTOR, "main summary").send_keys(Keys.ENTER))
    page.wait_for_text("Service 'web' check")
    wait_for(lambda: "open=" in page.driver.current_url, "the instance in the URL")
    page.driver.refresh()
    page.wait_for_text("Service 'web' check")
    retry_stale(lambda: page.driver.find_element(By.CSS_SELECTOR, "main summary").send_keys(Keys.ENTER))
    wait_for(lambda: "open=" not in page.driver.current_url, "the instance to leave the address")
    page.open("services/db")
    page.wait_for_text("Service 'db' check")
    retry_stale(lambda: page.driver.find_element(By.CSS_SELECTOR, "main summary").send_keys(Keys.ENTER))
    wait_for(lambda: "closed=" in page.driver.current_url, "the instance in the URL")
    page.driver.refresh()
    page.wait_for_text("critical")
    assert "Service 'db' check" not in page.text()


def test_url_restores_the_key_prefix_filter(page: Page) -> None:
    page.open("keys?begin=conf")
    page.wait_for_text("config/")
    assert names(page) == ["config/"]
    page.driver.find_element(By.CSS_SELECTOR, "main input[type=search]").send_keys(Keys.CONTROL, "a", Keys.BACKSPACE)
    wait_for(lambda: len(names(page)) > 1, "all keys")


def test_unknown_address_says_so_and_released_addresses_show_their_view(page: Page) -> None:
    for fragment, title in (
        ("", "Services"),
        ("#/", "Services"),
        ("#/?status=critical", "Services"),
        ("#nodes", "Nodes"),
        ("#/timeline", "Timeline"),
        ("#/happened?service=web", "Timeline"),
    ):
        page.driver.get("about:blank")
        page.driver.get(page.address + fragment)
        assert page.text("h1") == page.text("nav [aria-current]") == title
    assert page.driver.find_element(By.CSS_SELECTOR, "main form input").get_property("value") == "web"
    for view in ("constructor", HOSTILE, "searches"):
        page.open(view)
        page.wait_for_text("Page not found", f"#/{view}")
        assert page.text("nav [aria-current]") == ""
    page.driver.find_element(By.ID, "search").send_keys("w")
    page.wait_for_text("Search", "web")
    page.driver.back()
    page.wait_for_text("Page not found")
    page.driver.find_element(By.LINK_TEXT, "Show services").click()
    page.wait_for_text("many-000")


def test_late_url_update_does_not_undo_navigation(page: Page) -> None:
    """The browser reports a new URL asynchronously."""
    page.open("nodes")
    page.wait_for_text("elsewhere")
    page.driver.execute_script(
        "dispatchEvent(new Event('scroll')); location.hash = '#/services'; dispatchEvent(new Event('pagehide'))"
    )
    assert page.driver.current_url.endswith("#/services")


def test_click_hits_a_row_that_is_reordered_meanwhile(page: Page, cluster: DevCluster) -> None:
    page.open("services")
    page.wait_for_text("1 critical", "many-070")
    target = page.driver.find_element(By.LINK_TEXT, "many-070")
    page.driver.execute_script("arguments[0].scrollIntoView({block: 'center'})", target)
    ActionChains(page.driver).move_to_element(target).click_and_hold().perform()
    check(cluster, "http", "critical", "many-070")
    page.wait_for_text("2 critical")
    ActionChains(page.driver).release().perform()
    page.wait_for_text("Services / many-070")
    page.go("services")
    wait_for(lambda: names(page)[:2] == ["db", "many-070"], "unhealthy services to come first")
    check(cluster, "http", "passing", "many-070")
    page.wait_for_text("1 critical")


def test_list_is_reordered_once_the_mouse_button_is_released(page: Page, cluster: DevCluster) -> None:
    """The pointer is pressed on a heading, so that releasing it clicks no control."""
    page.open("services")
    page.wait_for_text("1 critical")
    heading = page.driver.find_element(By.TAG_NAME, "h1")
    ActionChains(page.driver).click_and_hold(heading).perform()
    check(cluster, "http", "critical", "many-080")
    page.wait_for_text("2 critical")
    assert "many-080" not in names(page)[:2]
    ActionChains(page.driver).release().perform()
    wait_for(lambda: names(page)[:2] == ["db", "many-080"], "unhealthy services to come first")
    check(cluster, "http", "passing", "many-080")


def test_failing_checks_come_first(page: Page, cluster: DevCluster) -> None:
    for name, status in (("a", "passing"), ("b", "warning"), ("c", "critical")):
        check(cluster, name, status)
    page.open("nodes/elsewhere")
    page.wait_for_text("critical")
    assert page.text("main > section > table:first-of-type td:first-child").split() == ["c", "b", "a"]


def test_servers_view_shows_the_cluster_name_and_addresses(page: Page) -> None:
    page.open("servers")
    page.wait_for_text("dc1", where="header")
    page.wait_for_text("127.0.0.1:")
