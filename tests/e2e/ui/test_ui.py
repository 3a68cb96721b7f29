"""Tests the views of the web UI, key editing, restricted tokens, and a lost connection."""

import json
import os
import re
import signal
import urllib.request
import uuid
from pathlib import Path
from urllib.parse import quote

import pytest
from selenium import webdriver
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement

from coordd.client import Client
from coordd_cli.dev.servers import read_setting
from tests.e2e.ui.browser import HOSTILE, DevCluster, Page, dev, resize, retry_stale
from tests.support.nginx import proxy, serving
from tests.support.shells import ODD_NAMES, operands, pasted
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = [
    pytest.mark.needs("chromium", "chromedriver"),
    pytest.mark.xdist_group("dev"),
]


@pytest.mark.gate
def test_each_view(page: Page) -> None:
    page.open("services")
    page.wait_for_text("web", "passing", "db", "critical", "v1")
    page.open("services/web")
    page.wait_for_text("web", "dev", "127.0.0.1:80")
    page.open("nodes")
    page.wait_for_text("dev", "127.0.0.1")
    page.open("nodes/dev")
    page.wait_for_text("Agent heartbeat", "Service 'db' check")
    assert HOSTILE not in page.text()
    retry_stale(lambda: page.driver.find_element(By.XPATH, "//summary[normalize-space()='web']").click())
    page.wait_for_text("Service 'web' check", HOSTILE)
    page.open("keys")
    page.wait_for_text("config/", HOSTILE)
    page.open("locks")
    page.wait_for_text("Locks", "Sessions")
    page.open("servers")
    page.wait_for_text("leader", "healthy", "Writes per second", "Write latency", "Elections")


def test_checks_that_nobody_runs_get_a_note(page: Page, cluster: DevCluster) -> None:
    check = {"Status": "passing", "Definition": {"TCP": "127.0.0.1:161", "Interval": "5s"}}
    checks = [check | {"CheckID": "snmp", "Name": "snmp", "ServiceID": "ups"}, check | {"CheckID": "on", "Name": "on"}]
    node = {"Node": "ups1", "Address": "127.0.0.1"}
    cluster.put("/v1/catalog/register", node | {"Service": {"ID": "ups", "Service": "ups"}, "Checks": checks})
    try:
        page.open("services/ups")
        page.wait_for_text("No agent runs the check", "so it stays passing unless another program updates it")
        page.open("nodes/ups1")
        page.wait_for_text("No agent runs the check on,", "No agent runs the check snmp,")
        cluster.put("/v1/catalog/register", node | {"Service": {"Service": "consul-esm"}})
        wait_for(lambda: "No agent runs" not in page.text(), "the notes to disappear")
    finally:
        cluster.put("/v1/catalog/deregister", {"Node": "ups1"})


def test_lack_of_fault_tolerance_is_shown_as_a_warning(page: Page) -> None:
    page.open("servers")
    page.wait_for_text("no fault tolerance", where="p.warning")


def test_joined_datacenters_are_listed_below_the_servers(page: Page, cluster: DevCluster, tmp_path: Path) -> None:
    invitation, prefix = tmp_path / "invitation", f"{HOSTILE}joined/"
    page.open("servers")
    page.wait_for_text("leader")
    assert "Joined datacenters" not in page.text()
    with dev(tmp_path / "dc2", "--datacenter", "dc2") as there:
        there.coordctl("operator", "history", "on")
        there.coordctl("datacenter", "invite", "--out", str(invitation))
        cluster.coordctl("datacenter", "join", str(invitation))
        cluster.coordctl("kv", "follow", prefix, "--from", "dc2")
        try:
            page.wait_for_text("Joined datacenters", "dc2", "reachable", prefix, "follows")
        finally:
            cluster.coordctl("kv", "unfollow", prefix)
            cluster.coordctl("datacenter", "leave", "dc2")


@pytest.mark.needs("nginx")
def test_ui_works_below_a_proxy_path(page: Page, cluster: DevCluster, tmp_path: Path) -> None:
    with proxy(tmp_path, cluster.page) as url:
        below = Page(page.driver, f"{url}/")
        below.open("services/web")
        below.wait_for_text("web", "dev", "127.0.0.1:80")
        below.open("keys/config/below")
        below.wait_for_text("There is no such key")
        below.driver.find_element(By.TAG_NAME, "textarea").send_keys("a path")
        below.click("Compare and save…")
        below.click("Save it")
        below.wait_for_text("Saved.")


