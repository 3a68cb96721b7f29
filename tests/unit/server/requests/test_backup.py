"""Tests that a server exports its state in chunks, with limits on the number and duration of exports."""

from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError
from coordd.messages.archive import SaveRequest, StateChunk
from coordd.messages.client import ReplyBody
from coordd.messages.command import KvPut
from coordd.server.requests.backup import IDLE_S, MAX_S, MOST
from tests.support.server.builders import write
from tests.support.server.harness import MakeServer, RequestHarness, code


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    """Return a server whose state needs several chunks."""
    server = make_server()
    for number in range(3):
        server.request(write(KvPut(f"k{number}", bytes(400_000))))
    return server


def chunk(body: ReplyBody) -> StateChunk:
    assert isinstance(body, StateChunk), body
    return body


def test_chunks_come_in_order_and_the_last_one_can_be_repeated(server: RequestHarness) -> None:
    first = chunk(server.request(SaveRequest()))
    assert first.info.index == server.node.machine.applied
    second = chunk(server.request(SaveRequest(first.save, 1)))
    assert chunk(server.request(SaveRequest(first.save, 1))) == second
    assert second.data not in (b"", first.data)
    assert code(server.request(SaveRequest(first.save, 3))) == "not-found"
    number = 2
    while chunk(server.request(SaveRequest(first.save, number))).data:
        number += 1
    assert number < 10


def test_concurrent_saves_are_limited(server: RequestHarness) -> None:
    for _ in range(MOST):
        chunk(server.request(SaveRequest()))
    assert code(server.request(SaveRequest())) == "busy"
    server.now += IDLE_S + 1
    server.clients.tick(server.now)
    assert server.request(SaveRequest(stale=True)).save  # type: ignore[union-attr]


def test_abandoned_save_expires(server: RequestHarness) -> None:
    save = chunk(server.request(SaveRequest(stale=True))).save
    for _ in range(int(MAX_S / IDLE_S) + 1):
        assert chunk(server.request(SaveRequest(save)))
        server.now += IDLE_S
        server.clients.tick(server.now)
    assert code(server.request(SaveRequest(save))) == "not-found"


def test_follower_serves_only_stale_saves(make_server: MakeServer) -> None:
    server = make_server()
    server.request(write(KvPut("a", b"")))
    server.depose()
    server.run()
    assert code(server.request(SaveRequest())) == "not-leader"
    assert chunk(server.request(SaveRequest(stale=True))).data


def test_full_disk_allows_only_stale_saves(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = server.node.machine
    machine.commit()
    committed = machine.applied
    server.request(write(KvPut("new", b"")))

    monkeypatch.setattr(machine, "commit", Mock(side_effect=DiskFullError("no space left")))
    assert code(server.request(SaveRequest())) == "busy"
    assert chunk(server.request(SaveRequest(stale=True))).info.index == committed < machine.applied
    monkeypatch.undo()
    server.node.holding = True  # a checkpoint blocks writes
    assert code(server.request(SaveRequest())) == "busy"
    assert chunk(server.request(SaveRequest(stale=True))).info.index == committed
