"""Tests the timeline view. The stub's first page is empty, as if the token could not see the latest events."""

import json
import re

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from tests.e2e.ui.browser import HOSTILE, DevCluster, Page
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]

ROWS = [
    {
        "Time": f"2026-01-01T10:{59 - number // 4:02}:07Z",
        "Index": 900 - number,
        "Kind": "check",
        "Name": f"check-{number:03}",
        "What": "critical" if number % 2 else "passing",
        "Node": "dev",
        "Service": "web" if number % 2 else "db",
        "Text": HOSTILE,
        "By": f"team-{number % 3}",
        "Accessor": "accessor",
    }
    for number in range(150)
]
FETCH_STUB = """
const [rows, ask] = [JSON.parse(arguments[0]), fetch];
window.fetch = async (path, options) => {
  if (!path.includes("/v1/coordd/timeline")) return ask(path, options);
  const asked = new URLSearchParams(path.split("?")[1]);
  if (asked.has("index")) return new Promise(() => {});
  const found = rows.filter((one) => !asked.has("service") || one.Service === asked.get("service"))
    .filter((one) => !asked.has("by") || one.By === asked.get("by"));
  if (!asked.has("after")) return Response.json({ Rows: [], Next: "0" }, { headers: { "X-Consul-Index": "7" } });
  const first = Number(asked.get("after"));
  const end = first + Number(asked.get("limit"));
  const page = { Rows: found.slice(first, end), Next: end < found.length ? String(end) : "" };
  return Response.json(page, { headers: { "X-Consul-Index": "7" } });
};
"""


def test_timeline_pages_and_filters_by_service(page: Page) -> None:
    page.open("services")
    page.wait_for_text("web")
    page.driver.execute_script(FETCH_STUB, json.dumps(ROWS))
    page.driver.find_element(By.LINK_TEXT, "Timeline").click()
    page.wait_for_text("check-000", "check-099", HOSTILE, "Show older")
    assert page.driver.current_url.endswith("#/timeline")
    assert "check-100" not in page.text()
    page.click("Show older")
    page.wait_for_text("check-000", "check-149")
    wait_for(lambda: "Show older" not in page.text(), "nothing older to be offered")

    page.go("services/web")
    page.wait_for_text("Services / web")
    page.driver.find_element(By.LINK_TEXT, "Show timeline").click()
    page.wait_for_text("check-001", "critical")
    assert page.driver.current_url.endswith("#/timeline?service=web")
    assert "check-000" not in page.text()
    page.driver.find_element(By.CSS_SELECTOR, "main form input").send_keys(Keys.CONTROL, "a", Keys.BACKSPACE)
    page.driver.switch_to.active_element.send_keys("db", Keys.ENTER)
    page.wait_for_text("check-000", "passing")
    assert "check-001" not in page.text()
    wait_for(lambda: "service=db" in page.driver.current_url, "the service in the address")

    page.go("services")
    page.go("timeline?by=team-1")
    page.wait_for_text("check-001", "check-004", "team-1")
    assert "team-0" not in page.text()


def _add_events(cluster: DevCluster, node: str, count: int) -> None:
    services = ({"ID": f"{node}-{number:04}", "Service": node} for number in range(count))
    for service in services:
        cluster.put("/v1/catalog/register", {"Node": node, "Address": "10.0.0.9", "Service": service})


def _reopen(page: Page, parameter: str) -> None:
    """Open the page's address as a colleague would, once it has this parameter."""
    wait_for(lambda: f"{parameter}=" in page.driver.current_url, f"{parameter} in the address")
    page.open(page.driver.current_url.partition("#/")[2])


def test_link_to_a_filtered_or_older_part_opens_those_rows(page: Page, cluster: DevCluster) -> None:
    _add_events(cluster, "early", 1)
    cluster.coordctl("maint", "--node", "early", "--enable", "--reason", "new disk")
    _add_events(cluster, "busy", 700)
    page.open("timeline")
    page.wait_for_text("busy-0699")
    page.driver.find_element(By.CSS_SELECTOR, "main input[type=search]").send_keys("drained")
    page.wait_for_text("new disk")
    _reopen(page, "filter")
    page.wait_for_text("new disk")

    page.open("timeline")
    for shown in ("busy-0600", "busy-0500"):
        page.wait_for_text(shown, "Show older")
        page.click("Show older")
    page.wait_for_text("busy-0400")
    _add_events(cluster, "later", 150)
    _reopen(page, "oldest")
    page.wait_for_text("later-0149", "busy-0400")
    assert "busy-0399" not in page.text()

    row = "document.querySelector('[data-id*=busy-0450]')"
    page.driver.execute_script(f"{row}.scrollIntoView()")
    wait_for(lambda: "busy-045" in page.driver.current_url, "the top row in the address")
    page.open("timeline?" + re.findall(r"\bat=[^&]+", page.driver.current_url)[0])
    top = f"return {row}?.getBoundingClientRect().top ?? 9999"
    wait_for(lambda: abs(page.driver.execute_script(top)) < 100, "the row at the top")

    page.open("timeline?oldest=gone")
    page.wait_for_text("no longer in the timeline", "later-0149")


def test_filter_matches_the_times_that_are_shown(page: Page) -> None:
    page.driver.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Kolkata"})
    page.open("timeline?service=db")
    page.wait_for_text("registered")
    page.open(f"timeline?service=db&filter={page.text('main time').splitlines()[0][-8:]}")
    page.wait_for_text("registered")


def test_failed_read_leaves_no_rows_of_the_previous_subject(page: Page) -> None:
    page.open("timeline?service=db")
    page.wait_for_text("registered")
    page.driver.execute_script("window.fetch = async () => new Response('broken', { status: 500 })")
    page.driver.find_element(By.CSS_SELECTOR, "main form input").send_keys("x", Keys.ENTER)
    page.wait_for_text("broken", where="body")
    assert "registered" not in page.text()