@pytest.mark.needs("nginx")
def test_ui_works_behind_a_proxy_that_requires_a_login(page: Page, cluster: DevCluster, tmp_path: Path) -> None:
    locations = f"""
        proxy_set_header Host $http_host;
        location = /login {{ add_header Set-Cookie "user=ann"; return 302 /ui/; }}
        location / {{ if ($cookie_user != ann) {{ return 401; }} proxy_pass {cluster.page.removesuffix("/ui/")}; }}"""
    with serving(tmp_path, locations) as url:
        page.driver.get(f"{url}/login")
        wait_for(lambda: "web" in page.text() or page.text("#state"), "the services or an error")
        assert page.text("#state") == ""


def test_hidden_tab_frees_its_connections(page: Page) -> None:
    """A browser has six connections to a host for all tabs, so a few blocking queries would stall every request."""
    page.open("services")
    page.wait_for_text("web")
    page.driver.execute_script(
        """const send = fetch;
        window.blocking = 0;
        window.fetch = (path, options) => {
          if (!path.includes("&wait=")) return send(path, options);
          blocking += 1;
          return send(path.replace(/wait=\\w+/, "wait=10m"), options).finally(() => (blocking -= 1));
        };
        new BroadcastChannel("question").onmessage = () => new BroadcastChannel("answer").postMessage(blocking);"""
    )
    page.go("nodes")
    wait_for(lambda: page.driver.execute_script("return blocking") == 1, "the blocking query")
    first = page.driver.current_window_handle
    page.driver.switch_to.new_window("tab")
    try:
        page.open("search")
        count = """new BroadcastChannel("answer").onmessage = ({ data }) => arguments[0](data);
            new BroadcastChannel("question").postMessage("");"""
        wait_for(lambda: page.driver.execute_async_script(count) == 0, "the hidden tab to cancel its queries")
    finally:
        page.driver.close()
        page.driver.switch_to.window(first)
    wait_for(lambda: page.driver.execute_script("return blocking") == 1, "the query to resume")
    assert page.text("#state") == ""


def test_changes_appear_without_a_reload(page: Page, cluster: DevCluster) -> None:
    page.open("services")
    page.wait_for_text("web")
    cluster.coordctl("services", "register", "later", "--port", "1")
    page.wait_for_text("later")
    cluster.coordctl("services", "deregister", "later")
    wait_for(lambda: "later" not in page.text(), "the service to vanish")


def test_dashboard_link_encodes_the_service_name(page: Page) -> None:
    """`coordctl dev` has no dashboard setting, so the test stubs it in the browser."""
    page.open("services")
    page.wait_for_text("web")
    page.driver.execute_script(
        """const ask = fetch;
        const settings = { Datacenter: "dc1", DashboardURL: "https://grafana.example/d/{{Service.Name}}?dc={{Datacenter}}" };
        window.fetch = (path, ...more) => (path.endsWith("/settings.json") ? Response.json(settings) : ask(path, ...more));"""
    )
    for name, encoded in (("web", "web"), ("x/../?dc=#<b>", "x%2F..%2F%3Fdc%3D%23%3Cb%3E")):
        page.go(f"services/{quote(name, safe='')}")
        page.wait_for_text(name, "Dashboard")
        link = page.driver.find_element(By.PARTIAL_LINK_TEXT, "Dashboard")
        assert link.get_attribute("href") == f"https://grafana.example/d/{encoded}?dc=dc1"


def test_slash_focuses_the_filter(page: Page) -> None:
    page.open("services")
    page.wait_for_text("web", "db")
    page.driver.find_element(By.TAG_NAME, "body").send_keys("/")
    page.driver.switch_to.active_element.send_keys("we")
    wait_for(lambda: "web" in page.text() and "db" not in page.text(), "only what fits the filter")


