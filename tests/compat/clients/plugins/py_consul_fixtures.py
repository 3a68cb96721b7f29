"""A pytest plugin that runs py-consul's suite against `coordctl dev` instead of Consul containers.

One agent serves many tests, and is reset between them. It is replaced after a test that stops or reconfigures it.
"""

import asyncio
import re
import time
import uuid
from collections.abc import Coroutine, Iterator
from typing import Any, NamedTuple

import pytest
from coordctl_dev import Dev

VERSION = "1.20.6"
"""The first of the Consul versions for which the suite is written."""

LEFT_OUT = {
    "test_config.py": "configuration entries belong to the service mesh",
    "test_connect.py": "intentions and certificates of the service mesh",
    "test_discovery_chain.py": "discovery chains belong to the service mesh",
    "test_catalog_gateway_services": "gateways belong to the service mesh",
    "test_agent_service_connect": "sidecars belong to the service mesh",
    "test_agent_service_register_kind_proxy_locality": "proxies belong to the service mesh",
}
"""Files and tests for features that coordd does not have."""

USED_UP = ("test_agent_leave", "test_agent_token_set", "test_snapshot_save_and_restore")
"""These tests stop their agent, or remove its token."""

SLOWER = 5
"""The suite checks 40 ms after a change, and uses TTLs of 100 ms. A busy machine needs longer for a request."""
SLOWER_TASKS = 50
"""The suite's tasks overwrite a value after 10 ms, by when the test must have read it."""


class Instance(NamedTuple):
    """The value that the suite expects from its fixtures."""

    container: None
    port: int
    version: str


class _Agents:
    """One agent with access control and one without, started on demand."""

    def __init__(self) -> None:
        self._running: dict[bool, Dev] = {}

    def take(self, access_control: bool) -> Dev:
        dev = self._running.get(access_control)
        if dev is None:
            dev = self._running[access_control] = Dev("--scripts", token=uuid.uuid4().hex if access_control else "")
        else:
            dev.empty()
        return dev

    def give_back(self, dev: Dev, test: str) -> None:
        if test in USED_UP or not dev.is_running:
            dev.close()
            del self._running[bool(dev.token)]

    def close(self) -> None:
        for dev in self._running.values():
            dev.close()


@pytest.fixture(autouse=True)
def slower(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stretch all sleeps of a test, and the TTLs that they relate to."""
    pause, pause_task = time.sleep, asyncio.sleep

    def sleep(seconds: float) -> None:
        pause(SLOWER * seconds)

    def sleep_task(seconds: float, result: Any = None) -> Coroutine[Any, Any, Any]:
        return pause_task(SLOWER_TASKS * seconds, result)

    def ttl_check(ttl: str) -> dict[str, str]:
        return {"ttl": re.sub(r"^\d+(?=m?s$)", lambda number: str(SLOWER * int(number[0])), ttl)}

    monkeypatch.setattr(time, "sleep", sleep)
    monkeypatch.setattr(asyncio, "sleep", sleep_task)
    monkeypatch.setattr("consul.check.Check.ttl", ttl_check)


@pytest.fixture(scope="session")
def agents() -> Iterator[_Agents]:
    agents = _Agents()
    yield agents
    agents.close()


@pytest.fixture
def consul_instance(agents: _Agents, request: pytest.FixtureRequest) -> Iterator[Instance]:
    dev = agents.take(False)
    yield Instance(None, dev.http_port, VERSION)
    agents.give_back(dev, request.node.name)


@pytest.fixture
def acl_consul_instance(agents: _Agents, request: pytest.FixtureRequest) -> Iterator[tuple[Instance, str]]:
    dev = agents.take(True)
    yield Instance(None, dev.http_port, VERSION), dev.token
    agents.give_back(dev, request.node.name)


@pytest.fixture
def consul_port(consul_instance: Instance) -> tuple[int, str]:
    return consul_instance.port, consul_instance.version


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    left_out = [item for item in items if item.path.name in LEFT_OUT or item.name in LEFT_OUT]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if item not in left_out]
