"""Every page says when its data is old, and recovers without a reload."""

import contextlib
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from selenium import webdriver

from tests.e2e.ui.browser import DevCluster, Page, dev
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.needs("chromium", "chromedriver"), pytest.mark.xdist_group("outages")]

PAGES = {
    "services": "payments",
    "services/payments": "127.0.0.1:80",
    "nodes": "127.0.0.1",
    "nodes/dev": "payments",
    "timeline": "payments",
    "keys": "config/",
    "keys/config/color": "Changed at index",
    "locks": "There are no",
    "servers": "s3",
    "access": "Bootstrap Token",
    "search?for=pay": "payments",
}
"""Each page, with a text that it shows only after a read."""


@contextlib.contextmanager
def frozen(*pids: int) -> Iterator[None]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def killed(*homes: Path) -> Iterator[None]:
    for home in homes:
        os.kill(int((home / "pid").read_text()), signal.SIGKILL)
    yield
    for home in homes:
        (home / "start").touch()


def agent_pid(cluster: DevCluster) -> int:
    port = int(cluster.page.removesuffix("/ui/").rpartition(":")[2])
    parent = psutil.Process(cluster.process.pid)
    family = [parent, *parent.children(recursive=True)]
    return next(each.pid for each in family if any(c.laddr.port == port for c in each.net_connections("tcp")))


def is_old(page: Page) -> bool:
    return bool(page.driver.execute_script("return document.querySelector('main').classList.contains('old')"))


def wait_until_old(page: Page, cause: str) -> None:
    wait_for(lambda: re.search(rf"{cause} since .*\d\d:\d\d:\d\d", page.text("#state")), f"{cause!r} with a time")
    assert is_old(page)
    assert "All healthy" not in page.text("body")


def wait_until_current(page: Page, text: str) -> None:
    wait_for(lambda: not page.text("#state") and not is_old(page) and text in page.text(), f"a current {text!r}")


@pytest.mark.timeout(900)
def test_every_page_is_marked_as_old_in_each_outage_and_recovers(driver: webdriver.Chrome, tmp_path: Path) -> None:
    """Each page has a tab of its own, which is opened before the first outage and never reloaded."""
    with dev(tmp_path, "--servers", "3") as cluster:
        cluster.coordctl("services", "register", "payments", "--port", "80")
        cluster.coordctl("kv", "put", "config/color", "red")
        cluster.coordctl("acl", "default", "allow")
        cluster.bootstrap_acls()
        page, first, tabs = Page(driver, cluster.page), driver.current_window_handle, {}
        homes = [tmp_path / name for name in ("s1", "s2", "s3")]
        try:
            for view, text in PAGES.items():
                driver.switch_to.new_window("tab")
                tabs[driver.current_window_handle] = text
                page.use_token(cluster.token)
                page.open(view)
                wait_until_current(page, text)
            for cause, outage in (
                ("The agent has been unreachable", frozen(agent_pid(cluster))),
                ("The cluster has had no leader", killed(*homes[1:])),
                ("No server has answered", killed(*homes)),
            ):
                with outage:
                    for tab, text in tabs.items():
                        driver.switch_to.window(tab)
                        wait_until_old(page, cause)
                        assert text in page.text()
                for tab, text in tabs.items():
                    driver.switch_to.window(tab)
                    wait_until_current(page, text)
        finally:
            for tab in tabs:
                driver.switch_to.window(tab)
                driver.close()
            driver.switch_to.window(first)


def test_nothing_contradicts_a_lost_quorum(driver: webdriver.Chrome, tmp_path: Path) -> None:
    with dev(tmp_path, "--servers", "3") as cluster:
        page = Page(driver, cluster.page)
        page.open("servers")
        page.wait_for_text("Writes per second")
        with killed(tmp_path / "s2", tmp_path / "s3"):
            page.wait_for_text("No leader", "missing")
            assert "now" not in page.text("figure").split()
            wait_until_old(page, "The cluster has had no leader")
            page.wait_for_text("problem", "server s2", "server s3", where="#status")
            message = page.text("#state")
            for view in ("services", "services/consul", "nodes/dev"):
                page.go(view)
                page.wait_for_text("unknown", where="tbody[data-id*=consul] > tr > [data-label=Status]")
                assert "passing" not in page.text("tbody[data-id*=consul] > tr > [data-label=Status]")
                assert page.text("#state") == message
        wait_until_current(page, "passing")
        page.wait_for_text("All healthy", where="#status")
