"""Fixtures for a development cluster and a browser. Selenium is imported late, since it may be missing."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from selenium import webdriver

    from tests.e2e.ui.browser import DevCluster, Page


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DevCluster]:
    from tests.e2e.ui.browser import HOSTILE, dev

    with dev(tmp_path_factory.mktemp("dev")) as started:
        for service in ("web", "db"):
            started.coordctl("services", "register", service, "--port", "80", "--tag", "v1", "--ttl", "1h")
        started.coordctl("checks", "pass", "service:web", "--note", HOSTILE)
        started.coordctl("kv", "put", "config/color", "red\ngreen")
        started.coordctl("kv", "put", HOSTILE, HOSTILE)
        yield started


@pytest.fixture(scope="module")
def driver() -> Iterator[webdriver.Chrome]:
    from tests.e2e.ui.browser import browser

    with browser() as started:
        yield started


@pytest.fixture
def page(driver: webdriver.Chrome, cluster: DevCluster) -> Iterator[Page]:
    from tests.e2e.ui.browser import Page

    page = Page(driver, cluster.page)
    yield page
    assert page.console_errors() == []
