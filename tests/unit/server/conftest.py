"""Fixtures that create servers and close them after the test."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.messages.levels import SUPPORTED
from coordd.server.settings import LimitSettings
from tests.support.server.harness import MakeNode, MakeServer, NodeHarness, RequestHarness


@pytest.fixture
def make_server(tmp_path: Path) -> Iterator[MakeServer]:
    harnesses: list[RequestHarness] = []

    def make(
        servers: int = 3, *, lead: bool = True, bootstrapped: bool = True, level: int = SUPPORTED, **limits: int
    ) -> RequestHarness:
        directory = tmp_path / f"server{len(harnesses)}"
        settings = LimitSettings(**limits)
        harnesses.append(RequestHarness(directory, servers, bootstrapped=bootstrapped, limits=settings, level=level))
        if lead and bootstrapped:
            harnesses[-1].become_leader()
        return harnesses[-1]

    yield make
    for server in harnesses:
        server.close()


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    """Return the leader of three servers."""
    return make_server()


@pytest.fixture
def single(make_server: MakeServer) -> RequestHarness:
    """Return the leader of a cluster of one server."""
    return make_server(1)


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[MakeNode]:
    harnesses: list[NodeHarness] = []

    def make(servers: int = 1, *, lead: bool = False, bootstrapped: bool = True, level: int = SUPPORTED) -> NodeHarness:
        harnesses.append(
            NodeHarness(tmp_path / f"node{len(harnesses)}", servers, bootstrapped=bootstrapped, level=level)
        )
        if lead:
            harnesses[-1].become_leader()
        return harnesses[-1]

    yield make
    for harness in harnesses:
        harness.close()


@pytest.fixture
def harness(make_node: MakeNode) -> NodeHarness:
    """Return the node of a single server, as the leader."""
    return make_node(lead=True)
