"""The fixture for tests of templates in virtual time."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.server.harness import RequestHarness
from tests.unit.cli.watching.driver import Driver


@pytest.fixture
def driver(tmp_path: Path) -> Iterator[Driver]:
    """Yield a driver whose token may read all services and nodes, and the keys below `app/`."""
    with closing(RequestHarness(tmp_path / "server", 1)) as server:
        server.become_leader()
        driver = Driver(server, tmp_path)
        driver.allow('{"service_prefix": {"": "read"}, "node_prefix": {"": "read"}, "key_prefix": {"app/": "read"}}')
        yield driver