def test_edit_shows_a_diff_and_never_overwrites_a_concurrent_write(page: Page, cluster: DevCluster) -> None:
    page.open("keys/config/color")
    page.wait_for_text("Changed at index")
    area = page.driver.find_element(By.TAG_NAME, "textarea")
    area.send_keys(Keys.CONTROL, Keys.END)
    area.send_keys("\nblue")
    page.click("Compare and save…")
    assert page.text(".new") == "blue"
    cluster.coordctl("kv", "put", "config/color", "red\ngreen\nyellow")  # a concurrent write
    page.click("Save it")
    page.wait_for_text("modified concurrently")
    page.click("Compare and save…")
    assert (page.text("[aria-label=Changes] .gone"), page.text("[aria-label=Changes] .new")) == ("yellow", "blue")
    page.click("Overwrite their change")
    page.wait_for_text("Saved.")
    assert cluster.coordctl("kv", "get", "config/color") == "red\ngreen\nblue"


def test_unsaved_draft_survives_navigation(page: Page) -> None:
    page.open("keys/config/draft")
    page.wait_for_text("There is no such key")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys("half a thought")
    page.go("services")
    page.wait_for_text("web")
    page.go("keys/config/draft")
    page.wait_for_text("Restored your unsaved draft")
    area = page.driver.find_element(By.TAG_NAME, "textarea")
    assert area.get_property("value") == "half a thought"
    area.clear()


def test_restored_draft_warns_of_a_concurrent_change(page: Page, cluster: DevCluster) -> None:
    cluster.coordctl("kv", "put", "config/draft", "old")
    page.open("keys/config/draft")
    page.wait_for_text("Changed at index")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys(" mine")
    page.go("services")
    page.wait_for_text("web")
    cluster.coordctl("kv", "put", "config/draft", "theirs")
    page.go("keys/config/draft")
    page.wait_for_text("Restored your unsaved draft")
    assert "This key changed while you were editing" in page.text()


def test_input_after_the_preview_is_not_lost(page: Page, cluster: DevCluster) -> None:
    page.open("keys/config/typo")
    page.wait_for_text("There is no such key")
    area = page.driver.find_element(By.TAG_NAME, "textarea")
    area.send_keys("port = 80")
    page.click("Compare and save…")
    area.send_keys("80")
    page.click("Save it")
    wait_for(lambda: "Saved." in page.text() or "8080" in page.text(".difference"), "a result")
    assert "Saved." not in page.text()
    page.click("Save it")
    page.wait_for_text("Saved.")
    assert cluster.coordctl("kv", "get", "config/typo").strip() == "port = 8080"


def test_edit_preserves_line_endings(page: Page, cluster: DevCluster) -> None:
    """A textarea normalizes line endings to LF."""
    cluster.coordctl("kv", "put", "config/dos", "one\r\ntwo\r\n")
    page.open("keys/config/dos")
    page.wait_for_text("Changed at index")
    area = page.driver.find_element(By.TAG_NAME, "textarea")
    area.send_keys(Keys.CONTROL, Keys.END)
    area.send_keys("three")
    page.click("Compare and save…")
    assert (page.text(".gone"), page.text(".new")) == ("", "three")
    page.click("Save it")
    page.wait_for_text("Saved.")
    with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client:
        (pair,) = client.kv_list("config/dos")
        assert pair.value == b"one\r\ntwo\r\nthree"
        client.kv_put("config/dos", b"one\r\ntwo\n")
    page.wait_for_text("an editor would change")
    assert not page.driver.find_element(By.TAG_NAME, "textarea").is_enabled()


def test_long_key_list_is_truncated_and_filtered_by_prefix(page: Page, cluster: DevCluster) -> None:
    with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client:
        for number in range(250):
            client.kv_put(f"many/{number:03}", b"")
    page.open("keys/many/")
    page.wait_for_text("000", "099", "Show more")
    assert "100" not in page.text()
    page.driver.find_element(By.CSS_SELECTOR, "main input[type=search]").send_keys("24")
    wait_for(
        lambda: page.text("td").split() == [str(number) for number in range(240, 250)], "the keys with that prefix"
    )


def test_expanded_rows_stay_open_while_the_rest_changes(page: Page, cluster: DevCluster) -> None:
    """The keyboard focus must also stay on the expanded row."""
    page.open("services/web")
    page.wait_for_text("web", where="main summary")
    retry_stale(lambda: page.driver.find_element(By.CSS_SELECTOR, "main summary").send_keys(Keys.ENTER))
    page.wait_for_text("Service 'web' check")
    cluster.coordctl("checks", "warn", "service:web", "--note", "news")
    page.wait_for_text("news")
    assert page.driver.switch_to.active_element.tag_name == "summary"
    cluster.coordctl("checks", "pass", "service:web", "--note", HOSTILE)


