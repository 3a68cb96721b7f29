"""A server gives out its state in portions, to few at once and not for ever."""

from unittest.mock import Mock

import pytest

from coordd.errors import DiskFullError
from coordd.messages.archive import SaveRequest, StateChunk
from coordd.messages.client import Error, ReplyBody
from coordd.messages.command import KvPut
from coordd.server.requests.backup import IDLE_SECONDS, LONGEST_SECONDS, MOST
from tests.unit.server.builders import write
from tests.unit.server.support import MakeDesk, RequestHarness


@pytest.fixture
def desk(make_desk: MakeDesk) -> RequestHarness:
    """Its state needs several portions."""
    desk: RequestHarness = make_desk()
    for number in range(3):
        desk.answer(write(KvPut(f"k{number}", bytes(400_000))))
    return desk


def chunk(body: ReplyBody) -> StateChunk:
    assert isinstance(body, StateChunk), body
    return body


def code(body: ReplyBody) -> str:
    return body.code if isinstance(body, Error) else ""


def test_chunks_come_in_order_and_the_last_one_can_be_repeated(desk: RequestHarness) -> None:
    first = chunk(desk.answer(SaveRequest()))
    assert first.info.index == desk.world.node.machine.applied
    second = chunk(desk.answer(SaveRequest(first.save, 1)))
    assert chunk(desk.answer(SaveRequest(first.save, 1))) == second
    assert second.data not in (b"", first.data)
    assert code(desk.answer(SaveRequest(first.save, 3))) == "not-found"
    number = 2
    while chunk(desk.answer(SaveRequest(first.save, number))).data:
        number += 1
    assert number < 10


def test_there_are_few_at_once(desk: RequestHarness) -> None:
    for _ in range(MOST):
        chunk(desk.answer(SaveRequest()))
    assert code(desk.answer(SaveRequest())) == "busy"
    desk.world.now += IDLE_SECONDS + 1
    desk.side.tick(desk.now)
    assert desk.answer(SaveRequest(stale=True)).save  # type: ignore[union-attr]


def test_abandoned_save_expires(desk: RequestHarness) -> None:
    save = chunk(desk.answer(SaveRequest(stale=True))).save
    for _ in range(int(LONGEST_SECONDS / IDLE_SECONDS) + 1):
        assert chunk(desk.answer(SaveRequest(save)))
        desk.world.now += IDLE_SECONDS
        desk.side.tick(desk.now)
    assert code(desk.answer(SaveRequest(save))) == "not-found"


def test_only_a_leader_gives_out_what_is_surely_current(make_desk: MakeDesk) -> None:
    desk: RequestHarness = make_desk()
    desk.answer(write(KvPut("a", b"")))
    desk.world.depose()
    desk.run()
    assert code(desk.answer(SaveRequest())) == "not-leader"
    assert chunk(desk.answer(SaveRequest(stale=True))).data


def test_on_a_full_disk_only_a_state_that_may_be_older_is_given_out(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = desk.world.node.machine
    machine.commit()
    committed = machine.applied
    desk.answer(write(KvPut("new", b"")))

    monkeypatch.setattr(machine, "commit", Mock(side_effect=DiskFullError("no space left")))
    assert code(desk.answer(SaveRequest())) == "busy"
    assert chunk(desk.answer(SaveRequest(stale=True))).info.index == committed < machine.applied
    monkeypatch.undo()
    desk.world.node.holding = True  # the write-ahead log is being moved, and nobody may write
    assert code(desk.answer(SaveRequest())) == "busy"
    assert chunk(desk.answer(SaveRequest(stale=True))).info.index == committed
