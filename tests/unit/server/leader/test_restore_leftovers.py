"""The leader clears away what a restore has left behind."""

import pytest

from coordd.messages.archive import (
    BeginRestore,
    FinishRestore,
    RestoreRows,
    SaveRequest,
    StateChunk,
)
from coordd.messages.client import Error, Renewed, RenewSession, Written
from coordd.messages.command import CreateSession, Done, Failure, KvPut, LockAcquire
from coordd.server.leader.expiry import ABANDONED_SECONDS
from tests.unit.server.builders import expect, write
from tests.unit.server.support import MakeDesk, RequestHarness, until


@pytest.fixture
def desk(make_desk: MakeDesk) -> RequestHarness:
    """A portion of a restore has come."""
    desk: RequestHarness = make_desk(1)
    until(desk, lambda: desk.world.node.machine.feature_level >= 2)
    desk.answer(write(KvPut("a", b"1")))
    saved = expect(StateChunk, desk.answer(SaveRequest()))
    desk.answer(write(BeginRestore("r", saved.info)))
    desk.answer(write(RestoreRows("r", 0, saved.data)))
    return desk


def left(desk: RequestHarness) -> bool:
    return desk.world.node.machine.restore_leftovers() is not None


def test_the_old_state_goes_after_a_restore(desk: RequestHarness) -> None:
    assert left(desk)
    reply = expect(Written, desk.answer(write(FinishRestore("r", 1))))
    assert isinstance(reply.result, Done), reply
    until(desk, lambda: not left(desk), 1.0)


def test_holders_of_locks_are_ended_before_the_restore(desk: RequestHarness) -> None:
    """In commands of their own: one for all would keep the servers from everything else."""
    desk.answer(write(CreateSession("s", "", ttl_ms=60_000, node_checks=())))
    desk.answer(write(LockAcquire("lock", "s")))
    before = desk.world.node.machine.applied
    assert expect(Written, desk.answer(write(FinishRestore("r", 1)))).result == Done(before + 2)


def test_no_session_is_renewed_while_a_restore_ends_them(desk: RequestHarness) -> None:
    """Others may have its locks one TTL after the restore was proposed, however long that takes to be applied."""
    until(desk, lambda: desk.world.node.machine.feature_level >= 4)
    desk.answer(write(CreateSession("s", "", ttl_ms=60_000, node_checks=())))
    assert isinstance(desk.answer(RenewSession("s")), Renewed)
    assert isinstance(expect(Written, desk.answer(write(FinishRestore("another", 1)))).result, Failure)
    assert isinstance(desk.answer(RenewSession("s")), Renewed), "it was not restored"
    restoring, renewing = desk.put_in(write(FinishRestore("r", 1))), desk.put_in(RenewSession("s"))
    desk.run()
    assert isinstance(desk.told.to(restoring)[0], Written)
    assert desk.told.codes()[-2:] == [(renewing, "busy"), (restoring, "Written")]
    assert expect(Error, desk.answer(RenewSession("s"))).code == "not-found"


def test_abandoned_restore_is_cleared(desk: RequestHarness) -> None:
    desk.pass_time(ABANDONED_SECONDS - 10)
    assert left(desk)
    until(desk, lambda: not left(desk), 20.0)
    reply = expect(Written, desk.answer(write(FinishRestore("r", 1))))
    assert isinstance(reply.result, Failure)
    assert "no such restore is under way" in reply.result.text
