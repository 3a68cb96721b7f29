"""Failover to joined datacenters, with a running agent."""

import asyncio

import pytest

from coordd.errors import DeniedError
from coordd.messages.client import Error, ReplyBody, Request
from coordd.messages.command import CheckDefinition, LaterFields, Register, ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from tests.unit.agent.dns.prepared import READ_ALL, over_dns, over_http
from tests.unit.agent.support.cluster import UnitCluster, secret_hash
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway

pytestmark = pytest.mark.slow

REMOTE = {"blue": "10.2.0.1", "green": "10.2.0.2"}
ALL = sorted(REMOTE.values())


@pytest.fixture
async def gateway(cluster: UnitCluster, start_cluster: StartCluster) -> Gateway:
    """Join `dc2`, which has the service `web`."""
    gateway = Gateway(cluster)
    gateway.remotes["dc2"] = dc2 = await start_cluster()
    services = tuple(ServiceDefinition(tag, "web", (tag,), address) for tag, address in REMOTE.items())
    dc2.state.done(Register("far", "10.2.0.9", services=services))
    return gateway


def register_failed(cluster: UnitCluster, *failover: str) -> None:
    service, check = ServiceDefinition("web", "web"), CheckDefinition("web", "web", "critical", "web")
    fields = LaterFields("service", "web", {"failover": list(failover)})
    cluster.state.done(Register("n1", "10.1.0.1", services=(service,), checks=(check,), later_fields=(fields,)))


async def test_datacenter_may_have_capitals(cluster: UnitCluster, gateway: Gateway) -> None:
    gateway.remotes["East"] = east = gateway.remotes.pop("dc2")
    east.state.done(PutPreparedQuery("id", PreparedQuery("web", "main")))
    register_failed(cluster, "East")
    cluster.state.done(Register("n2", "10.1.0.2", services=(ServiceDefinition("a", "a", (), "far.node.East.coord"),)))
    host = await cluster.start_agent()
    for name in ("web.service.East", "web.service.east", "main.query.East", "web.service"):
        assert sorted(await host.resolve(f"{name}.coord")) == ALL, name
    assert str((await host.dns("a.service.coord")).rr[-1].rdata) == "10.2.0.9"


@pytest.mark.parametrize("name", ["web.service.coord", "main.query.coord"])
@pytest.mark.parametrize("targets", [("silent", "dc2"), ("silent",)])
async def test_datacenter_that_does_not_answer_is_skipped_but_proves_nothing(
    cluster: UnitCluster, gateway: Gateway, start_cluster: StartCluster, name: str, targets: tuple[str, ...]
) -> None:
    gateway.remotes["silent"] = silent = await start_cluster()
    await silent.disconnect()
    register_failed(cluster, *targets)
    cluster.state.done(PutPreparedQuery("id", PreparedQuery("web", "main", datacenters=targets)))
    reply = await (await cluster.start_agent()).dns(name)
    answer = reply.header.rcode, sorted(str(rr.rdata) for rr in reply.rr)
    assert answer == ((0, ALL) if "dc2" in targets else (2, []))


@pytest.mark.parametrize("name", ["web.service.coord", "main.query.coord"])
async def test_answer_does_not_wait_for_a_later_datacenter(
    cluster: UnitCluster, gateway: Gateway, start_cluster: StartCluster, name: str
) -> None:
    """A wait would use up `max_wait_ms`, so that the target of the CNAME could not be fetched."""
    gateway.remotes["silent"] = silent = await start_cluster()
    await silent.disconnect()
    alias = ServiceDefinition("web", "web", (), "far.node.dc2.coord")
    gateway.remotes["dc3"] = dc3 = await start_cluster()
    dc3.state.done(Register("n3", "10.3.0.1", services=(alias,)))
    register_failed(cluster, "dc3", "silent")
    cluster.state.done(PutPreparedQuery("id", PreparedQuery("web", "main", datacenters=("dc3", "silent"))))
    reply = await (await cluster.start_agent()).dns(name)
    assert [str(rr.rdata) for rr in reply.rr] == ["far.node.dc2.coord.", "10.2.0.9"]


async def test_first_answer_waits_for_the_next_datacenter_after_a_denial(
    cluster: UnitCluster, gateway: Gateway, start_cluster: StartCluster
) -> None:
    def deny(request: Request, reply: ReplyBody) -> ReplyBody:
        return Error(DeniedError.code, "permission denied")

    gateway.remotes["closed"] = closed = await start_cluster()
    closed.proxy.on_reply = deny
    register_failed(cluster, "closed", "dc2")
    assert sorted(await (await cluster.start_agent()).resolve("web.service.coord")) == ALL


async def test_template_without_a_service_sends_no_local_token(cluster: UnitCluster, gateway: Gateway) -> None:
    tokens = set()

    def record(request: Request, reply: ReplyBody) -> ReplyBody:
        tokens.add(request.token)
        return reply

    gateway.remotes["dc2"].proxy.on_reply = record
    await cluster.enable_acls()
    await cluster.put_token("agent", READ_ALL)
    query = PreparedQuery("${name.suffix}", "main", template=True, nearest_datacenters=1)
    cluster.state.done(PutPreparedQuery("id", query))
    host = await cluster.start_agent("h1", "agent")
    assert await over_dns(host) == await over_http(host) == []
    assert (await host.http("GET", "/v1/query/main/execute", token="agent")).json["Nodes"] == []
    assert "agent" not in tokens


@pytest.mark.usefixtures("gateway")
async def test_new_filters_of_a_query_with_a_token_apply_at_once(cluster: UnitCluster) -> None:
    await cluster.enable_acls()
    await cluster.put_token("agent", READ_ALL)
    host = await cluster.start_agent("h1", "agent")
    for tag, address in REMOTE.items():
        query = PreparedQuery("web", "main", tags=(tag,), nearest_datacenters=1)
        cluster.state.done(PutPreparedQuery("id", query, create=tag == "blue", secret_hash=secret_hash("agent")))
        await asyncio.sleep(1)
        assert (await over_dns(host), await over_http(host)) == ([address], [address])


@pytest.mark.parametrize("reader", ["web.service.coord", "main.query.coord", "HTTP"])
async def test_outdated_instances_are_used_only_if_there_are_no_others(
    cluster: UnitCluster, gateway: Gateway, start_cluster: StartCluster, reader: str
) -> None:
    gateway.remotes["dc3"] = dc3 = await start_cluster(tick_s=2.0)
    dc3.state.done(Register("n3", "10.3.0.9", services=(ServiceDefinition("web", "web", (), "10.3.0.1"),)))
    register_failed(cluster, "dc2", "dc3")
    cluster.state.done(PutPreparedQuery("id", PreparedQuery("web", "main", datacenters=("dc2", "dc3"))))
    host = await cluster.start_agent()
    for dead, expected in (("", ALL), ("dc2 dc3", ALL), ("dc2", ["10.3.0.1"]), ("dc2 dc3", ["10.3.0.1"]), ("", ALL)):
        gateway.partitioned = set(dead.split())
        await asyncio.sleep(40)
        for _ in range(3):  # fills the packet cache
            assert sorted(await (over_http(host) if reader == "HTTP" else host.resolve(reader))) == expected, dead
