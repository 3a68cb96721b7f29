"""A remote datacenter's prepared query gives the same instances through this datacenter as it does there."""

import pytest
from msgspec.structs import replace

from coordd.messages.client import ReadResult, ReplyBody, Request
from coordd.messages.command import CheckDefinition, Register, ServiceDefinition
from coordd.messages.prepared_query import PreparedQueries, PreparedQuery, PutPreparedQuery
from tests.correctness.sim.agents.host import SimulatedHost
from tests.unit.agent.support.cluster import UnitCluster, secret_hash
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway

pytestmark = pytest.mark.slow

PRIMARY, REPLICA, LOCAL = "10.2.0.1", "10.2.0.2", "10.1.0.1"
QUERIES = (
    (PreparedQuery("db", "all"), [PRIMARY, REPLICA]),
    (PreparedQuery("db", "primary", tags=("primary",)), [PRIMARY]),
    (PreparedQuery("db", "standby", tags=("!primary",)), [REPLICA]),
    (PreparedQuery("db", "passing", only_passing=True), [PRIMARY]),
    (PreparedQuery("db", "rack", node_meta={"rack": "replica"}), [REPLICA]),
    (PreparedQuery("db", "none", service_meta={"version": "2"}), []),
    (PreparedQuery("db", "lends", token="only-primary"), [PRIMARY]),
    (PreparedQuery("db", "template", tags=("primary",), template=True), [PRIMARY]),
    (PreparedQuery("db", "back", tags=("local",), datacenters=("dc1",)), [LOCAL]),
)
EXPECTED = {query.name: addresses for query, addresses in QUERIES}


@pytest.fixture
async def dc2(cluster: UnitCluster, start_cluster: StartCluster) -> UnitCluster:
    """Join a datacenter in which anonymous clients may read no prepared query."""
    Gateway(cluster).remotes["dc2"] = dc2 = await start_cluster()
    await dc2.enable_acls()
    await dc2.put_token("reader", {"service": {"db": "read"}, "node_prefix": {"": "read"}})
    await dc2.put_token("only-primary", {"service": {"db": "read"}, "node": {"primary": "read"}})
    dc2.agent_client.token = "reader"
    for role, address, status in (("primary", PRIMARY, "passing"), ("replica", REPLICA, "warning")):
        service, check = ServiceDefinition("db", "db", (role,)), CheckDefinition("db", "db", status, "db")
        dc2.state.done(Register(role, address, "", {"rack": role}, services=(service,), checks=(check,)))
    for query, _ in QUERIES:
        lent = secret_hash(query.token) if query.token else b""
        dc2.state.done(PutPreparedQuery(f"id-{query.name}", replace(query, token=""), secret_hash=lent))
    cluster.state.done(Register("n1", LOCAL, services=(ServiceDefinition("db", "db", ("local",)),)))
    cluster.state.done(PutPreparedQuery("q1", PreparedQuery("db", "primary", tags=("other",))))
    return dc2


async def resolve_all(host: SimulatedHost) -> dict[str, list[str]]:
    replies = {name: await host.dns(f"{name}.query.dc2.coord") for name in EXPECTED}
    return {name: sorted(str(rr.rdata) for rr in reply.rr) for name, reply in replies.items()}


@pytest.mark.parametrize("is_legacy", [False, True])
async def test_dns_applies_hidden_filters(cluster: UnitCluster, dc2: UnitCluster, is_legacy: bool) -> None:
    def omit_hint(request: Request, reply: ReplyBody) -> ReplyBody:
        if is_legacy and isinstance(reply, ReadResult) and isinstance(reply.value, PreparedQueries):
            queries = tuple(replace(info, may_hide_filters=True) for info in reply.value.queries)
            return replace(reply, value=PreparedQueries(queries))
        return reply

    dc2.proxy.on_reply = omit_hint
    host = await cluster.start_agent()
    assert await resolve_all(host) == EXPECTED
    await cluster.disconnect()
    await host.stop()
    await host.start()
    assert await resolve_all(host) == EXPECTED, "disk cache"


@pytest.mark.usefixtures("dc2")
async def test_http_applies_hidden_filters(cluster: UnitCluster) -> None:
    host = await cluster.start_agent()
    for name, addresses in EXPECTED.items():
        for options in ("", "&cached"):
            result = (await host.http("GET", f"/v1/query/{name}/execute?dc=dc2{options}", token="reader")).json
            assert sorted(entry["Node"]["Address"] for entry in result["Nodes"]) == addresses, name
