"""Servers for tests, closed at the end."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.server.settings import LimitSettings
from tests.unit.server.support import MakeDesk, MakeWorld, RequestHarness, World, upgrade


@pytest.fixture
def make_desk(tmp_path: Path) -> Iterator[MakeDesk]:
    """`make_desk(servers=3, lead=True, bootstrapped=True, **limits)`."""
    desks: list[RequestHarness] = []

    def make(servers: int = 3, *, lead: bool = True, bootstrapped: bool = True, **limits: int) -> RequestHarness:
        directory = tmp_path / f"desk{len(desks)}"
        desks.append(RequestHarness(directory, servers, bootstrapped=bootstrapped, limits=LimitSettings(**limits)))
        if lead and bootstrapped:
            desks[-1].lead()
        return desks[-1]

    yield make
    for desk in desks:
        desk.close()


@pytest.fixture
def desk(make_desk: MakeDesk) -> RequestHarness:
    """The leader of three servers."""
    return make_desk()


@pytest.fixture
def upgraded(make_desk: MakeDesk) -> RequestHarness:
    """A single server, which has raised the feature level."""
    desk: RequestHarness = make_desk(1)
    upgrade(desk)
    return desk


@pytest.fixture
def make_world(tmp_path: Path) -> Iterator[MakeWorld]:
    """`make_world(servers=1, lead=False, bootstrapped=True)`."""
    worlds: list[World] = []

    def make(servers: int = 1, *, lead: bool = False, bootstrapped: bool = True) -> World:
        worlds.append(World(tmp_path / f"world{len(worlds)}", servers, bootstrapped=bootstrapped))
        if lead:
            worlds[-1].lead()
        return worlds[-1]

    yield make
    for world in worlds:
        world.close()


@pytest.fixture
def world(make_world: MakeWorld) -> World:
    """A leader that is alone."""
    return make_world(lead=True)
