"""The web UI shows only the health that it knows, and leaves connections free for writes."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.webdriver.common.keys import Keys

from tests.e2e.ui.browser import HOSTILE, DevCluster, Page, dev
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.needs("chromium", "chromedriver"), pytest.mark.xdist_group("health")]

H2 = {"Node": "h2", "Address": "127.0.0.2"}
STATUS = "main tbody[data-id] > tr:first-child > [data-label=Status]"


def set_api_check(cluster: DevCluster, status: str) -> None:
    check = {"CheckID": "api", "Name": "api", "ServiceID": "api", "Status": status, "Output": f"is {status}"}
    cluster.put("/v1/catalog/register", {**H2, "Service": {"Service": "api"}, "Check": check})


@pytest.fixture
def host(cluster: DevCluster) -> Iterator[None]:
    """Register the node h2 with the only instance of the service api."""
    cluster.coordctl("checks", "pass", "service:db")
    set_api_check(cluster, "passing")
    yield
    cluster.put("/v1/catalog/deregister", {"Node": "h2"})


def confirm(page: Page, button: str, keys: str = "") -> None:
    page.open_dialog(button)
    page.driver.switch_to.active_element.send_keys(keys + Keys.ENTER)
    wait_for(lambda: not page.text("dialog"), "the dialog to close")


def test_health_that_a_token_may_not_read_is_unknown(driver: webdriver.Chrome, tmp_path: Path) -> None:
    with dev(tmp_path) as cluster:
        set_api_check(cluster, "critical")
        cluster.bootstrap_acls()
        page = Page(driver, cluster.page)
        services = 'service_prefix "" { policy = "read" }'
        team = 'service "consul" { policy = "read" } node_prefix "" { policy = "read" }'
        for name, rules, statuses in (("services", services, {"unknown"}), ("team", team, {"passing"})):
            cluster.put("/v1/acl/policy", {"Name": name, "Rules": rules})
            page.use_token(cluster.put("/v1/acl/token", {"Policies": [{"Name": name}]})["SecretID"])
            page.open("services")
            page.wait_for_text("coordd servers" if name == "team" else "api")
            assert set(page.text(STATUS).split()) == statuses
            page.wait_for_text("unknown", where="#status summary")
            assert "All healthy" not in page.text("body")


@pytest.mark.usefixtures("host")
def test_drain_of_the_last_instance_is_a_problem_on_every_page(page: Page, cluster: DevCluster) -> None:
    page.open("services")
    page.wait_for_text("All healthy", where="body")
    cluster.coordctl("maint", "--node", "h2", "--enable", "--reason", HOSTILE)
    page.wait_for_text("maintenance")
    wait_for(lambda: "All healthy" not in page.text("body"), "the headline to change")
    for view in ("keys", "services/api"):
        page.go(view)
        page.wait_for_text("1 problem", "service api", "node h2", where="#status")
    page.wait_for_text(f"The whole host is drained: {HOSTILE}")


def test_overdue_job_is_shown_without_a_link_to_a_service(page: Page, cluster: DevCluster) -> None:
    cluster.coordctl("kv", "put", ".jobs/export", '{"due": 1700000000}')
    try:
        page.open("services")
        page.wait_for_text("job export", "coordctl kv delete .jobs/export", where="#status")
        assert "export" not in page.text("#status a")
    finally:
        cluster.coordctl("kv", "delete", ".jobs/export")


@pytest.mark.usefixtures("host")
def test_end_of_a_drain_keeps_the_focus_and_claims_no_earlier_time(page: Page) -> None:
    page.open("nodes/H2")
    confirm(page, "Drain host…")
    confirm(page, "End drain…")
    page.wait_for_text("Drain host…")
    page.driver.execute_script("document.querySelector('main summary').parentElement.open = true")
    page.wait_for_text("passing since", where=".more")
    assert page.text("main section section > table > tbody > tr > [data-label=Status]") == "passing"
    assert page.driver.switch_to.active_element.tag_name == "main"


@pytest.mark.usefixtures("host")
def test_instance_that_fails_on_an_open_page_is_expanded(page: Page, cluster: DevCluster) -> None:
    page.open("services/api")
    page.wait_for_text("passing")
    set_api_check(cluster, "critical")
    page.wait_for_text("is critical")


def test_nodes_are_sorted_by_version(page: Page) -> None:
    versions = ["0.9.0", "0.10.0.dev2", "0.10.0rc1", "0.10.0", "0.10.1.dev3+0a", "0.10.1"]
    nodes = [{"Node": f"n{9 - place}", "Name": f"n{9 - place}", "Version": v} for place, v in enumerate(versions)]
    page.open("keys")
    page.driver.execute_script(
        """const [nodes, send] = [arguments[0], fetch];
        window.fetch = (path, init) => (/catalog.nodes|coordd.agents/.test(path) ? new Response(nodes) : send(path, init));""",
        json.dumps(nodes),
    )
    page.go("nodes?sort=Version")
    page.wait_for_text(*versions)
    assert page.text("[data-label=Version]").split() == versions


@pytest.mark.usefixtures("host")
def test_write_goes_out_with_three_windows(page: Page, cluster: DevCluster) -> None:
    """Each window believes that it has the focus, which is the worst case. Blocking queries never end by themselves."""
    driver, first = page.driver, page.driver.current_window_handle
    script = """const send = fetch;
        window.blocking = 0;
        document.hasFocus = () => true;
        window.fetch = (path, options) => {
          if (!path.includes("&wait=")) return send(path, options);
          window.blocking += 1;
          return send(path.replace(/wait=\\w+/, "wait=10m"), options).finally(() => (window.blocking -= 1));
        };"""
    try:
        for view, text in (("nodes", "h2"), ("services", "api"), ("nodes/h2", "api")):
            driver.switch_to.new_window("window")
            page.open("nowhere")
            driver.execute_script(script)
            page.go(view)
            page.wait_for_text(text)
            wait_for(lambda: driver.execute_script("return window.blocking"), "a blocking query")
        confirm(page, "Drain host…", "new disk")
        assert "new disk" in cluster.coordctl("maint", "--node", "h2")
        for window in set(driver.window_handles) - {first}:
            driver.switch_to.window(window)
            page.wait_for_text("new disk")
    finally:
        for window in set(driver.window_handles) - {first}:
            driver.switch_to.window(window)
            driver.close()
        driver.switch_to.window(first)
