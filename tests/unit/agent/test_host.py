"""The node that an agent registers: its metadata, address, network coordinate and reporting rate."""

import asyncio
import dataclasses
import math
import random
from collections.abc import Mapping
from unittest.mock import AsyncMock, Mock

import pytest

from coordd import limits
from coordd.errors import ConflictError
from coordd.messages.client import AgentBeat, HeartbeatAck
from coordd.messages.command import CheckDefinition, NodeStatus, Register, SetNodeStatus
from coordd.messages.coordinate import ORIGIN, Coordinate, UpdateCoordinates, moved, round_trip
from coordd.server.leader.heartbeats import Position as ServerPosition
from coordd.types import ServerId
from coordd.version import version
from coordd_agent.catalog import host as module
from coordd_agent.catalog.heartbeats import MIN_REPORT_INTERVAL_S, Heartbeats, Position
from coordd_agent.catalog.host import Host, describe_node
from coordd_agent.settings import AgentSettings, EtcdSettings, HttpSettings
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.settings import SERVERS
from tests.unit.agent.support.tasks import running

LISTED = ("10.9.0.1:1", "10.9.0.2:1")


def test_node_without_http_has_only_configured_fields() -> None:
    node = describe_node(AgentSettings(node="h1", servers=SERVERS, meta={"a": "b"}), "10.0.0.1", "id")
    assert (node.name, node.meta, node.tagged_addresses) == ("h1", {"a": "b"}, {})
    assert node.later == {"agent_version": version()}


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::", "::0", "0:0:0:0:0:0:0:0", "::ffff:0.0.0.0"])
def test_wildcard_address_counts_as_unset(wildcard: str) -> None:
    etcd = EtcdSettings(address=f"[{wildcard}]:2379" if ":" in wildcard else f"{wildcard}:2379")
    unset = AgentSettings(node="h1", servers=SERVERS, http=HttpSettings(), etcd=etcd)
    given = dataclasses.replace(unset, address=wildcard, tagged_addresses={"wan": wildcard, "lan_ipv6": wildcard})
    assert Host(given, "id", ()).node == Host(unset, "id", ()).node
    assert describe_node(given, "10.0.0.1", "id").later["etcd_url"] == "http://10.0.0.1:2379"


@pytest.mark.parametrize(
    ("address", "tags"),
    [
        ("10.0.0.1", ["lan", "lan_ipv4", "wan", "wan_ipv4"]),
        ("2001:db8::1", ["lan", "lan_ipv6", "wan", "wan_ipv6"]),
        ("h1.example.com", ["lan", "wan"]),
    ],
)
def test_node_with_http_has_consuls_tagged_addresses(address: str, tags: list[str]) -> None:
    settings = AgentSettings(node="h1", servers=SERVERS, http=HttpSettings(), tagged_addresses={"wan": "192.0.2.1"})
    node = describe_node(settings, address, "id")
    assert node.meta == {"consul-network-segment": "", "consul-version": "1.21.0"}
    assert sorted(node.tagged_addresses) == tags
    assert node.tagged_addresses["wan"] == "192.0.2.1"


def test_consul_version_does_not_push_node_metadata_over_its_limit() -> None:
    meta = {f"key{number}": "" for number in range(limits.METADATA.size - 1)}
    settings = AgentSettings(node="h1", servers=SERVERS, http=HttpSettings(), meta=meta)
    assert len(describe_node(settings, "10.0.0.1", "id").meta) == limits.METADATA.size