def test_unhealthy_rows_come_first_and_can_be_filtered(page: Page) -> None:
    page.open("services")
    page.wait_for_text("1 critical")
    assert page.text("td a").splitlines() == ["db", "coordd servers", "web"]
    page.click("1 critical")
    assert page.text("td a").split() == ["db"]
    page.click("1 critical")
    assert page.text("td a").splitlines() == ["db", "coordd servers", "web"]


def test_no_click_is_lost_while_a_check_changes_and_the_focus_stays(page: Page, cluster: DevCluster) -> None:
    """A response can arrive between the press and the release of a mouse button."""

    def press(selector: str, words: str) -> WebElement:
        elements = page.driver.find_elements(By.CSS_SELECTOR, selector)
        target = next(element for element in elements if words in element.text)
        ActionChains(page.driver).move_to_element(target).click_and_hold().perform()
        return target

    page.open("services")
    page.wait_for_text("1 critical")
    target = retry_stale(lambda: press(".counts button", "critical"))
    cluster.coordctl("checks", "warn", "service:db")
    page.wait_for_text("0 critical")
    cluster.coordctl("checks", "fail", "service:db")
    page.wait_for_text("1 critical")
    ActionChains(page.driver).release().perform()
    assert page.text("td a").split() == ["db"]
    assert page.driver.switch_to.active_element == target
    target.send_keys(Keys.ENTER)
    assert page.text("td a").splitlines() == ["db", "coordd servers", "web"]
    assert page.driver.switch_to.active_element == target

    retry_stale(lambda: press("td a", "db"))
    cluster.coordctl("checks", "warn", "service:db")
    page.wait_for_text("0 critical")
    ActionChains(page.driver).release().perform()
    page.wait_for_text("Services / db")
    cluster.coordctl("checks", "fail", "service:db")


def test_focus_returns_after_saving(page: Page) -> None:
    page.open("keys/config/focus")
    page.wait_for_text("There is no such key")
    page.driver.find_element(By.TAG_NAME, "textarea").send_keys("some")
    page.click("Compare and save…")
    page.driver.switch_to.active_element.send_keys(Keys.ENTER)
    page.wait_for_text("Saved.")
    assert page.driver.switch_to.active_element.text == "Compare and save…"


def test_plots_include_the_time_before_the_ui_was_opened(page: Page, cluster: DevCluster) -> None:
    def samples() -> int:
        with urllib.request.urlopen(f"{page.address.removesuffix('ui/')}v1/coordd/servers") as response:
            return len(json.load(response)["History"])

    wait_for(lambda: samples() > 3, "a history of some samples")
    page.open("servers")
    page.wait_for_text("Writes per second")
    line = retry_stale(lambda: page.driver.find_element(By.CSS_SELECTOR, "polyline").get_attribute("points"))
    assert len((line or "").split()) > 3


def test_status_shows_the_time_of_its_last_change(page: Page, cluster: DevCluster) -> None:
    cluster.coordctl("checks", "warn", "service:db")
    cluster.coordctl("checks", "fail", "service:db")
    for view in ("services", "services/db", "nodes/dev"):
        page.open(view)
        page.wait_for_text("db", "critical")
        wait_for(lambda: re.search(r"since \d\d:\d\d", page.text()), "the time")


def test_service_in_maintenance_is_not_down_and_shows_the_reason(page: Page, cluster: DevCluster) -> None:
    page.open("services")
    page.wait_for_text("problem", "service db", where="#status")
    cluster.coordctl("services", "maintenance", "on", "db", "--reason", "new disks")
    page.wait_for_text("maintenance", "new disks")
    assert "critical" not in page.text("table")
    cluster.coordctl("services", "maintenance", "off", "db")
    page.wait_for_text("critical", where="table")


