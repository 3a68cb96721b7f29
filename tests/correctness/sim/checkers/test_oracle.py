"""Tests that the oracle and the history reject results and reads that contradict the committed log."""

import pytest

from coordd.messages.command import (
    Command,
    CommandResult,
    CreateSession,
    Done,
    ExpireSessions,
    KvDelete,
    KvPut,
    LockAcquire,
    LockGrant,
    LockRelease,
    RegisterClient,
    encode,
)
from coordd.messages.entry import CommandHeader, encode_command
from coordd.messages.query import KvPair, KvPairs
from coordd.state.machine import Applied
from tests.correctness.sim.checkers.history import History
from tests.correctness.sim.checkers.ledger import Ledger
from tests.correctness.sim.checkers.linearizability import FOREVER, Operation
from tests.correctness.sim.checkers.oracle import Oracle, model_value
from tests.correctness.sim.checkers.violation import Violation

TERM = 1


class CommittedLog:
    """Commits and applies one command per second."""

    def __init__(self) -> None:
        self.ledger = Ledger()
        self.now = 0.0
        self.oracle = Oracle(self.ledger, lambda: self.now)

    def add(self, command: Command, result: CommandResult, client: int = 0, number: int = 0) -> int:
        self.now += 1.0
        self.ledger.committed.append(TERM)
        self.oracle.committed()
        index = self.ledger.commit
        header = CommandHeader(int(self.now * 1e9), client, number, number)
        entry = encode_command(header, encode(command))
        self.oracle.applied(index, [(TERM, entry)], [Applied(index, client, number, result)])
        return index


def test_results_must_equal_the_models() -> None:
    log = CommittedLog()
    log.add(KvPut("k", b"1"), Done(1, version=1))
    log.add(KvPut("k", b"2", cas=1), Done(2, version=2))
    with pytest.raises(Violation, match="14: a result differs"):
        log.add(KvPut("k", b"3", cas=1), Done(3, version=3))


def test_deduplicated_write_must_return_its_first_result() -> None:
    log = CommittedLog()
    log.add(RegisterClient(), Done(1))
    log.add(KvPut("k", b"1"), Done(2, version=1), client=1, number=1)
    log.add(KvPut("k", b"1"), Done(2, version=1), client=1, number=1)
    log.oracle.check_result(1, 1, Done(2, version=1))
    with pytest.raises(Violation, match="13: a client received a wrong result"):
        log.oracle.check_result(1, 1, Done(3, version=2))
    with pytest.raises(Violation, match="13: a result differs"):
        log.add(KvPut("k", b"1"), Done(4, version=2), client=1, number=1)


def test_lock_must_be_granted_in_fifo_order() -> None:
    log = CommittedLog()
    for number, name in enumerate(("a", "b", "c"), 1):
        log.add(CreateSession(name, "", ttl_ms=1000, lock_delay_ms=0, node_checks=()), Done(number))
    log.add(LockAcquire("q", "a"), LockGrant(4, token=4, holder="a"))
    log.add(LockAcquire("q", "b", 60_000), LockGrant(5, position=1, holder="a"))
    log.add(LockAcquire("q", "c", 60_000), LockGrant(6, position=2, holder="a"))
    log.add(LockRelease("q", 4), Done(7))
    log.oracle.observe_revision(("lock", "q"), (("b", 7, ("c",)),), 7)
    with pytest.raises(Violation, match="14"):
        log.add(LockAcquire("q", "c", 60_000), LockGrant(8, token=7, holder="c"))


def test_read_must_return_a_value_from_its_interval() -> None:
    log = CommittedLog()
    log.add(KvPut("k", b"1"), Done(1, version=1))
    log.add(KvPut("x", b"1"), Done(2, version=1))
    log.add(KvDelete("k"), Done(3))
    value = model_value(KvPairs((KvPair("k", b"1", 0, 1, 1, 0, 1),)))
    log.oracle.observe_revision(("kv", "k"), value, lowest=2)
    log.oracle.observe_revision(("kv", "k"), (), lowest=3)
    log.oracle.observe_revision(("tree", "k"), value, lowest=2, highest=2)
    for subject in (("kv", "k"), ("tree", "k")):
        with pytest.raises(Violation, match="12: a read returned a value that was not current"):
            log.oracle.observe_revision(subject, value, lowest=3)
    with pytest.raises(Violation, match="12"):
        log.oracle.observe_revision(("tree", "k"), (), lowest=2, highest=2)
    assert [log.oracle.commit_at(time) for time in (-1.0, 0.5, 1.0, 2.9, 9.0)] == [0, 0, 1, 2, 3]


def test_session_must_not_expire_early() -> None:
    log = CommittedLog()
    log.oracle.promised("s", 0.9)
    log.add(CreateSession("s", "", ttl_ms=1000, lock_delay_ms=0, node_checks=()), Done(1))
    log.oracle.promised("s", 1.9)
    log.add(ExpireSessions(TERM + 1, (("s", 1),)), Done(2, ok=False))
    log.add(ExpireSessions(TERM, (("s", 1),)), Done(3))
    log.oracle.promised("s", 2.5)
    with pytest.raises(Violation, match="expired early"):
        log.oracle.promised("s", 3.5)


def test_fenced_write_with_a_stale_token_is_a_violation() -> None:
    history = History()
    history.granted("l", "a", 4)
    history.fenced_write("l", 4, 6)
    history.granted("l", "b", 7)
    history.verify(lambda key, value: None)
    history.fenced_write("l", 4, 8)
    with pytest.raises(Violation, match="14: a fenced write after a newer grant"):
        history.verify(lambda key, value: None)


def test_unacknowledged_put_is_decided_by_the_log() -> None:
    history = History()
    history.add(("kv", "k"), Operation(0.0, FOREVER, ("put", b"1")))
    history.add(("kv", "k"), Operation(5.0, 6.0, ("get",), ()))
    history.verify(lambda key, value: None)
    with pytest.raises(Violation, match="12"):
        history.verify(lambda key, value: 4.0)
    log = CommittedLog()
    log.add(KvPut("k", b"1"), Done(1, version=1))
    assert (log.oracle.written_at("k", b"1"), log.oracle.written_at("k", b"2")) == (1.0, None)