class FakeRoutes:
    """Sets the source address towards each server, and the address of the default interface."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sources: Mapping[str, str] = {}
        self.default = "127.0.0.1"
        monkeypatch.setattr(module, "source_towards", lambda server: self.sources.get(server, ""))
        monkeypatch.setattr(module, "current_host_address", lambda: self.default)


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> FakeRoutes:
    return FakeRoutes(monkeypatch)


def test_address_follows_the_route_to_the_servers(network: FakeRoutes) -> None:
    host = Host(AgentSettings(node="h1", servers=SERVERS), "id", ())
    assert host.node.address == "127.0.0.1"  # the network is not up yet, and no server is reached
    network.default = "10.0.2.15"  # behind NAT
    network.sources = {"10.9.0.1:1": "10.9.0.5", "10.9.0.2:1": "10.9.0.5"}
    assert host.update_address({"10.9.0.1:1"}, LISTED)
    assert host.node.address == "10.9.0.5"
    assert not host.update_address({"10.9.0.1:1"}, LISTED)
    network.sources = {"10.9.0.1:1": "10.9.0.77"}
    assert host.update_address({"10.9.0.1:1"}, LISTED)
    assert host.node.address == "10.9.0.77"
    network.sources = {}
    assert not host.update_address(set(), LISTED), "a host that is cut off keeps its address"


def test_local_server_does_not_make_the_address_loopback(network: FakeRoutes) -> None:
    host = Host(AgentSettings(node="h1", servers=SERVERS), "id", ())
    network.sources = {"127.0.0.1:1": "127.0.0.1", "10.9.0.1:1": "10.9.0.1", "10.9.0.2:1": "10.9.0.1"}
    assert host.update_address({"127.0.0.1:1"}, LISTED)
    assert host.node.address == "10.9.0.1"


def test_default_interface_is_used_if_all_servers_are_local(network: FakeRoutes) -> None:
    host = Host(AgentSettings(node="h1", servers=SERVERS), "id", ())
    network.sources = {"127.0.0.1:1": "127.0.0.1"}
    assert not host.update_address({"127.0.0.1:1"}, ["127.0.0.1:1"])
    network.default = "192.0.2.7"
    assert host.update_address({"127.0.0.1:1"}, ["127.0.0.1:1"])
    assert host.node.address == "192.0.2.7"


def test_configured_address_never_changes(network: FakeRoutes) -> None:
    host = Host(AgentSettings(node="h1", address="192.0.2.1", servers=SERVERS), "id", ())
    network.sources = {"10.9.0.1:1": "10.9.0.5"}
    assert not host.update_address({"10.9.0.1:1"}, LISTED)
    assert host.node.address == "192.0.2.1"


def test_initial_address_follows_the_route_to_known_servers(network: FakeRoutes) -> None:
    network.default, network.sources = "10.0.2.15", {"10.9.0.2:1": "10.9.0.5"}
    assert Host(AgentSettings(node="h1", servers=SERVERS), "id", LISTED).node.address == "10.9.0.5"


async def test_duplicate_host_address_is_reported(cluster: UnitCluster, caplog: pytest.LogCaptureFixture) -> None:
    for node, status in {"h1": "passing", "h2": "passing", "dead": "critical"}.items():
        cluster.state.done(Register(node, "10.0.2.15", f"id-{node}"))
        cluster.state.done(SetNodeStatus(cluster.state.term, (NodeStatus(node, status),)))
    cluster.state.done(Register("by-hand", "10.0.2.15", checks=(CheckDefinition("serfHealth", "", "passing"),)))
    cluster.state.done(Register("h9", "10.0.0.9", "id-h9"))
    host = Host(AgentSettings(node="h1", address="10.0.2.15", servers=SERVERS), "id-h1", ())
    async with running(host.watch_duplicates(cluster.agent_client)):
        host.check_duplicates_soon()
        await eventually(lambda: "10.0.2.15" in caplog.text)
    assert "h2 has the address 10.0.2.15 too" in caplog.text
    assert "dead" not in caplog.text
    assert "by-hand" not in caplog.text


# --- network coordinates ---


def test_coordinates_converge_to_round_trip_times() -> None:
    """Servers and agents are at two sites, 20 ms apart. Each agent measures only its round trips to the servers."""
    rng = random.Random(13)
    servers = {ServerId(name): own_site for name, own_site in (("s1", 0), ("s2", 0), ("s3", 1))}
    positions = {server: ServerPosition(server) for server in servers}
    agents = [ORIGIN] * 6
    sites = [0, 0, 0, 1, 1, 1]

    def real(site: int, other: int) -> float:
        return 0.001 if site == other else 0.020

    for _ in range(800):
        for number, own_site in enumerate(sites):
            server = rng.choice(list(servers))
            seconds = real(own_site, servers[server]) * rng.uniform(0.9, 1.1)
            agents[number] = moved(agents[number], positions[server].coordinate, seconds, rng.uniform)
            positions[server].heard(AgentBeat("n", "", "", agents[number], server, int(seconds * 1e6)))
    near = [round_trip(agents[0], agents[n]) for n in (1, 2)]
    far = [round_trip(agents[0], agents[n]) for n in (3, 4, 5)]
    assert max(near) < 0.006
    assert all(0.012 < distance < 0.030 for distance in far)


def test_invalid_input_does_not_move_the_coordinate() -> None:
    here = Coordinate((0.1,) * 8)
    for other, seconds in [
        (Coordinate((0.1,)), 0.1),
        (Coordinate(height=math.nan), 0.1),
        (ORIGIN, 0.0),
        (ORIGIN, 60.0),
    ]:
        assert moved(here, other, seconds, random.uniform) is here
    server = ServerPosition(ServerId("s1"))
    server.heard(AgentBeat("n", "", "", here, "s2", 1000))
    server.heard(AgentBeat("n"))
    assert server.coordinate is ORIGIN


async def test_coordinate_is_written_rarely_and_only_after_a_move(cluster: UnitCluster) -> None:
    now = 100.0
    position = Position("n1", cluster.agent_client, lambda: now)
    await position.report(1.0)
    assert cluster.proxy.commands == []
    for _ in range(20):
        position.answered(HeartbeatAck(1000, "s1", ORIGIN), 0.010)
    heartbeat = position.added_to(AgentBeat("n1"))
    assert (heartbeat.node, heartbeat.measured_server, heartbeat.round_trip_us) == ("n1", "s1", 10_000)
    await position.report(1.0)
    assert cluster.proxy.commands == []
    now += 15.0
    await position.report(1.0)
    assert cluster.proxy.commands == [UpdateCoordinates((("n1", heartbeat.coordinate or ORIGIN),))]
    for _ in range(20):
        position.answered(HeartbeatAck(1000, "s1", ORIGIN), 0.100)
    await position.report(1.0)
    now += MIN_REPORT_INTERVAL_S
    cluster.proxy.error = ConflictError("not until every server has been upgraded")
    assert len(cluster.proxy.commands) == 1
    await position.report(1.0)
    cluster.proxy.error = None
    cluster.proxy.requests.clear()
    for _ in range(2):
        now += MIN_REPORT_INTERVAL_S
        await position.report(1.0)
    assert len(cluster.proxy.commands) == 1


async def test_server_without_coordinates_leaves_the_agent_at_the_origin(cluster: UnitCluster) -> None:
    position = Position("n1", cluster.agent_client)
    position.answered(HeartbeatAck(1000), 0.010)
    assert position.added_to(AgentBeat("n1")) == AgentBeat("n1", coordinate=ORIGIN)


async def test_heartbeat_reply_sets_the_interval_and_the_slowdown(cluster: UnitCluster) -> None:
    def ignore() -> None:
        pass

    cluster.proxy.on_request = lambda request: (
        HeartbeatAck(5_000, agents=10_000) if type(request.body) is AgentBeat else None
    )
    callbacks = {"on_unknown": ignore, "on_denied": ignore, "on_conflict": ignore}
    heartbeats = Heartbeats(AgentBeat("h1"), cluster.agent_client, on_accepted=lambda at: stop(), **callbacks)

    def stop() -> None:
        heartbeats.stop()
        heartbeats.heartbeat_now()

    await heartbeats.run()
    assert (heartbeats.interval, heartbeats.slowdown) == (5.0, 4.0)


@pytest.mark.parametrize(("agents", "writes"), [(0, 8), (9_000, 2)])
async def test_coordinate_writes_of_a_fleet_are_rate_limited(cluster: UnitCluster, agents: int, writes: int) -> None:
    now = [0.0]
    position = Position("h1", cluster.agent_client, lambda: now[0])
    for second in range(600):
        now[0] = second
        position.coordinate = Coordinate((2.0 ** (second / 50),) * 8)
        await position.report(5.0, agents)
    assert len(cluster.proxy.commands) == writes


async def test_heartbeat_is_repeated_if_a_server_disconnects_after_acknowledging_it() -> None:
    """The server may have exited before it forwarded the heartbeat."""
    client = Mock(connected=frozenset(LISTED), request=AsyncMock(return_value=HeartbeatAck(60_000)))
    callbacks = {"on_accepted": Mock(), "on_unknown": Mock(), "on_denied": Mock(), "on_conflict": Mock()}
    async with running(Heartbeats(AgentBeat("h1"), client, **callbacks).run()):
        await asyncio.sleep(0)
        assert client.request.await_count == 1
        client.connected = frozenset(LISTED[1:])
        await eventually(lambda: client.request.await_count == 2)
