"""Tests that the leader cleans up after a restore."""

import pytest

from coordd.messages.archive import BeginRestore, FinishRestore, RestoreRows, SaveRequest, StateChunk
from coordd.messages.client import Error, Renewed, RenewSession, Written
from coordd.messages.command import CreateSession, Done, Failure, KvPut, LockAcquire
from coordd.server.leader.expiry import ABANDONED_S
from tests.support.server.builders import expect, write
from tests.support.server.harness import MakeServer, RequestHarness, run_until


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    """Return a leader that has received the first chunk of a restore."""
    server = make_server(1)
    run_until(server, lambda: server.node.machine.feature_level >= 2)
    server.request(write(KvPut("a", b"1")))
    opened = expect(StateChunk, server.request(SaveRequest()))
    saved = expect(StateChunk, server.request(SaveRequest(opened.save, 1)))
    server.request(write(BeginRestore("r", saved.info)))
    server.request(write(RestoreRows("r", 0, saved.data)))
    return server


def has_leftovers(server: RequestHarness) -> bool:
    return server.node.machine.restore_leftovers() is not None


def test_old_state_is_deleted_after_a_restore(server: RequestHarness) -> None:
    assert has_leftovers(server)
    reply = expect(Written, server.request(write(FinishRestore("r", 1))))
    assert isinstance(reply.result, Done), reply
    run_until(server, lambda: not has_leftovers(server), 1.0)


def test_lock_holders_are_destroyed_before_the_restore(server: RequestHarness) -> None:
    """Each has its own command, since a single large one would block the servers."""
    server.request(write(CreateSession("s", "", ttl_ms=60_000, node_checks=())))
    server.request(write(LockAcquire("lock", "s")))
    before = server.node.machine.applied
    assert expect(Written, server.request(write(FinishRestore("r", 1)))).result == Done(before + 2)


def test_renewal_is_busy_while_a_restore_destroys_sessions(server: RequestHarness) -> None:
    """Waiters may get the locks one TTL after the restore was proposed, however long it takes to apply."""
    run_until(server, lambda: server.node.machine.feature_level >= 4)
    server.request(write(CreateSession("s", "", ttl_ms=60_000, node_checks=())))
    assert isinstance(server.request(RenewSession("s")), Renewed)
    assert isinstance(expect(Written, server.request(write(FinishRestore("another", 1)))).result, Failure)
    assert isinstance(server.request(RenewSession("s")), Renewed), "the restore has failed"
    restoring, renewing = server.enqueue(write(FinishRestore("r", 1))), server.enqueue(RenewSession("s"))
    server.run()
    assert isinstance(server.replies.to(restoring)[0], Written)
    assert server.replies.codes()[-2:] == [(renewing, "busy"), (restoring, "Written")]
    assert expect(Error, server.request(RenewSession("s"))).code == "not-found"


@pytest.mark.slow
def test_abandoned_restore_is_cleared(server: RequestHarness) -> None:
    server.advance(ABANDONED_S - 10)
    assert has_leftovers(server)
    run_until(server, lambda: not has_leftovers(server), 20.0)
    reply = expect(Written, server.request(write(FinishRestore("r", 1))))
    assert isinstance(reply.result, Failure)
    assert "this restore is not in progress" in reply.result.text