def test_host_and_instance_are_drained_and_records_are_no_checks(page: Page, cluster: DevCluster) -> None:
    node, instance = "h 3&", "api?1&"
    service = {"Node": node, "Address": "127.0.0.3", "Service": {"ID": instance, "Service": "api"}}

    def confirm(button: str, keys: str) -> None:
        page.open_dialog(button)
        page.driver.switch_to.active_element.send_keys(keys + Keys.ENTER)
        wait_for(lambda: not page.text("dialog"), "the dialog to close")

    def drains() -> dict[str, str]:
        rows = json.loads(cluster.coordctl("maint", "--node", node, "-o", "json"))
        return {row["service"]: row["reason"] for row in rows}

    cluster.put("/v1/catalog/register", service)
    try:
        page.open("services/api")
        confirm("Drain…", HOSTILE)
        assert drains() == {instance: HOSTILE}
        page.wait_for_text("maintenance", HOSTILE, "End drain…")
        assert "passing" not in page.text("table")
        confirm("End drain…", "")
        assert drains() == {}
        confirm("Drain…", "")
        page.open(f"nodes/{quote(node)}")
        confirm("Drain host…", "new disk")
        assert drains() == {"": "new disk", instance: ""}
        page.wait_for_text("the whole host", "new disk", instance, where=".drains")
        assert "passing" not in page.text("table")
        assert "Drain host…" not in page.text()
        cluster.put("/v1/catalog/deregister", {"Node": node, "ServiceID": instance})
        page.wait_for_text("No service is registered")
        confirm("End drain…", "")
        page.wait_for_text("Drain host…")
        confirm("End drain…", "")
        assert drains() == {}
        page.open(f"timeline?node={quote(node)}")
        page.wait_for_text("drain ended", "new disk")
        page.wait_for_text("drained", where=".badge.warning")
    finally:
        cluster.put("/v1/catalog/deregister", {"Node": node})


def test_drain_that_begins_while_a_dialog_is_open_is_protected(page: Page, cluster: DevCluster) -> None:
    def submit(keys: str) -> None:
        page.driver.find_element(By.CSS_SELECTOR, "dialog input").send_keys(keys + Keys.ENTER)

    cluster.put("/v1/catalog/register", {"Node": "h4", "Address": "127.0.0.4"})
    try:
        page.open("nodes/h4")
        page.open_dialog("Drain host…")
        cluster.coordctl("maint", "--node", "h4", "--enable", "--reason", "bad RAM")
        submit("patching")
        page.wait_for_text("bad RAM", "Force", where="dialog")
        page.driver.find_element(By.CSS_SELECTOR, "dialog [type=checkbox]").click()
        submit("")
        wait_for(lambda: not page.text("dialog"), "the dialog to close")
        page.wait_for_text("patching", where=".drains")
        page.open_dialog("End drain…")
        cluster.coordctl("maint", "--node", "h4", "--enable", "--reason", "new disk", "--force")
        page.driver.switch_to.active_element.send_keys(Keys.ENTER)
        page.wait_for_text("stays drained", "new disk", where="dialog")
    finally:
        cluster.put("/v1/catalog/deregister", {"Node": "h4"})


def test_restart_is_shown_in_each_phase(page: Page, cluster: DevCluster) -> None:
    """The node has no agent, which would remove a ticket that it did not publish."""
    node = {"Node": "h2", "Address": "127.0.0.2"}
    cluster.coordctl("checks", "pass", "service:db")
    try:
        for name in ("api", "api", "other"):
            cluster.put("/v1/catalog/register", {**node, "Service": {"ID": str(uuid.uuid4()), "Service": name}})
        for phase in ("waiting", "running", "failed"):
            ticket = {"CheckID": "_restart:api", "Name": "ticket", "Status": "passing", "Output": HOSTILE}
            cluster.put("/v1/catalog/register", {**node, "Check": {**ticket, "Notes": f"{phase} since 12:00"}})
            for view in ("nodes/h2", "services/api", "services"):
                page.open(view)
                page.wait_for_text(phase, where=".restarts")
                assert page.text(".restarts") == f"Restart {phase}: api on h2\n{HOSTILE}"
                assert "ticket" not in page.text()
        page.open("services/other")
        page.wait_for_text("h2")
        assert page.text(".restarts") == ""
        page.open("services/api")
        page.wait_for_text("Restart failed")
        cluster.put("/v1/catalog/deregister", {"Node": "h2", "CheckID": "_restart:api"})
        wait_for(lambda: not page.text(".restarts"), "the restart to vanish")
    finally:
        cluster.put("/v1/catalog/deregister", {"Node": "h2"})
        cluster.coordctl("checks", "fail", "service:db")


