"""Failure detection under overload, and in large fleets."""

import random

import pytest

from coordd.messages import command as c
from coordd.messages.client import AgentBeat, HeartbeatAck, Renewed, RenewSession
from coordd.messages.coordinate import ORIGIN
from coordd.messages.peer import AgentHeartbeats
from coordd.server.leader import duties
from coordd.server.leader.detection import DetectorClock, HeartbeatTimeout, heartbeat_interval
from coordd.server.leader.heartbeats import Position
from coordd.server.settings import ClientSettings
from coordd.state.machine import Machine
from coordd.types import ServerId
from tests.support.server.builders import expect
from tests.support.server.harness import FakeInbox, MakeServer, RequestHarness, run_until

pytestmark = pytest.mark.slow


def passing(server: RequestHarness, node: str = "n1") -> bool | None:
    return server.node.machine.nodes_alive()[node]


def start_agent(server: RequestHarness, node: str = "n1") -> None:
    server.write(c.Register(node, "10.1.1.1"))
    server.request(AgentBeat(node))
    run_until(server, lambda: passing(server, node) is True, 2.0)


def start_session(server: RequestHarness) -> None:
    server.write(c.CreateSession("s", "", "job", 10_000, 0, node_checks=()))
    assert server.node.machine.has_session("s")


