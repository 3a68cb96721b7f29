"""Long queries let a slow checkpoint complete, so that they can't make the WAL grow without bound."""

import pytest

from coordd.messages.client import Read
from coordd.messages.query import KvList
from coordd.server.runtime.query_runner import CHECKPOINT_SECONDS, MAX_CHECKPOINT_SECONDS
from tests.unit.server.maintenance.compaction_harness import Room
from tests.unit.server.support import MakeDesk, RequestHarness


@pytest.fixture
def desk(make_desk: MakeDesk) -> RequestHarness:
    return make_desk(1)


def begin_slow_checkpoint(desk: RequestHarness) -> tuple[Room, int]:
    """Let a long query block a checkpoint. Then queue a second query, and begin the next attempt."""
    room = Room(desk.world)
    room.write(200)
    desk.world.budget.query, desk.world.budget.slice = 50, 50
    desk.put_in(Read(KvList("k")))
    desk.turn()
    room.write(60, size=101)
    room.world.node.commit_state(desk.now)
    room.turn()
    room.bench.turn()
    assert desk.world.node.checkpoint_blocked
    desk.side.tick(desk.now)
    desk.run()
    desk.side.tick(desk.now)
    room.turn()
    second = desk.ask(Read(KvList("")), budget_ms=60_000)
    desk.pass_time(2 * CHECKPOINT_SECONDS)
    return room, second


def test_queries_wait_for_a_checkpoint_that_began_during_their_pause(desk: RequestHarness) -> None:
    room, second = begin_slow_checkpoint(desk)
    assert desk.told.to(second) == []
    room.round()
    desk.pass_time(0.2)
    assert (room.compaction.checkpoints, len(desk.told.to(second))) == (1, 1)


def test_queries_do_not_wait_for_a_checkpoint_that_hangs(desk: RequestHarness) -> None:
    _, second = begin_slow_checkpoint(desk)
    desk.pass_time(MAX_CHECKPOINT_SECONDS)
    assert len(desk.told.to(second)) == 1