def test_named_ports_are_shown_below_the_address(page: Page, cluster: DevCluster) -> None:
    ports = [{"Name": "http", "Port": 8080, "Default": True}, {"Name": "metrics", "Port": 9090}]
    cluster.put("/v1/agent/service/register", {"Name": "ported", "Ports": ports})
    try:
        for view in ("services/ported", "nodes/dev"):
            page.open(view)
            page.wait_for_text("127.0.0.1:8080", "http 8080 (default), metrics 9090", where="[data-label=Address]")
    finally:
        cluster.coordctl("services", "deregister", "ported")


def test_servers_that_share_a_node_have_their_own_rows(driver: webdriver.Chrome, tmp_path: Path) -> None:
    with dev(tmp_path, "--servers", "3") as cluster:
        page = Page(driver, cluster.page)
        address = read_setting(tmp_path / "s3" / "server.toml", "raft_address")
        os.kill(int((tmp_path / "s3" / "pid").read_text()), signal.SIGKILL)

        def statuses() -> list[str]:
            return page.text("tbody[data-id^='dev/consul'] > tr > [data-label=Status] > .badge").split()

        for view in ("nodes/dev", "services/consul"):
            page.open(view)
            wait_for(lambda: statuses() == ["critical", "passing", "passing"], "one failed server of three")
            assert page.text("[data-label=Address]").split()[0] == address
            wait_for(
                lambda: page.text("main summary").splitlines() == ["server s3", "server s1", "server s2"], "the names"
            )
            assert "Drain…" not in page.text()


def test_values_for_consul_clients_are_hidden(page: Page, cluster: DevCluster) -> None:
    (agent,) = cluster.request("GET", "/v1/coordd/agents")
    for view, words in (
        ("services?filter=consul", ["coordd servers"]),
        ("services?filter=coordd", ["coordd servers"]),
        ("search?for=coordd", ["coordd servers"]),
        ("services/consul", ["Services / coordd servers", "server dev"]),
        ("nodes", [agent["Version"]]),
        ("nodes/dev", ["coordd servers", "server dev", agent["Version"]]),
    ):
        page.open(view)
        page.wait_for_text(*words)
        with_closed_rows = page.driver.execute_script("return document.title + document.body.textContent")
        assert re.findall(r"(?i)consul|serf|1\.21\.0", with_closed_rows) == []
    assert page.text("main dt").split() == ["Status", "Address", "Version"]
    retry_stale(lambda: page.driver.find_element(By.LINK_TEXT, "coordd servers").click())
    page.wait_for_text("Services / coordd servers")


def test_own_values_with_names_of_consul_are_shown(page: Page, cluster: DevCluster) -> None:
    node = {"Node": "own", "Address": "127.0.0.4", "NodeMeta": {"consul-version": "1.21.0", "rack": HOSTILE}}
    service = {"ID": "consul", "Service": "consul", "Port": 8300, "Meta": {"version": "1.21.0"}}
    check = {"CheckID": "gossip", "Name": "Serf Health Status", "Status": "passing"}
    page.open("services")
    page.wait_for_text("coordd servers")
    cluster.put("/v1/catalog/register", {**node, "Service": service, "Check": check})
    try:
        page.wait_for_text("consul", where="td a")
        for view, words in (
            ("search?for=consul", ["consul"]),
            ("nodes", ["consul-version=1.21.0"]),
            ("nodes/own", ["consul-version=1.21.0", HOSTILE, "Serf Health Status", "Drain…"]),
            ("services/consul?open=own/consul:8300", ["Services / consul", "Meta.version=1.21.0", "Drain…"]),
        ):
            page.open(view)
            page.wait_for_text(*words)
            assert "coordd servers" not in page.text()
        page.open("nodes/dev")
        page.wait_for_text("server dev")
        retry_stale(lambda: page.driver.find_element(By.LINK_TEXT, "coordd servers").click())
        page.wait_for_text("Writes per second")
    finally:
        cluster.put("/v1/catalog/deregister", {"Node": "own"})


def test_binary_value_is_shown_as_bytes(page: Page, cluster: DevCluster) -> None:
    with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client:
        client.kv_put("config/bytes", b"\x00\xffab")
    page.open("keys/config/bytes")
    page.wait_for_text("4 bytes", "00 ff 61 62", "··ab")


