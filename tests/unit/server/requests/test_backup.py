"""A server gives out its state in portions, to few at once and not for ever."""

from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError
from coordd.messages.archive import SaveRequest, StateChunk
from coordd.messages.client import Error, ReplyBody
from coordd.messages.command import KvPut
from coordd.server.requests.backup import IDLE_SECONDS, LONGEST_SECONDS, MOST
from tests.unit.server.builders import write
from tests.unit.server.support import MakeServer, RequestHarness


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    """Its state needs several portions."""
    server: RequestHarness = make_server()
    for number in range(3):
        server.request(write(KvPut(f"k{number}", bytes(400_000))))
    return server


def chunk(body: ReplyBody) -> StateChunk:
    assert isinstance(body, StateChunk), body
    return body


def code(body: ReplyBody) -> str:
    return body.code if isinstance(body, Error) else ""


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


def test_there_are_few_at_once(server: RequestHarness) -> None:
    for _ in range(MOST):
        chunk(server.request(SaveRequest()))
    assert code(server.request(SaveRequest())) == "busy"
    server.now += IDLE_SECONDS + 1
    server.clients.tick(server.now)
    assert server.request(SaveRequest(stale=True)).save  # type: ignore[union-attr]


def test_abandoned_save_expires(server: RequestHarness) -> None:
    save = chunk(server.request(SaveRequest(stale=True))).save
    for _ in range(int(LONGEST_SECONDS / IDLE_SECONDS) + 1):
        assert chunk(server.request(SaveRequest(save)))
        server.now += IDLE_SECONDS
        server.clients.tick(server.now)
    assert code(server.request(SaveRequest(save))) == "not-found"


def test_only_a_leader_gives_out_what_is_surely_current(make_server: MakeServer) -> None:
    server: RequestHarness = make_server()
    server.request(write(KvPut("a", b"")))
    server.depose()
    server.run()
    assert code(server.request(SaveRequest())) == "not-leader"
    assert chunk(server.request(SaveRequest(stale=True))).data


def test_on_a_full_disk_only_a_state_that_may_be_older_is_given_out(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = server.node.machine
    machine.commit()
    committed = machine.applied
    server.request(write(KvPut("new", b"")))

    monkeypatch.setattr(machine, "commit", Mock(side_effect=DiskFullError("no space left")))
    assert code(server.request(SaveRequest())) == "busy"
    assert chunk(server.request(SaveRequest(stale=True))).info.index == committed < machine.applied
    monkeypatch.undo()
    server.node.holding = True  # the write-ahead log is being moved, and nobody may write
    assert code(server.request(SaveRequest())) == "busy"
    assert chunk(server.request(SaveRequest(stale=True))).info.index == committed
