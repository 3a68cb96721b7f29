"""Leader placement by the real servers, in the simulator's virtual time."""

import contextlib
import dataclasses
import statistics
from collections.abc import Iterator
from itertools import count
from typing import Any

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages.client import PROTOCOL_VERSION, Request, Write, Written
from coordd.messages.command import KvPut, encode
from coordd.messages.timeline import ListTimeline, Timeline
from coordd.raft.settings import RaftSettings
from coordd.server.leader import placement
from tests.correctness.sim.simulation import NEVER, Simulation, memory_directory
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.network import Conditions
from tests.correctness.sim.virtual.server import ClientReply, ClientRequest, VirtualServer

pytestmark = pytest.mark.slow

ROUND_TRIPS = {("s1", "s2"): 0.005, ("s1", "s3"): 0.040, ("s2", "s3"): 0.080}
HOLD_S = 15.0


class ThreeSites:
    """Three servers without faults, and a client next to the leader."""

    def __init__(self, sim: Simulation, round_trips: dict[tuple[str, str], float]) -> None:
        self.sim, self._env = sim, sim.env
        self._env.tuning = dataclasses.replace(
            self._env.tuning,
            raft=RaftSettings(),
            floors=(1.0,),
            priorities=(0,),
            broken=0.0,
            write_latency=0.0005,
            apply_latency=0.0,
            loop_latency=0.0,
            scrub_seconds=NEVER,
        )
        self._env.network.heal()
        for (first, second), seconds in round_trips.items():
            self._env.network.change([(first, second), (second, first)], Conditions(seconds / 2, 0.00005))
        for server in sim.servers.values():
            server.disk.health.faulty = False
            server.on_elected = lambda server: None
        self._replies: dict[int, ClientReply] = {}
        self._numbers = count(1)
        sim.watchers["writer"] = self  # receives its replies
        sim._start_cluster()
        self.run(3)

    def deliver(self, reply: ClientReply) -> None:
        self._replies[reply.request] = reply

    def run(self, seconds: float) -> None:
        self._env.schedule.run(self._env.schedule.now + seconds)

    @property
    def leader(self) -> VirtualServer:
        leader = self.sim.leader()
        assert leader is not None
        return leader

    def lead_at(self, name: str) -> None:
        """Make a server the leader, as an election might."""
        self.leader.act(
            self.leader.incarnation, self.leader.node.transfer, self.sim.servers[name].id, self.leader.now()
        )
        self.run(1)
        assert self.leader.name == name

    def write_seconds(self) -> float:
        times = []
        for _ in range(5):
            number, began = next(self._numbers), self._env.schedule.now
            body = Write(msgspec.Raw(encode(KvPut("k", b"v"))))
            self.leader.deliver(ClientRequest("writer", Request(PROTOCOL_VERSION, number, "", 1000, body)))
            self.run(0.3)
            assert isinstance(self._replies[number].body, Written)
            times.append(self._replies[number].at - began)
        return statistics.median(times)

    def reasons(self) -> list[tuple[str, str]]:
        timeline = self.leader.node.machine.query(ListTimeline(), ALLOW_ALL).value
        assert isinstance(timeline, Timeline)
        return [(event.name, event.text) for event in timeline.rows if event.what == "chosen to lead"]

    def configure(self, name: str, **settings: Any) -> None:
        replica = self.sim.servers[name].node.raft.replica
        replica.settings = msgspec.structs.replace(replica.settings, **settings)


@contextlib.contextmanager
def sites(round_trips: dict[tuple[str, str], float]) -> Iterator[ThreeSites]:
    with (
        memory_directory() as directory,
        contextlib.closing(Simulation(Options(1, servers=3, reports=True), directory)) as sim,
    ):
        yield ThreeSites(sim, round_trips)


@pytest.fixture(autouse=True)
def _short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(placement, "LASTING_S", HOLD_S)


def test_leader_settles_at_the_best_site_and_writes_get_faster() -> None:
    with sites(ROUND_TRIPS) as cluster:
        cluster.lead_at("s3")
        before = cluster.write_seconds()
        cluster.run(HOLD_S + 15)
        name, term = cluster.leader.name, cluster.leader.term
        assert name in ("s1", "s2")  # both reach a quorum in 5 ms
        assert cluster.reasons() == [(name, f"{name} reaches a quorum in 5 ms, s3 in 40 ms")]
        (advice,) = cluster.leader.parts.autopilot.placer.advice(cluster.leader.now())
        assert f"from s3 to {name}: {name} reaches a quorum in 5 ms" in advice
        assert 0.040 < before < 0.045
        assert 0.005 < cluster.write_seconds() < 0.010
        cluster.run(placement.INTERVAL_S + HOLD_S)
        assert cluster.leader.term == term


@pytest.mark.parametrize("mode", ["priority", "off"])
def test_setting_turns_placement_off(mode: str) -> None:
    with sites(ROUND_TRIPS) as cluster:
        cluster.lead_at("s3")
        cluster.leader.parts.autopilot.placer.mode = mode
        cluster.run(HOLD_S + 15)
        assert cluster.leader.name == "s3"
        cluster.configure("s2", priority=5)
        cluster.run(12)
        assert cluster.leader.name == ("s2" if mode == "priority" else "s3")


def test_higher_priority_takes_over_after_the_hold_time() -> None:
    with sites({}) as cluster:
        cluster.lead_at("s1")
        cluster.configure("s2", priority=3)
        cluster.configure("s3", priority=5)
        cluster.run(9)
        assert cluster.leader.name == "s1"
        cluster.run(3)
        assert cluster.reasons() == [("s3", "s3 has a higher priority than s1")]
        assert cluster.leader.name == "s3"


def test_server_that_keeps_failing_loses_leadership() -> None:
    with sites({}) as cluster:
        cluster.lead_at("s1")
        for _ in range(placement.REPEATED_FAILURES):
            cluster.sim.servers["s2"].stop()
            cluster.sim.servers["s2"].start()
            cluster.run(3)
        cluster.lead_at("s2")
        cluster.run(HOLD_S + 3)
        assert cluster.reasons() == [(cluster.leader.name, "s2 has failed 3 times in the last hour")]
        assert cluster.leader.name != "s2"