def test_command_for_a_binary_value_names_its_key(page: Page, cluster: DevCluster, tmp_path: Path) -> None:
    for name in ODD_NAMES:
        with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client:
            client.kv_put(name, b"\xff")
            page.open(f"keys/{quote(name, safe='')}")
            page.wait_for_text("coordctl kv get")
            (line,) = re.findall("coordctl kv get .*", page.text())
            client.kv_delete(name)
        assert operands(pasted(line, tmp_path)) == ["kv", "get", name]


def test_narrow_screen_has_name_and_status_in_one_line(page: Page) -> None:
    size = page.driver.get_window_size()
    page.driver.set_window_size(500, 800)
    try:
        page.open("services")
        page.wait_for_text("web")
        tops = page.driver.execute_script(
            "return [...document.querySelectorAll('tbody td')].slice(0, 3).map((cell) => cell.getBoundingClientRect().top)"
        )
        assert tops[0] == tops[1] < tops[2]
    finally:
        page.driver.set_window_size(size["width"], size["height"])


def test_narrow_screen_sets_output_and_labels_apart(page: Page, cluster: DevCluster) -> None:
    resize(page.driver, 390, 800, phone=True)
    try:
        page.open("nodes/dev")
        page.wait_for_text("Agent alive", "since", where="main > section > table")
        assert page.driver.execute_script(
            """const output = document.querySelector("td:has(> pre)");
            return output.getBoundingClientRect().top >= output.previousSibling.getBoundingClientRect().bottom;"""
        )
        with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client, client.lock("a", ttl=3600):
            page.open("locks")
            page.wait_for_text("nobody")
            label, value = page.driver.execute_script(
                """const cell = document.querySelector("[data-label=Waiting]");
                return ["::before", null].map((part) => getComputedStyle(cell, part).color);"""
            )
        assert label != value
    finally:
        page.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})


def test_lock_table_does_not_break_buttons_or_waste_its_first_column(page: Page, cluster: DevCluster) -> None:
    with Client(agent=cluster.agent, timeout=TIMEOUT_S) as client, client.lock("a", ttl=3600, purpose=HOSTILE):
        page.open("locks")
        page.wait_for_text("Release…", HOSTILE)
        lines, share = page.driver.execute_script(
            """const button = [...document.querySelectorAll("td button")].find((b) => b.textContent == "Release…");
            const row = button.closest("tr"), text = document.createRange();
            row.cells[1].append(" app-05.prod.example".repeat(8));
            text.selectNodeContents(button);
            return [text.getClientRects().length, row.cells[0].offsetWidth / row.offsetWidth];"""
        )
    assert lines == 1
    assert share < 0.25


def test_restricted_token_filters_views_and_a_lost_connection_is_shown(
    driver: webdriver.Chrome, tmp_path: Path
) -> None:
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
        page.wait_for_text("requires a token", where="dialog")
        page.click("Cancel")
        page.wait_for_text("Not allowed", where="#state")
        page.open("services/web")
        page.wait_for_text("requires a token", where="dialog")
        driver.switch_to.active_element.send_keys(json.loads(created)["secret"], Keys.ENTER)
        page.wait_for_text("Services / web", "127.0.0.1:80")

        first = driver.current_window_handle
        driver.switch_to.new_window("tab")
        page.open("services")
        page.wait_for_text("web")
        assert "secret" not in page.text()
        page.wait_for_text(f"Token: {json.loads(created)['accessor'][:8]}", where="#token")
        driver.find_element(By.ID, "token").click()
        page.click("Clear token")
        page.wait_for_text("none that this token may see")
        driver.refresh()
        page.wait_for_text("none that this token may see")
        driver.close()
        driver.switch_to.window(first)
        page.open("services")
        page.wait_for_text("web")
        sign_in(page, management)
        page.wait_for_text("web", "secret")

        cluster.process.terminate()
        cluster.process.wait(TIMEOUT_S)
        page.wait_for_text("The agent has been unreachable", where="#state")
        page.wait_for_text("web", "secret")


def sign_in(page: Page, secret: str) -> None:
    page.driver.find_element(By.ID, "token").click()
    field = page.driver.find_element(By.ID, "secret")
    field.clear()
    field.send_keys(secret, Keys.ENTER)
