"""Tests that the periodic work of an idle server is small, and still notices changes in time."""

import gc
import weakref
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.messages.client import Servers, ServersRequest
from coordd.messages.command import KvPut
from coordd.messages.server_health import FAILED_S
from coordd.server.leader.autopilot_runner import STEADY_INTERVAL_S, STEADY_S
from coordd.server.maintenance.vacuum_schedule import DELAY_S
from coordd.server.runtime.state_memo import StateMemo
from coordd.state.machine import StateView
from tests.support.server.builders import expect
from tests.support.server.harness import RequestHarness, receive_hellos


@pytest.fixture
def leader(tmp_path: Path) -> RequestHarness:
    server = RequestHarness(tmp_path, servers=3)
    server.become_leader()
    receive_hellos(server)
    server.advance(STEADY_S + 1)
    return server


def test_memo_reads_again_after_an_entry_or_in_another_state() -> None:
    first, second, read = Mock(applied=7), Mock(applied=8), Mock(side_effect="abc")
    memo = StateMemo[str](read)
    assert [memo.get(first), memo.get(first)] == ["a", "a"]
    first.applied = 8
    assert [memo.get(first), memo.get(second), memo.get(second)] == ["b", "c", "c"]


def test_memo_does_not_keep_a_replaced_state_in_memory() -> None:
    memo, state = StateMemo(lambda state: state.agent_count), StateView.empty()
    assert memo.get(state) == 0
    state.close()
    replaced = weakref.ref(state)
    del state
    gc.collect()
    assert replaced() is None


@pytest.mark.slow
@pytest.mark.parametrize("leads", [True, False])
def test_ticks_do_not_query_an_unchanged_state(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch, leads: bool
) -> None:
    if not leads:
        leader.depose()
        leader.advance(0.1)
    state, queries = leader.node.machine, Mock()
    for name in ("query", "lock_deadlines", "token_expiry", "expiring_tokens"):
        getattr(queries, name).side_effect = getattr(state, name)
        monkeypatch.setattr(state, name, getattr(queries, name))
    for _ in range(100):
        leader.now += 0.001
        leader.clients.tick(leader.now)
    assert len(queries.mock_calls) < 5, queries.mock_calls


@pytest.mark.slow
def test_autopilot_decides_rarely_until_a_server_is_unhealthy(
    leader: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    advice = Mock(wraps=leader.autopilot.health.advice)
    monkeypatch.setattr(leader.autopilot.health, "advice", advice)
    leader.advance(5 * STEADY_INTERVAL_S)
    assert 4 <= advice.call_count <= 5
    leader.links.unreachable = {leader.peers[0]}
    leader.advance(FAILED_S + 0.1)
    assert advice.call_count > 50
    statuses = [member.status for member in expect(Servers, leader.request(ServersRequest())).servers]
    assert statuses == ["passing", "critical", "passing"]


def test_files_are_checked_rarely_until_the_next_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server = RequestHarness(tmp_path, servers=1)
    server.become_leader()
    monkeypatch.setattr(server.parts.maintenance.compaction, "run_once", check := Mock())

    def checks_in_ticks(count: int) -> int:
        check.reset_mock()
        for _ in range(count):
            server.now += 0.125
            server.parts.maintenance.tick(server.now)
        return check.call_count

    server.now += DELAY_S
    assert checks_in_ticks(16) == 2
    server.write_all(KvPut("k", b""))
    server.parts.maintenance.applied(server.batches[-1], server.now)
    assert checks_in_ticks(16) == 16
