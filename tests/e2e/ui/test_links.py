"""What a view shows is in its address: going back leads to it, and so does the address in another window."""

import pytest
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from tests.e2e.ui.browser import Dev, Page, drawn
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]


REMOTE = {"Node": "elsewhere", "Address": "10.0.0.7"}


@pytest.fixture(scope="module", autouse=True)
def many(cluster: Dev) -> None:
    """More rows than are drawn at first."""
    for number in range(150):
        cluster.put("/v1/catalog/register", {**REMOTE, "Service": {"Service": f"many-{number:03}"}})


def check(cluster: Dev, name: str, status: str, service: str = "") -> None:
    shown = {"CheckID": name, "Name": name, "Status": status, "ServiceID": service}
    cluster.put("/v1/catalog/register", {**REMOTE, "Check": shown})


def names(page: Page) -> list[str]:
    return drawn(lambda: [one.text for one in page.driver.find_elements(By.CSS_SELECTOR, "td a")])


def top_row(page: Page) -> str:
    return str(page.driver.execute_script("return document.elementFromPoint(300, 1)?.closest('tbody')?.dataset.id"))


def test_filter_order_and_place_are_found_again(page: Page) -> None:
    page.open("services")
    page.sees("many-000")
    page.driver.find_element(By.CSS_SELECTOR, "main input[type=search]").send_keys("many")
    page.click("Service")
    page.click("Service")
    assert names(page)[:2] == ["many-149", "many-148"]
    page.click("Show more (50 left)")
    page.driver.execute_script("document.querySelector('[data-id=many-030]').scrollIntoView()")
    wait_for(lambda: "at=many-030" in page.driver.current_url, "the row in the address")
    there = page.driver.current_url

    drawn(lambda: page.driver.find_element(By.LINK_TEXT, "many-025").send_keys(Keys.ENTER))
    page.sees("Services / many-025")
    page.driver.back()
    wait_for(lambda: top_row(page) == "many-030", "the row where the view was left")
    assert names(page)[:2] == ["many-149", "many-148"]

    page.driver.get("about:blank")
    page.driver.get(there)
    wait_for(lambda: top_row(page) == "many-030", "the row that the address names")


def test_a_status_and_what_was_opened_are_found_again(page: Page) -> None:
    page.open("services")
    page.sees("1 critical")
    page.click("1 critical")
    assert names(page) == ["db"]
    wait_for(lambda: "status=critical" in page.driver.current_url, "the status in the address")
    page.driver.refresh()
    page.sees("1 critical")
    assert names(page) == ["db"]
    page.click("1 critical")
    assert len(names(page)) > 1

    page.open("services/web")
    page.sees("web")
    drawn(lambda: page.driver.find_element(By.TAG_NAME, "summary").send_keys(Keys.ENTER))
    page.sees("Service 'web' check")
    wait_for(lambda: "open=" in page.driver.current_url, "the instance in the address")
    page.driver.refresh()
    page.sees("Service 'web' check")
    drawn(lambda: page.driver.find_element(By.TAG_NAME, "summary").send_keys(Keys.ENTER))
    wait_for(lambda: "open=" not in page.driver.current_url, "the instance to leave the address")
    page.open("services/db")
    page.sees("Service 'db' check")
    drawn(lambda: page.driver.find_element(By.TAG_NAME, "summary").send_keys(Keys.ENTER))
    wait_for(lambda: "closed=" in page.driver.current_url, "the instance in the address")
    page.driver.refresh()
    page.sees("critical")
    assert "Service 'db' check" not in page.text()


def test_keys_that_begin_so_are_found_again(page: Page) -> None:
    page.open("keys?begin=conf")
    page.sees("config/")
    assert names(page) == ["config/"]
    page.driver.find_element(By.CSS_SELECTOR, "main input[type=search]").send_keys(Keys.CONTROL, "a", Keys.BACKSPACE)
    wait_for(lambda: len(names(page)) > 1, "all keys")


def test_what_a_view_still_notes_in_the_address_does_not_lead_back_to_it(page: Page) -> None:
    """The browser tells of a new address a moment later."""
    page.open("nodes")
    page.sees("elsewhere")
    page.driver.execute_script(
        "dispatchEvent(new Event('scroll')); location.hash = '#/services'; dispatchEvent(new Event('pagehide'))"
    )
    assert page.driver.current_url.endswith("#/services")


def test_a_click_counts_although_the_row_has_got_another_place(page: Page, cluster: Dev) -> None:
    page.open("services")
    page.sees("1 critical", "many-070")
    target = page.driver.find_element(By.LINK_TEXT, "many-070")
    page.driver.execute_script("arguments[0].scrollIntoView({block: 'center'})", target)
    ActionChains(page.driver).move_to_element(target).click_and_hold().perform()
    check(cluster, "http", "critical", "many-070")
    page.sees("2 critical")
    ActionChains(page.driver).release().perform()
    page.sees("Services / many-070")
    page.go("services")
    wait_for(lambda: names(page)[:2] == ["db", "many-070"], "what is not well to stand first")
    check(cluster, "http", "passing", "many-070")
    page.sees("1 critical")


def test_a_list_follows_again_once_the_button_is_released(page: Page, cluster: Dev) -> None:
    """Also if no click has come of it."""
    page.open("services")
    page.sees("1 critical")
    heading = page.driver.find_element(By.TAG_NAME, "h1")
    ActionChains(page.driver).click_and_hold(heading).perform()
    check(cluster, "http", "critical", "many-080")
    page.sees("2 critical")
    assert "many-080" not in names(page)[:2]
    ActionChains(page.driver).release().perform()
    wait_for(lambda: names(page)[:2] == ["db", "many-080"], "what is not well to stand first")
    check(cluster, "http", "passing", "many-080")


def test_failing_checks_come_first(page: Page, cluster: Dev) -> None:
    for name, status in (("a", "passing"), ("b", "warning"), ("c", "critical")):
        check(cluster, name, status)
    page.open("nodes/elsewhere")
    page.sees("critical")
    assert page.text("main > section > table:first-child td:first-child").split() == ["c", "b", "a"]


def test_the_clusters_name_and_the_addresses_of_servers(page: Page) -> None:
    page.open("servers")
    page.sees("dc1", where="header")
    page.sees("127.0.0.1:")
