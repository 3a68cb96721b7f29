"""Failure detection under overload, and in large fleets."""

import random

import pytest

from coordd.messages import command as c
from coordd.messages.client import AgentBeat, HeartbeatAck, Renewed, RenewSession
from coordd.messages.peer import AgentHeartbeats
from coordd.server.leader import duties
from coordd.server.leader.detection import DetectorClock, HeartbeatTimeout, heartbeat_interval
from coordd.server.settings import ClientSettings
from coordd.state.machine import Machine
from tests.unit.server.builders import expect
from tests.unit.server.support import Mailbox, MakeDesk, RequestHarness, until, upgrade


def passing(desk: RequestHarness, node: str = "n1") -> bool | None:
    return desk.world.node.machine.nodes_alive()[node]


def start_agent(desk: RequestHarness, node: str = "n1") -> None:
    desk.write(c.Register(node, "10.1.1.1"))
    desk.answer(AgentBeat(node))
    until(desk, lambda: passing(desk, node) is True, 2.0)


def start_session(desk: RequestHarness) -> None:
    desk.write(c.CreateSession("s", "", "job", 10_000, 0, node_checks=()))
    assert desk.world.node.machine.has_session("s")


def fall_behind(desk: RequestHarness, monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Let time pass while the queue of requests is never empty."""
    with monkeypatch.context() as patch:
        patch.setattr(Mailbox, "drained", False)
        desk.pass_time(seconds)


def test_backlog_fails_no_node(desk: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    start_agent(desk)
    fall_behind(desk, monkeypatch, 15.0)
    desk.pass_time(3.5)
    assert passing(desk)
    until(desk, lambda: passing(desk) is False, 2.0)


def test_backlog_expires_no_session(desk: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    start_session(desk)
    fall_behind(desk, monkeypatch, 19.0)
    assert expect(Renewed, desk.answer(RenewSession("s"))).ttl_ms == 10_000
    desk.pass_time(9.9)
    assert desk.world.node.machine.has_session("s")
    until(desk, lambda: not desk.world.node.machine.has_session("s"), 1.0)


def test_renewal_that_waited_for_a_suspended_server_is_accepted(make_desk: MakeDesk) -> None:
    desk = make_desk(1)
    start_session(desk)
    desk.world.now += 600.0
    assert isinstance(desk.answer(RenewSession("s")), Renewed)


def test_permanent_overload_still_detects_dead_nodes_and_holders(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_agent(desk)
    start_session(desk)
    fall_behind(desk, monkeypatch, 62.0)
    assert passing(desk) is False
    assert not desk.world.node.machine.has_session("s")


def test_follower_reports_its_backlog(desk: RequestHarness) -> None:
    desk.pass_time(0.1)
    desk.world.depose()
    desk.relay.turn()
    assert desk.heartbeats == []
    desk.world.now += 0.6
    desk.duties.tick(desk.now, desk.wall, caught_up=False)
    desk.relay.turn()
    assert [(report.nodes, report.behind) for report in desk.heartbeats] == [((), True)]


def test_backlog_of_a_follower_fails_no_node_but_sessions_expire(desk: RequestHarness) -> None:
    start_agent(desk)
    start_session(desk)
    for _ in range(24):
        desk.relay.taken(AgentHeartbeats(desk.world.peers[0], desk.world.me, (), behind=True), desk.now)
        desk.pass_time(0.5)
    assert passing(desk)
    assert not desk.world.node.machine.has_session("s")
    until(desk, lambda: passing(desk) is False, 6.0)


@pytest.mark.parametrize("seed", range(5))
def test_detector_clock_never_runs_backwards_or_faster_than_real_time(seed: int) -> None:
    rng, clock, now = random.Random(seed), DetectorClock(), 100.0
    before = clock.read(now)
    for _ in range(2000):
        step = rng.choice((0.001, 0.1, 0.1, 0.1, 0.7, 30.0))
        now += step
        if rng.random() < 0.1:
            clock.caught_up(now)
        assert -1e-9 <= clock.read(now) - before <= step + 1e-9
        before = clock.read(now)


@pytest.mark.parametrize(
    ("agents", "interval", "timeout"),
    [(0, 1, 5), (500, 1, 5), (1_000, 5 / 3, 5), (3_000, 5 / 3, 5), (5_000, 2.5, 7.5), (10_000, 5, 15)],
)
def test_interval_and_timeout_by_fleet_size(agents: int, interval: float, timeout: float) -> None:
    assert heartbeat_interval(ClientSettings(), agents, 12) == pytest.approx(interval)
    timeouts = HeartbeatTimeout()
    timeouts.granted(interval, 0.0)
    assert timeouts.seconds(ClientSettings()) == pytest.approx(timeout)


def test_interval_fits_the_timeout_of_an_older_leader() -> None:
    assert heartbeat_interval(ClientSettings(), 10_000, 11) == pytest.approx(5 / 3)


def test_configured_timeout_of_two_intervals_is_kept() -> None:
    timeouts = HeartbeatTimeout()
    timeouts.granted(1.0, 0.0)
    assert timeouts.seconds(ClientSettings(heartbeat_timeout_ms=2_000)) == 2.0


def test_follower_gives_the_interval_of_the_fleet(desk: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    upgrade(desk)
    desk.write(c.Register("n1", "10.1.1.1"))
    monkeypatch.setattr(Machine, "agent_count", 10_000)
    desk.world.depose()
    desk.side.tick(desk.now)
    assert expect(HeartbeatAck, desk.answer(AgentBeat("n1"))).interval_ms == 5_000
    desk.relay.turn()
    assert desk.heartbeats[-1].interval_ms == 5_000


def test_agent_keeps_its_long_interval_when_the_fleet_shrinks(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    upgrade(desk)
    with monkeypatch.context() as patch:
        patch.setattr(Machine, "agent_count", 20_000)
        start_agent(desk)
    desk.pass_time(25.0)
    assert passing(desk)
    until(desk, lambda: passing(desk) is False, 6.0)


def test_leader_respects_a_longer_interval_of_a_follower(desk: RequestHarness) -> None:
    start_agent(desk)
    desk.relay.taken(AgentHeartbeats(desk.world.peers[0], desk.world.me, ("n1",), 4_000), desk.now)
    desk.pass_time(11.0)
    assert passing(desk)
    until(desk, lambda: passing(desk) is False, 2.0)


def test_only_changed_nodes_are_read(desk: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(20):
        desk.write(c.Register(f"n{number}", "10.1.1.1"))
    desk.pass_time(0.2)
    machine, read = desk.world.node.machine, list[object]()
    nodes_alive = machine.nodes_alive
    monkeypatch.setattr(machine, "nodes_alive", lambda among: read.append(among) or nodes_alive(among))
    desk.write(c.Register("Web-1", "10.1.1.2"))
    desk.pass_time(1.0)
    assert read == [["web-1"]]


def test_node_with_upper_case_name_is_detected(desk: RequestHarness) -> None:
    start_agent(desk, "Web-1")
    until(desk, lambda: passing(desk, "Web-1") is False, 6.0)


def test_new_leader_detects_nodes_that_were_registered_before(desk: RequestHarness) -> None:
    start_agent(desk)
    desk.world.depose()
    desk.lead()
    until(desk, lambda: passing(desk) is False, 6.0)


def test_new_leader_reads_sessions_in_pages_and_renews_unread_ones(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duties, "_ROWS_PER_TICK", 1)
    names = [f"s{number:02}" for number in range(30)]
    for name in names:
        desk.write(c.CreateSession(name, "", "job", 10_000, 0, node_checks=()))
    machine, read = desk.world.node.machine, list[int]()
    sessions_alive = machine.sessions_alive
    monkeypatch.setattr(machine, "sessions_alive", lambda among: read.append(len(among)) or sessions_alive(among))
    desk.world.depose()
    desk.lead()
    assert 0 < sum(read) < 10
    desk.pass_time(0.5)
    assert expect(Renewed, desk.answer(RenewSession(names[-1]))).ttl_ms == 10_000
    desk.pass_time(9.0)
    assert len(machine.session_ids()) == 30
    desk.pass_time(0.8)
    assert machine.session_ids() == [names[-1]]


def test_nodes_are_read_again_when_topics_were_lost_as_in_a_restore(
    desk: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    turn = desk.duties.turn
    with monkeypatch.context() as patch:
        patch.setattr(desk.duties, "turn", lambda changes, now, wall: turn(set(), now, wall))
        desk.write(c.Register("n1", "10.1.1.1", checks=(c.CheckDefinition("serfHealth", "", "passing"),)))
    monkeypatch.setattr(Machine, "topic_floor", desk.world.node.machine.applied)
    turn({("nodes",)}, desk.now, desk.wall)
    until(desk, lambda: passing(desk) is False, 6.0)
