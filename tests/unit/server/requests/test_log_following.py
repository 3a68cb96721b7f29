"""Whoever keeps the log beside backups gets the committed entries in order, and hears of every gap."""

from typing import Any

import pytest

from coordd.messages.archive import FollowLog, LogPiece, SaveRequest
from coordd.messages.client import Error
from coordd.messages.command import KvPut
from coordd.messages.entry import COMMAND
from coordd.storage.writer import ReadLog
from tests.unit.server.builders import expect, write
from tests.unit.server.support import RequestHarness


def followed(desk: RequestHarness, after: int, term: int) -> LogPiece:
    return expect(LogPiece, desk.answer(FollowLog(after, term)))


def code(body: Any) -> str:
    return body.code if isinstance(body, Error) else ""


@pytest.mark.parametrize("in_memory", [True, False])
def test_entries_after_a_backup_come_in_order(desk: RequestHarness, *, in_memory: bool) -> None:
    desk.answer(write(KvPut("a", b"1")))
    info = desk.answer(SaveRequest(whole=True)).info  # type: ignore[union-attr]
    assert followed(desk, info.index, info.term).entries == ()
    for number in range(3):
        desk.answer(write(KvPut("a", b"value %d" % number)))
    if not in_memory:
        desk.world.node.raft.replica.log.evict(0)
    desk.world.disk.seen.clear()
    piece = followed(desk, info.index, info.term)
    assert piece.cluster
    assert any(isinstance(job, ReadLog) for job in desk.world.disk.seen) != in_memory
    assert [entry[0] for _, entry in piece.entries] == [COMMAND] * 3
    assert [b"value %d" % number in entry for number, (_, entry) in enumerate(piece.entries)] == [True] * 3
    last_term = piece.entries[-1][0]
    assert followed(desk, info.index + 3, last_term).entries == ()


def test_what_is_not_committed_is_not_given_out(desk: RequestHarness) -> None:
    applied, log = desk.world.node.machine.applied, desk.world.node.raft.replica.log
    desk.put_in(write(KvPut("a", b"1")))
    desk.turn()
    assert log.last > applied
    number = desk.put_in(FollowLog(applied, log.term(applied) or 0))
    desk.turn()
    [piece] = desk.told.to(number)
    assert piece == LogPiece(piece.cluster, (), piece.lag, piece.complete_at)


def test_another_history_is_a_conflict(desk: RequestHarness) -> None:
    desk.answer(write(KvPut("a", b"1")))
    applied = desk.world.node.machine.applied
    assert code(desk.answer(FollowLog(applied, 99))) == "conflict"
    assert code(desk.answer(FollowLog(applied + 1, 1))) == "conflict"


def test_compacted_log_is_reported(desk: RequestHarness) -> None:
    desk.answer(write(KvPut("a", b"1")))
    log = desk.world.node.raft.replica.log
    log.compacted(log.last - 1, log.term(log.last - 1) or 0)
    assert code(desk.answer(FollowLog(0, 0))) == "not-found"


def test_only_a_leader_answers(desk: RequestHarness) -> None:
    desk.world.depose()
    desk.run()
    assert code(desk.answer(FollowLog(0, 0))) == "not-leader"


def test_times_follow_the_leaders_clock_when_replicated_time_lags(desk: RequestHarness) -> None:
    """It follows a clock that was set an hour ahead at a hundredth of the pace."""
    desk.answer(write(KvPut("a", b"1")))
    desk.wall += 3600
    machine, log = desk.world.node.machine, desk.world.node.raft.replica.log
    piece = followed(desk, machine.applied, log.term(machine.applied) or 0)
    assert 3590 < piece.lag / 1e9 < 3601
    info = desk.answer(SaveRequest()).info  # type: ignore[union-attr]
    assert 3590 < (info.time - machine.state_time) / 1e9 < 3601