def fall_behind(server: RequestHarness, monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Let time pass while the queue of requests is never empty."""
    with monkeypatch.context() as patch:
        patch.setattr(FakeInbox, "drained", False)
        server.advance(seconds)


def test_backlog_fails_no_node(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    start_agent(server)
    fall_behind(server, monkeypatch, 15.0)
    server.advance(3.5)
    assert passing(server)
    run_until(server, lambda: passing(server) is False, 2.0)


def test_backlog_expires_no_session(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    start_session(server)
    fall_behind(server, monkeypatch, 19.0)
    assert expect(Renewed, server.request(RenewSession("s"))).ttl_ms == 10_000
    server.advance(9.9)
    assert server.node.machine.has_session("s")
    run_until(server, lambda: not server.node.machine.has_session("s"), 1.0)


def test_renewal_that_waited_for_a_suspended_server_is_accepted(make_server: MakeServer) -> None:
    server = make_server(1)
    start_session(server)
    server.now += 600.0
    assert isinstance(server.request(RenewSession("s")), Renewed)


def test_permanent_overload_still_detects_dead_nodes_and_holders(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_agent(server)
    start_session(server)
    fall_behind(server, monkeypatch, 62.0)
    assert passing(server) is False
    assert not server.node.machine.has_session("s")


def test_follower_reports_its_backlog(server: RequestHarness) -> None:
    server.advance(0.1)
    server.depose()
    server.relay.run_once()
    assert server.links.heartbeats == []
    server.now += 0.6
    server.duties.tick(server.now, server.wall, caught_up=False)
    server.relay.run_once()
    assert [(report.nodes, report.behind) for report in server.links.heartbeats] == [((), True)]


def test_backlog_of_a_follower_fails_no_node_but_sessions_expire(server: RequestHarness) -> None:
    start_agent(server)
    start_session(server)
    for _ in range(24):
        server.relay.taken(AgentHeartbeats(server.peers[0], server.me, (), behind=True), server.now)
        server.advance(0.5)
    assert passing(server)
    assert not server.node.machine.has_session("s")
    run_until(server, lambda: passing(server) is False, 6.0)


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


def test_follower_gives_the_interval_of_the_fleet(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    server.write(c.Register("n1", "10.1.1.1"))
    monkeypatch.setattr(Machine, "agent_count", 10_000)
    server.receive_heartbeats(0)
    server.clients.tick(server.now)
    assert expect(HeartbeatAck, server.request(AgentBeat("n1"))).interval_ms == 5_000
    server.relay.run_once()
    assert server.links.heartbeats[-1].interval_ms == 5_000


def test_large_fleet_is_counted_once_a_second(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Machine, "agent_count", 10_000)
    server.write_all(c.KvPut("k", b""))  # an unchanged state is not counted again
    server.clients.tick(server.now)
    monkeypatch.setattr(Machine, "agent_count", 9_000)
    server.write_all(c.KvPut("k", b""))
    server.advance(0.8)
    assert server.duties.agents == 10_000
    server.advance(0.4)
    assert server.duties.agents == 9_000


def test_coordinate_samples_at_most_fifty_heartbeats_a_second() -> None:
    position, coordinates = Position(ServerId("s1")), set()
    for millisecond in range(1000):
        for measured in ("s2", "s1"):
            position.sample(AgentBeat("n1", "", "", ORIGIN, measured, 500 + millisecond), millisecond / 1000)
        coordinates.add(position.coordinate)
    assert 45 <= len(coordinates) <= 50


def test_agent_keeps_its_long_interval_when_the_fleet_shrinks(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(Machine, "agent_count", 20_000)
        start_agent(server)
    server.advance(25.0)
    assert passing(server)
    run_until(server, lambda: passing(server) is False, 6.0)


def test_leader_respects_a_longer_interval_of_a_follower(server: RequestHarness) -> None:
    start_agent(server)
    server.relay.taken(AgentHeartbeats(server.peers[0], server.me, ("n1",), 4_000), server.now)
    server.advance(11.0)
    assert passing(server)
    run_until(server, lambda: passing(server) is False, 2.0)


def test_only_changed_nodes_are_read(server: RequestHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(20):
        server.write(c.Register(f"n{number}", "10.1.1.1"))
    server.advance(0.2)
    machine, read = server.node.machine, list[object]()
    nodes_alive = machine.nodes_alive
    monkeypatch.setattr(machine, "nodes_alive", lambda among: read.append(among) or nodes_alive(among))
    server.write(c.Register("Web-1", "10.1.1.2"))
    server.advance(1.0)
    assert read == [["web-1"]]


def test_node_with_upper_case_name_is_detected(server: RequestHarness) -> None:
    start_agent(server, "Web-1")
    run_until(server, lambda: passing(server, "Web-1") is False, 6.0)


def test_new_leader_detects_nodes_that_were_registered_before(server: RequestHarness) -> None:
    start_agent(server)
    server.depose()
    server.become_leader()
    run_until(server, lambda: passing(server) is False, 6.0)


def test_new_leader_reads_sessions_in_pages_and_renews_unread_ones(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duties, "_ROWS_PER_TICK", 1)
    names = [f"s{number:02}" for number in range(30)]
    for name in names:
        server.write(c.CreateSession(name, "", "job", 10_000, 0, node_checks=()))
    machine, read = server.node.machine, list[int]()
    sessions_alive = machine.sessions_alive
    monkeypatch.setattr(machine, "sessions_alive", lambda among: read.append(len(among)) or sessions_alive(among))
    server.depose()
    server.become_leader()
    assert 0 < sum(read) < 10
    server.advance(0.5)
    assert expect(Renewed, server.request(RenewSession(names[-1]))).ttl_ms == 10_000
    server.advance(9.0)
    assert len(machine.session_ids()) == 30
    server.advance(0.8)
    assert machine.session_ids() == [names[-1]]


def test_nodes_are_read_again_when_topics_were_lost_as_in_a_restore(
    server: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    turn = server.duties.run_once
    with monkeypatch.context() as patch:
        patch.setattr(server.duties, "run_once", lambda changes, now, wall: turn(set(), now, wall))
        server.write(c.Register("n1", "10.1.1.1", checks=(c.CheckDefinition("serfHealth", "", "passing"),)))
    monkeypatch.setattr(Machine, "topic_floor", server.node.machine.applied)
    turn({("nodes",)}, server.now, server.wall)
    run_until(server, lambda: passing(server) is False, 6.0)


def run(clock: DetectorClock, start: float, ticks: int, catch_up_every: int) -> float:
    """Read the clock ten times a second, and return how far it has advanced."""
    clock.caught_up(start)
    before = clock.read(start)
    for tick in range(1, ticks + 1):
        now = start + tick / 10
        clock.read(now)
        if tick % catch_up_every == 0:
            clock.caught_up(now)
    return clock.read(now) - before


@pytest.mark.parametrize("catch_up_every", [10, 30, 100, 199, 400, 10_000])
def test_detectors_run_at_a_quarter_of_their_speed_or_faster(catch_up_every: int) -> None:
    assert run(DetectorClock(), 100.0, 6_000, catch_up_every) >= (600 - 20) / 4


def test_full_pause_is_available_again_after_a_quiet_period() -> None:
    clock = DetectorClock()
    run(clock, 100.0, 600, 10_000)
    run(clock, 160.0, 70, 1)
    assert run(clock, 167.0, 199, 10_000) == pytest.approx(0.5)
