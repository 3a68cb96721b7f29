"""Each view, an edit, a token that may see little, and a lost connection, as a person meets them."""

import json
import re
import socket
import subprocess
import urllib.request
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest
from selenium import webdriver
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement

from coordd.client import Client
from tests.e2e.ui.browser import HOSTILE, Dev, Page, dev, drawn
from tests.support.ports import own_ports
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]

DOCS = Path(__file__).parents[3] / "docs" / "web-ui.md"


def test_each_view(page: Page) -> None:
    page.open("services")
    page.sees("web", "passing", "db", "critical", "v1")
    page.open("services/web")
    page.sees("web", "dev", "127.0.0.1:80")
    page.open("nodes")
    page.sees("dev", "127.0.0.1")
    page.open("nodes/dev")
    page.sees("Serf Health Status", "Service 'db' check")
    assert HOSTILE not in page.text()
    drawn(lambda: page.driver.find_element(By.XPATH, "//summary[normalize-space()='web']").click())
    page.sees("Service 'web' check", HOSTILE)
    page.open("keys")
    page.sees("config/", HOSTILE)
    page.open("locks")
    page.sees("Locks", "Sessions")
    page.open("servers")
    page.sees("leader", "healthy", "Writes per second", "Write latency", "Elections")


def test_joined_datacenters_are_listed_below_the_servers(page: Page, cluster: Dev, tmp_path: Path) -> None:
    invitation, prefix = tmp_path / "invitation", f"{HOSTILE}joined/"
    page.open("servers")
    page.sees("leader")
    assert "Joined datacenters" not in page.text()
    with dev(tmp_path / "dc2", "--datacenter", "dc2") as there:
        there.coordctl("operator", "history", "on")
        there.coordctl("datacenter", "invite", "--out", str(invitation))
        cluster.coordctl("datacenter", "join", str(invitation))
        cluster.coordctl("kv", "follow", prefix, "--from", "dc2")
        try:
            page.sees("Joined datacenters", "dc2", "reachable", prefix, "follows")
        finally:
            cluster.coordctl("kv", "unfollow", prefix)
            cluster.coordctl("datacenter", "leave", "dc2")


