"""Tests that a client's connections lose no event between two loop iterations."""

import random
import select
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from coordd.client.connections import links as links_module
from coordd.client.connections.links import Links
from coordd.client.protocol.calls import Call
from coordd.client.protocol.core import ClientCore
from coordd.errors import ConfigError
from coordd.messages.client import AgentBeat, HeartbeatAck, Reply
from coordd.messages.codec import decode_request, encode_reply
from coordd.resolver.hosts import Resolver
from coordd.transport.clients import ClientSocket, close_context, open_context
from coordd.transport.security import generate
from coordd.transport.sockets import readable
from tests.support.waiting import wait_for
from tests.unit.transport.support import collect

NOW = 1000.0
"""A frozen clock, so that no periodic check of the connections is due."""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ClientSocket]:
    context = open_context()
    socket = ClientSocket.on_path(context, tmp_path / "socket")
    yield socket
    socket.close()
    close_context(context)


@pytest.fixture
def core(server: ClientSocket) -> ClientCore:
    return ClientCore({server.address: ""}, NOW, rng=random.Random(1))


@pytest.fixture
def links(core: ClientCore) -> Iterator[Links]:
    """Yield links that have connected, driven only by the one edge that their descriptor signals."""
    context, poll = open_context(), select.poll()
    links = Links(core, context, generate(), lambda connection: poll.register(connection.poll_target), lambda _: None)
    links.run_once(NOW)

    def is_connected() -> bool:
        if poll.poll(100):
            links.run_once(NOW, woken=())
        return bool(core.servers.up)

    wait_for(is_connected)
    yield links
    links.close()
    close_context(context)


def begin_heartbeat(core: ClientCore) -> Call:
    call = core.new_call(AgentBeat("h1"), NOW, timeout=5)
    core.start(call, NOW)
    return call


def test_connection_that_comes_up_between_poll_and_iteration_is_used(core: ClientCore, links: Links) -> None:
    assert core.servers.up


def test_one_run_decodes_a_bounded_number_of_bytes(
    server: ClientSocket, core: ClientCore, links: Links, monkeypatch: pytest.MonkeyPatch
) -> None:
    begin_heartbeat(core)
    links.run_once(NOW)
    [(connection, _)] = wait_for(lambda: server.receive(1, 1000))
    for _ in range(20):
        assert server.send(connection, bytes(300_000))
    per_run: list[int] = []

    def count(*arguments: object, **options: object) -> None:
        per_run[-1] += 1

    def has_received_all() -> bool:
        per_run.append(0)
        links.run_once(NOW + len(per_run))
        return sum(per_run) == 20

    monkeypatch.setattr(core, "received", count)
    wait_for(has_received_all)
    assert max(per_run) <= 3


class ResolvingLinks:
    """`Links` to a server that is given by its host name, with fake DNS and no network."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, name: str = "s1:8311") -> None:
        self.known: dict[str, tuple[str, ...]] = {}
        self.now = NOW
        resolver = Resolver(look_up=self._look_up, clock=lambda: self.now, start=lambda work: work())
        monkeypatch.setattr(links_module, "Resolver", lambda: resolver)
        monkeypatch.setattr(Links, "_open", lambda links, address, key, is_urgent: True)
        self.core = ClientCore({name: "KEY"}, NOW, rng=random.Random(1))
        self.links = Links(self.core, cast(Any, None), cast(Any, None), lambda _: None, lambda _: None)

    def _look_up(self, address: str) -> tuple[str, ...]:
        if address not in self.known:
            raise ConfigError(f"the name in {address} can't be resolved")
        return self.known[address]

    def targets(self, seconds: float = 0.0) -> dict[str, str]:
        self.now += seconds
        self.links.run_once(self.now)
        return dict(self.core.targets)


def test_name_resolves_to_all_its_addresses_until_a_server_is_up(monkeypatch: pytest.MonkeyPatch) -> None:
    named = ResolvingLinks(monkeypatch)
    call = begin_heartbeat(named.core)
    assert named.targets() == {}
    assert named.links.next_deadline is not None
    assert named.links.next_deadline < NOW + 0.1
    named.targets(5)
    ((completed, error),) = named.core.take_completed()
    assert completed is call
    assert str(error).endswith("before the deadline: the name in s1:8311 can't be resolved")

    named.known["s1:8311"] = ("10.0.0.1:8311", "10.0.0.2:8311")
    assert named.targets(1.1) == {"10.0.0.1:8311": "KEY", "10.0.0.2:8311": "KEY"}
    named.core.connected("10.0.0.1:8311", named.now)
    named.known["s1:8311"] = ("10.0.0.9:8311",)
    assert "10.0.0.9:8311" not in named.targets(100)
    named.core.lost("10.0.0.1:8311", named.now)
    assert named.targets(1) == {"10.0.0.9:8311": "KEY"}


def test_received_reply_counts_even_after_the_deadline(server: ClientSocket, core: ClientCore, links: Links) -> None:
    """The process or its host may have been paused."""
    call = begin_heartbeat(core)
    links.run_once(NOW)
    ((client, frame),) = collect(lambda: server.receive(10, 1000))
    assert server.send(client, encode_reply(Reply(decode_request(frame).id, HeartbeatAck(100))))
    (connection,) = (link.connection for link in links._links.values())
    wait_for(lambda: readable(connection._dealer))
    links.run_once(NOW + 60)
    assert core.take_completed() == [(call, HeartbeatAck(100))]
