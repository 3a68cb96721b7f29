"""Tests the timeline view with a stubbed API.

The stub's first page is empty, as if the token could not see the latest events.
"""

import json

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from tests.e2e.ui.browser import HOSTILE, Page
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
fetch = async (path, options) => {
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
