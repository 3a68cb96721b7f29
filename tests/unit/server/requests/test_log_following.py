"""Tests that a follower of the log for backups gets committed entries in order, and an error at every gap."""

import pytest

from coordd.messages.archive import FollowLog, LogPiece, SaveRequest
from coordd.messages.command import KvPut
from coordd.messages.entry import COMMAND
from coordd.storage.writer import ReadLog
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness, code


def followed(server: RequestHarness, after: int, term: int) -> LogPiece:
    return expect(LogPiece, server.request(FollowLog(after, term)))


@pytest.mark.parametrize("in_memory", [True, False])
def test_entries_after_a_backup_come_in_order(server: RequestHarness, *, in_memory: bool) -> None:
    server.request(write(KvPut("a", b"1")))
    info = server.request(SaveRequest(whole=True)).info
    assert followed(server, info.index, info.term).entries == ()
    for number in range(3):
        server.request(write(KvPut("a", b"value %d" % number)))
    if not in_memory:
        server.node.raft.replica.log.evict(0)
    server.disk.seen.clear()
    piece = followed(server, info.index, info.term)
    assert piece.cluster
    assert any(isinstance(job, ReadLog) for job in server.disk.seen) != in_memory
    assert [entry[0] for _, entry in piece.entries] == [COMMAND] * 3
    assert [b"value %d" % number in entry for number, (_, entry) in enumerate(piece.entries)] == [True] * 3
    last_term = piece.entries[-1][0]
    assert followed(server, info.index + 3, last_term).entries == ()


def test_uncommitted_entries_are_not_returned(server: RequestHarness) -> None:
    applied, log = server.node.machine.applied, server.node.raft.replica.log
    server.enqueue(write(KvPut("a", b"1")))
    server.run_once()
    assert log.last > applied
    number = server.enqueue(FollowLog(applied, log.term(applied) or 0))
    server.run_once()
    [piece] = server.replies.to(number)
    assert piece == LogPiece(piece.cluster, (), piece.lag, piece.complete_at)


def test_diverged_history_is_a_conflict(server: RequestHarness) -> None:
    server.request(write(KvPut("a", b"1")))
    applied = server.node.machine.applied
    assert code(server.request(FollowLog(applied, 99))) == "conflict"
    assert server.metrics.archiver_polls == 0
    followed(server, applied, server.node.raft.replica.log.term(applied) or 0)
    assert server.metrics.archiver_polls == 1
    assert code(server.request(FollowLog(applied + 1, 1))) == "conflict"


def test_compacted_log_is_reported(server: RequestHarness) -> None:
    server.request(write(KvPut("a", b"1")))
    log = server.node.raft.replica.log
    log.compacted(log.last - 1, log.term(log.last - 1) or 0)
    assert code(server.request(FollowLog(0, 0))) == "not-found"


def test_follower_redirects_to_the_leader(server: RequestHarness) -> None:
    server.depose()
    server.run()
    assert code(server.request(FollowLog(0, 0))) == "not-leader"


def test_times_follow_the_leaders_clock_when_replicated_time_lags(server: RequestHarness) -> None:
    """Replicated time catches up with a clock that jumped ahead at only a hundredth of real time."""
    server.request(write(KvPut("a", b"1")))
    server.wall += 3600
    machine, log = server.node.machine, server.node.raft.replica.log
    piece = followed(server, machine.applied, log.term(machine.applied) or 0)
    assert 3590 < piece.lag / 1e9 < 3601
    info = server.request(SaveRequest()).info
    assert 3590 < (info.time - machine.state_time) / 1e9 < 3601
