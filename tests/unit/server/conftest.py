"""Servers for tests, closed at the end."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.server.settings import LimitSettings
from tests.unit.server.support import MakeNode, MakeServer, NodeHarness, RequestHarness, upgrade


@pytest.fixture
def make_server(tmp_path: Path) -> Iterator[MakeServer]:
    """`make_server(servers=3, lead=True, bootstrapped=True, **limits)`."""
    harnesses: list[RequestHarness] = []

    def make(servers: int = 3, *, lead: bool = True, bootstrapped: bool = True, **limits: int) -> RequestHarness:
        directory = tmp_path / f"server{len(harnesses)}"
        harnesses.append(RequestHarness(directory, servers, bootstrapped=bootstrapped, limits=LimitSettings(**limits)))
        if lead and bootstrapped:
            harnesses[-1].become_leader()
        return harnesses[-1]

    yield make
    for server in harnesses:
        server.close()


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    """The leader of three servers."""
    return make_server()


@pytest.fixture
def upgraded(make_server: MakeServer) -> RequestHarness:
    """A single server, which has raised the feature level."""
    server: RequestHarness = make_server(1)
    upgrade(server)
    return server


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[MakeNode]:
    """`make_node(servers=1, lead=False, bootstrapped=True)`."""
    harnesses: list[NodeHarness] = []

    def make(servers: int = 1, *, lead: bool = False, bootstrapped: bool = True) -> NodeHarness:
        harnesses.append(NodeHarness(tmp_path / f"node{len(harnesses)}", servers, bootstrapped=bootstrapped))
        if lead:
            harnesses[-1].become_leader()
        return harnesses[-1]

    yield make
    for harness in harnesses:
        harness.close()


@pytest.fixture
def harness(make_node: MakeNode) -> NodeHarness:
    """A leader that is alone."""
    return make_node(lead=True)