@pytest.mark.needs("nginx")
def test_ui_works_below_a_proxy_path(page: Page, cluster: Dev, tmp_path: Path) -> None:
    """As docs/web-ui.md configures nginx."""
    shown = re.search(r"```nginx\n(.*?)```", DOCS.read_text(encoding="utf-8"), re.DOTALL)
    assert shown is not None
    (port,) = own_ports(1)
    location = shown[1].replace("127.0.0.1:8500", urlsplit(cluster.page).netloc)
    paths = "".join(f"{one}_temp_path {tmp_path};" for one in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (tmp_path / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {tmp_path}/pid; events {{}}\n"
        f"http {{ access_log off; {paths} server {{ listen 127.0.0.1:{port};\n{location}}} }}"
    )
    with subprocess.Popen(["nginx", "-e", str(tmp_path / "log"), "-c", str(tmp_path / "nginx.conf")]) as nginx:
        try:
            wait_for(lambda: answers(port), "nginx")
            below = Page(page.driver, f"http://127.0.0.1:{port}/coordd/")
            below.open("services/web")
            below.sees("web", "dev", "127.0.0.1:80")
            below.open("keys/config/below")
            below.sees("There is no such key yet")
            below.driver.find_element(By.TAG_NAME, "textarea").send_keys("a path")
            below.click("Compare and save…")
            below.click("Save it")
            below.sees("Saved.")
        finally:
            nginx.terminate()


def answers(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 1):
        return True
    return False


def test_what_changes_is_seen_without_a_reload(page: Page, cluster: Dev) -> None:
    page.open("services")
    page.sees("web")
    cluster.coordctl("services", "register", "later", "--port", "1")
    page.sees("later")
    cluster.coordctl("services", "deregister", "later")
    wait_for(lambda: "later" not in page.text(), "the service to vanish")


def test_a_service_leads_to_its_dashboard(page: Page) -> None:
    """Whatever it is called. `coordctl dev` has no such setting, so the browser is told of one."""
    page.open("services")
    page.sees("web")
    page.driver.execute_script(
        """const ask = fetch;
        const settings = { Datacenter: "dc1", DashboardURL: "https://grafana.example/d/{{Service.Name}}?dc={{Datacenter}}" };
        fetch = (path, ...more) => (path.endsWith("/settings.json") ? Response.json(settings) : ask(path, ...more));"""
    )
    for name, encoded in (("web", "web"), ("x/../?dc=#<b>", "x%2F..%2F%3Fdc%3D%23%3Cb%3E")):
        page.go(f"services/{quote(name, safe='')}")
        page.sees(name, "Dashboard")
        link = page.driver.find_element(By.PARTIAL_LINK_TEXT, "Dashboard")
        assert link.get_attribute("href") == f"https://grafana.example/d/{encoded}?dc=dc1"


def test_the_filter_is_a_keystroke_away(page: Page) -> None:
    page.open("services")
    page.sees("web", "db")
    page.driver.find_element(By.TAG_NAME, "body").send_keys("/")
    page.driver.switch_to.active_element.send_keys("we")
    wait_for(lambda: "web" in page.text() and "db" not in page.text(), "only what fits the filter")


def test_an_edit_is_compared_before_it_is_saved_and_never_overwrites(page: Page, cluster: Dev) -> None:
    page.open("keys/config/color")
    page.sees("Changed at index")
    area = page.driver.find_element(By.TAG_NAME, "textarea")
    area.send_keys(Keys.CONTROL, Keys.END)
    area.send_keys("\nblue")
    page.click("Compare and save…")
    assert page.text(".new") == "blue"
    cluster.coordctl("kv", "put", "config/color", "red\ngreen\nyellow")  # somebody is faster
    page.click("Save it")
    page.sees("modified concurrently")
    page.click("Compare and save…")
    assert (page.text(".gone"), page.text(".new")) == ("yellow", "blue")
    page.click("Save it")
    page.sees("Saved.")
    assert cluster.coordctl("kv", "get", "config/color") == "red\ngreen\nblue"


def test_what_was_typed_is_there_again_after_another_view(page: Page) -> None:
    page.open("keys/config/draft")
    page.sees("There is no such key yet")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys("half a thought")
    page.go("services")
    page.sees("web")
    page.go("keys/config/draft")
    page.sees("Restored your unsaved draft")
    area = page.driver.find_element(By.TAG_NAME, "textarea")
    assert area.get_property("value") == "half a thought"
    area.clear()


def test_ends_of_lines_stay_as_they_were(page: Page, cluster: Dev) -> None:
    """An editor in a browser knows one kind."""
    cluster.coordctl("kv", "put", "config/dos", "one\r\ntwo\r\n")
    page.open("keys/config/dos")
    page.sees("Changed at index")
    area = page.driver.find_element(By.TAG_NAME, "textarea")
    area.send_keys(Keys.CONTROL, Keys.END)
    area.send_keys("three")
    page.click("Compare and save…")
    assert (page.text(".gone"), page.text(".new")) == ("", "three")
    page.click("Save it")
    page.sees("Saved.")
    with Client(agent=cluster.agent, timeout=60) as client:
        (pair,) = client.kv_list("config/dos")
        assert pair.value == b"one\r\ntwo\r\nthree"
        client.kv_put("config/dos", b"one\r\ntwo\n")
    page.sees("an editor would change")
    assert not page.driver.find_element(By.TAG_NAME, "textarea").is_enabled()


def test_of_many_keys_the_first_are_shown_and_others_found_by_how_they_begin(page: Page, cluster: Dev) -> None:
    with Client(agent=cluster.agent, timeout=60) as client:
        for number in range(250):
            client.kv_put(f"many/{number:03}", b"")
    page.open("keys/many/")
    page.sees("000", "099", "Show more")
    assert "100" not in page.text()
    page.driver.find_element(By.CSS_SELECTOR, "main input[type=search]").send_keys("24")
    wait_for(lambda: page.text("td").split() == [str(number) for number in range(240, 250)], "those that begin so")


def test_expanded_rows_stay_open_while_the_rest_changes(page: Page, cluster: Dev) -> None:
    """The focus too."""
    page.open("services/web")
    page.sees("web")
    drawn(lambda: page.driver.find_element(By.TAG_NAME, "summary").send_keys(Keys.ENTER))
    page.sees("Service 'web' check")
    cluster.coordctl("checks", "warn", "service:web", "--note", "news")
    page.sees("news")
    assert page.driver.switch_to.active_element.tag_name == "summary"
    cluster.coordctl("checks", "pass", "service:web", "--note", HOSTILE)


def test_unhealthy_rows_come_first_and_can_be_filtered(page: Page) -> None:
    page.open("services")
    page.sees("1 critical")
    assert page.text("td a").split() == ["db", "consul", "web"]
    page.click("1 critical")
    assert page.text("td a").split() == ["db"]
    page.click("1 critical")
    assert page.text("td a").split() == ["db", "consul", "web"]


def test_no_click_is_lost_while_a_check_changes_and_the_focus_stays(page: Page, cluster: Dev) -> None:
    """Between pressing and releasing the button of a mouse, a person takes long enough for an answer to come."""

    def press(selector: str, words: str) -> WebElement:
        found = page.driver.find_elements(By.CSS_SELECTOR, selector)
        target = next(one for one in found if words in one.text)
        ActionChains(page.driver).move_to_element(target).click_and_hold().perform()
        return target

    page.open("services")
    page.sees("1 critical")
    target = drawn(lambda: press(".counts button", "critical"))
    cluster.coordctl("checks", "warn", "service:db")
    page.sees("0 critical")
    cluster.coordctl("checks", "fail", "service:db")
    page.sees("1 critical")
    ActionChains(page.driver).release().perform()
    assert page.text("td a").split() == ["db"]
    assert page.driver.switch_to.active_element == target
    target.send_keys(Keys.ENTER)
    assert page.text("td a").split() == ["db", "consul", "web"]
    assert page.driver.switch_to.active_element == target

    drawn(lambda: press("td a", "db"))
    cluster.coordctl("checks", "warn", "service:db")
    page.sees("0 critical")
    ActionChains(page.driver).release().perform()
    page.sees("Services / db")
    cluster.coordctl("checks", "fail", "service:db")


def test_the_focus_is_where_it_was_after_saving(page: Page) -> None:
    page.open("keys/config/focus")
    page.sees("There is no such key yet")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys("some")
    page.click("Compare and save…")
    page.driver.switch_to.active_element.send_keys(Keys.ENTER)
    page.sees("Saved.")
    assert page.driver.switch_to.active_element.text == "Compare and save…"


def test_plots_include_the_time_before_the_ui_was_opened(page: Page, cluster: Dev) -> None:
    def samples() -> int:
        with urllib.request.urlopen(f"{page.address.removesuffix('ui/')}v1/coordd/servers") as answer:
            return len(json.load(answer)["History"])

    wait_for(lambda: samples() > 3, "a history of some samples")
    page.open("servers")
    page.sees("Writes per second")
    line = drawn(lambda: page.driver.find_element(By.CSS_SELECTOR, "polyline").get_attribute("points"))
    assert len((line or "").split()) > 3


def test_a_status_says_since_when_it_is_so(page: Page, cluster: Dev) -> None:
    cluster.coordctl("checks", "warn", "service:db")
    cluster.coordctl("checks", "fail", "service:db")
    for view in ("services", "services/db", "nodes/dev"):
        page.open(view)
        page.sees("db", "critical")
        wait_for(lambda: re.search(r"since \d\d:\d\d", page.text()), "the time")


def test_a_service_in_maintenance_is_not_down_and_says_why(page: Page, cluster: Dev) -> None:
    page.open("services")
    page.sees("1 service down")
    cluster.coordctl("services", "maintenance", "on", "db", "--reason", "new disks")
    page.sees("All healthy", "maintenance", "new disks")
    cluster.coordctl("services", "maintenance", "off", "db")
    page.sees("1 service down")


def test_binary_value_is_shown_as_bytes(page: Page, cluster: Dev) -> None:
    with Client(agent=cluster.agent, timeout=60) as client:
        client.kv_put("config/bytes", b"\x00\xffab")
    page.open("keys/config/bytes")
    page.sees("4 bytes", "00 ff 61 62", "··ab")


def test_a_narrow_screen_has_name_and_status_in_one_line(page: Page) -> None:
    size = page.driver.get_window_size()
    page.driver.set_window_size(500, 800)
    try:
        page.open("services")
        page.sees("web")
        tops = page.driver.execute_script(
            "return [...document.querySelectorAll('tbody td')].slice(0, 3).map((cell) => cell.getBoundingClientRect().top)"
        )
        assert tops[0] == tops[1] < tops[2]
    finally:
        page.driver.set_window_size(size["width"], size["height"])


def test_token_sees_what_it_may_and_a_lost_connection_is_shown(driver: webdriver.Chrome, tmp_path: Path) -> None:
    with dev(tmp_path / "dev") as cluster:
        cluster.coordctl("services", "register", "web", "--port", "80")
        cluster.coordctl("services", "register", "secret", "--port", "80")
        management = json.loads(cluster.coordctl("--output", "json", "acl", "bootstrap"))["secret"]
        rules = '{"service": {"web": "read"}, "node_prefix": {"": "read"}}'
        cluster.coordctl("acl", "policy", "put", "visitor", rules, token=management)
        created = cluster.coordctl(
            "--output", "json", "acl", "token", "create", "--policy", "visitor", token=management
        )
        page = Page(driver, cluster.page)

        page.open("keys/config/color")
        page.sees("requires a token", where="dialog")
        page.click("Cancel")
        page.sees("Not allowed", where="#state")
        page.open("services/web")
        page.sees("requires a token", where="dialog")
        driver.switch_to.active_element.send_keys(json.loads(created)["secret"], Keys.ENTER)
        page.sees("Services / web", "127.0.0.1:80")

        first = driver.current_window_handle
        driver.switch_to.new_window("tab")
        page.open("services")
        page.sees("web")
        assert "secret" not in page.text()
        page.click("Token: set")
        page.click("Clear token")
        page.sees("none that this token may see")
        driver.refresh()
        page.sees("none that this token may see")
        driver.close()
        driver.switch_to.window(first)
        page.open("services")
        page.sees("web")
        sign_in(page, management)
        page.sees("web", "secret")

        cluster.process.terminate()
        cluster.process.wait(60)
        page.sees("The agent has been unreachable", where="#state")
        page.sees("web", "secret")


def sign_in(page: Page, secret: str) -> None:
    page.driver.find_element(By.ID, "token").click()
    field = page.driver.find_element(By.ID, "secret")
    field.clear()
    field.send_keys(secret, Keys.ENTER)
