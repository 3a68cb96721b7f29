"""The metrics of a real agent report outages, also after the agent has restarted."""

import asyncio

import pytest
from msgspec.structs import replace

from coordd.messages.client import Servers
from coordd.server.requests.status import Overview
from coordd.types import ServerId
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.unit.agent.consul.prometheus import samples

pytestmark = pytest.mark.slow

SCRAPER = "prometheus"
NAMES = ("s1", "s2", "s3")


async def scrape(host: SimulatedHost, path: str = "/metrics/servers") -> dict[str, dict[str, float]]:
    """Return the values by metric and server name."""
    response = await host.http("GET", path, token=SCRAPER)
    assert response.status == 200, response.text
    values: dict[str, dict[str, float]] = {}
    for (metric, labels), value in samples(response.text).items():
        values.setdefault(metric, {})[dict(labels).get("name", "")] = value
    return values


async def test_dead_member_is_down_although_its_address_responds(
    cluster_of_three: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    listed = Overview.servers

    def with_dead_member(overview: Overview) -> Servers:
        servers = listed(overview)
        dead = replace(servers.servers[0], id=ServerId("dead#1"), voter=False, leader=False)
        return replace(servers, servers=(*servers.servers, dead))

    monkeypatch.setattr(Overview, "servers", with_dead_member)
    values = await scrape(await cluster_of_three.start_agent())
    assert values["coordd_up"] == {**dict.fromkeys(NAMES, 1), "dead": 0}


@pytest.mark.parametrize("acls", [False, True])
async def test_outage_is_reported_after_an_agent_restart(cluster_of_three: SimulatedCluster, acls: bool) -> None:
    cluster = cluster_of_three
    if acls:
        await cluster.enable_acls()
        await cluster.put_token(SCRAPER, {"operator": "read", "agent_prefix": {"": "read"}})
    host = await cluster.start_agent()
    await asyncio.sleep(1)
    cluster.partition([host.name])
    await host.kill()
    await host.start()

    values = await scrape(host)
    assert values["coordd_up"] == dict.fromkeys(NAMES, 0)
    assert values["coordd_voter"] == dict.fromkeys(NAMES, 1)
    for path in ("/metrics", "/v1/agent/metrics?format=prometheus"):
        own = await scrape(host, path)
        assert own["coordd_agent_servers_connected"] == {"": 0}
        if acls:
            public = ("servers_connected", "cache_expired", "cluster_refused", "info")
            assert own.keys() == {f"coordd_agent_{name}" for name in public}
    if acls:
        assert (await host.http("GET", "/v1/agent/metrics", token=SCRAPER)).status == 500
    listed = (await host.http("GET", "/v1/coordd/servers", token=SCRAPER)).json["Servers"]
    assert [(server["Name"], server["Healthy"]) for server in listed] == [(name, False) for name in NAMES]

    cluster.network.heal()
    await asyncio.sleep(40)
    assert (await scrape(host))["coordd_up"] == dict.fromkeys(NAMES, 1)
    assert "coordd_agent_services" in await scrape(host, "/metrics")
    assert (await host.http("GET", "/metrics", token="unknown")).status == (403 if acls else 200)


@pytest.mark.parametrize("damaged", [False, True])
async def test_servers_without_saved_names_are_named_by_address(
    cluster_of_three: SimulatedCluster, damaged: bool
) -> None:
    host = cluster_of_three.add_host("h1")
    if damaged:
        await host.start()
        await asyncio.sleep(1)
        await host.stop()
        (host.settings.data_dir / "server-list.json").write_text("[")
    cluster_of_three.partition([host.name])
    await host.start()
    assert (await scrape(host))["coordd_up"] == {server.address: 0 for server in host.settings.servers}


async def test_partitioned_server_has_no_leader_and_lowers_the_tolerance(cluster_of_three: SimulatedCluster) -> None:
    cluster = cluster_of_three
    host = await cluster.start_agent()
    await asyncio.sleep(5)
    leader, follower = cluster.leader.name, cluster.followers[0].name
    values = await scrape(host)
    assert values["coordd_has_leader"] == values["coordd_autopilot_server_healthy"] == dict.fromkeys(NAMES, 1)
    assert values["coordd_autopilot_healthy"] == values["coordd_autopilot_failure_tolerance"] == {leader: 1}
    assert values["coordd_autopilot_standbys"] == {leader: 0}

    cluster.partition([follower], NAMES)
    await asyncio.sleep(10)
    values = await scrape(host)
    assert values["coordd_up"] == dict.fromkeys(NAMES, 1)
    expected = {name: name != follower for name in NAMES}
    assert values["coordd_has_leader"] == values["coordd_autopilot_server_healthy"] == expected
    assert values["coordd_autopilot_healthy"] == values["coordd_autopilot_failure_tolerance"] == {leader: 0}

    cluster.partition([leader], NAMES)
    await asyncio.sleep(10)
    values = await scrape(host)
    assert values["coordd_has_leader"] == dict.fromkeys(NAMES, 0)
    assert not [metric for metric in values if "autopilot" in metric]
