"""Long queries let a slow checkpoint complete, so that they can't make the WAL grow without bound."""

import pytest

from coordd.messages.client import Read
from coordd.messages.query import KvList
from coordd.server.runtime.query_runner import CHECKPOINT_S, MAX_CHECKPOINT_S
from tests.support.server.harness import MakeServer, RequestHarness
from tests.unit.server.maintenance.compaction_harness import CompactionFixture


@pytest.fixture
def server(make_server: MakeServer) -> RequestHarness:
    return make_server(1)


def begin_slow_checkpoint(server: RequestHarness) -> tuple[CompactionFixture, int]:
    """Let a long query block a checkpoint. Then queue a second query, and begin the next attempt."""
    fixture = CompactionFixture(server)
    fixture.write(200)
    server.budget.query, server.budget.slice = 50, 50
    server.enqueue(Read(KvList("k")))
    server.run_once()
    fixture.write(60, size=101)
    fixture.node.commit_state(server.now)
    fixture.run_once()
    fixture.worker.run_jobs()
    assert server.node.checkpoint_blocked
    server.clients.tick(server.now)
    server.run()
    server.clients.tick(server.now)
    fixture.run_once()
    second = server.send(Read(KvList("")), budget_ms=60_000)
    server.advance(2 * CHECKPOINT_S)
    return fixture, second


def test_queries_wait_for_a_checkpoint_that_began_during_their_pause(server: RequestHarness) -> None:
    fixture, second = begin_slow_checkpoint(server)
    assert server.replies.to(second) == []
    fixture.round()
    server.advance(0.2)
    assert (fixture.compaction.checkpoints, len(server.replies.to(second))) == (1, 1)


def test_queries_do_not_wait_for_a_checkpoint_that_hangs(server: RequestHarness) -> None:
    _, second = begin_slow_checkpoint(server)
    server.advance(MAX_CHECKPOINT_S)
    assert len(server.replies.to(second)) == 1
