"""The overlay, the full negative cache, the packet cache and the disk cache give the plain answer.

A whole agent answers, with the token that it gets by enrolment. That token may read all services
and nodes, but no prepared query.
"""

import asyncio
import contextlib
import random
from typing import Any, TypeAlias

import dnslib
import pytest
from msgspec.structs import replace

from coordd.access.builtin import JOIN
from coordd.messages.acl import AclSetToken
from coordd.messages.command import CheckDefinition, LaterFields, Register, ServiceDefinition
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd_agent.settings import CacheSettings, DnsSettings
from coordd_agent.views.disk_cache import FILE
from coordd_agent.views.dns_pins import DnsPins
from tests.correctness.sim.agents.host import SimulatedHost
from tests.support.seeds import seeds
from tests.unit.agent.support.cluster import UnitCluster, secret_hash
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway

pytestmark = pytest.mark.slow

Answers: TypeAlias = dict[str, tuple[str, list[str]]]

MAX_ABSENT = 64
LOCAL, OTHER = "10.1.0.1", "10.1.0.2"
NODE_ID = "0f3c5a1e-9b7d-4c28-a6e1-f04b7d92c355"
QUERIES = (
    PreparedQuery("db", "all"),
    PreparedQuery("db", "primary", tags=("primary",)),
    PreparedQuery("db", "standby", tags=("!primary",)),
    PreparedQuery("db", "passing", only_passing=True),
    PreparedQuery("db", "rack", node_meta={"rack": "r1"}),
    PreparedQuery("db", "version", service_meta={"version": "2"}),
    PreparedQuery("db", "near", near="_agent"),
    PreparedQuery("db", "lent", token="only-n1"),
    PreparedQuery("Orders", "orders"),
    PreparedQuery("consul", "servers"),
    PreparedQuery("db", "failover", tags=("primary",), datacenters=("dc2", "dc3")),
    PreparedQuery("redis", "redis-primary", tags=("primary",), datacenters=("dc2", "dc3")),
    PreparedQuery("redis", "redis-standby", tags=("!primary",), datacenters=("dc2", "dc3")),
    PreparedQuery("web", "geo", datacenters=("dc2", "dc3")),
    PreparedQuery("${name.suffix}", "main-", tags=("primary",), template=True),
)
NAMES = f"""
    db.service primary.db.service replica.db.service v1.primary.db.service _db._tcp.service _db._primary.service
    ORDERS.service.dc1 alias.service consul.service db.connect none.service db.service.dc2 db.service.dc9
    redis.service primary.redis.service replica.redis.service
    db.service.admin.port primary.db.service.admin.port.dc1.dc _db._tcp.service.sql.port db.service.none.port
    none.service.admin.port db.service.admin.port.dc2 db.service.query.port admin.port
    h1.node n1.node here.node none.node {NODE_ID}.node {NODE_ID[:8]}.node 0a010001.addr service a.b
    main-db.query main-orders.query main-none.query none.query _primary._tcp.query id-primary.query
    {" ".join(f"{query.name}.query" for query in QUERIES)}
"""
QUESTIONS = [
    *(f"{name}.coord/{kind}" for name in NAMES.split() for kind in ("A", "SRV")),
    *(f"{address}.in-addr.arpa/PTR" for address in ("1.0.1.10", "2.0.1.10", "1.0.3.10", "9.9.9.10")),
    *("coord/SOA", "coord/NS", "n1.node.coord/TXT", "db.service.coord/AAAA", "example.com/A"),
]


async def enrol(cluster: UnitCluster, **settings: Any) -> SimulatedHost:
    await cluster.enable_acls()
    cluster.state.done(AclSetToken("join", secret_hash("join-secret"), method=JOIN))
    join = cluster.directory / "join"
    join.touch(0o600)
    join.write_text("join-secret")
    return await cluster.start_agent("h1", "", join_token_file=join, **settings)


async def register(cluster: UnitCluster, host: SimulatedHost, status: str = "passing", **fields: Any) -> None:
    body = {"Name": "db", "Address": LOCAL, "Port": 1, "Check": {"TTL": "1h", "Status": status}, **fields}
    assert (await host.http("PUT", "/v1/agent/service/register", body, token=cluster.token)).status == 200
    await asyncio.sleep(1)


async def register_overridden(cluster: UnitCluster, host: SimulatedHost, registered: str, overridden: str) -> None:
    """Register `redis` at the agent with one tag, and replace that tag in the catalog."""
    await register(cluster, host, Name="redis", Tags=[registered], EnableTagOverride=True)
    service = {"Service": "redis", "Address": LOCAL, "Port": 1, "Tags": [overridden], "EnableTagOverride": True}
    body = {"Node": "h1", "Address": LOCAL, "SkipNodeUpdate": True, "Service": service}
    assert (await host.http("PUT", "/v1/catalog/register", body, token=cluster.token)).status == 200


def put_query(cluster: UnitCluster, query: PreparedQuery, *, create: bool = True) -> None:
    lent = secret_hash(query.token) if query.token else b""
    cluster.state.done(PutPreparedQuery(f"id-{query.name}", replace(query, token=""), create, lent))


async def answer(host: SimulatedHost, question: str) -> tuple[str, list[str]]:
    """Return the response code and the records, without an SOA's serial, which is the time."""
    reply = await host.dns(*question.split("/"))
    records = (*reply.rr, *reply.auth, *reply.ar)
    lines = (f"{rr.rname} {rr.ttl} {rr.rtype} {getattr(rr.rdata, 'mname', rr.rdata)}" for rr in records)
    return str(dnslib.RCODE[reply.header.rcode]), sorted(lines)


async def answers(host: SimulatedHost, questions: list[str]) -> Answers:
    return {question: await answer(host, question) for question in questions}


async def addresses(host: SimulatedHost, name: str) -> list[str] | str:
    """Return the addresses of a name below `coord`, or else the response code."""
    reply = await host.dns(f"{name}.coord")
    return sorted(str(rr.rdata) for rr in reply.rr) or str(dnslib.RCODE[reply.header.rcode])


async def restart_with_only_unknown_names(host: SimulatedHost) -> None:
    """Replace the cached views with the lists of names, and a full negative cache."""
    await host.stop()
    (host.settings.data_dir / FILE).unlink()
    await host.start()
    await asyncio.sleep(2)
    kinds = ("service", "node")
    await answers(host, [f"x{number}.{kind}.coord/A" for number in range(MAX_ABSENT) for kind in kinds])


async def fill(cluster: UnitCluster, host: SimulatedHost, rng: random.Random) -> None:
    """Register random instances on the agent's host and on `n1`, and store `QUERIES`."""

    def draw() -> tuple[str, tuple[str, ...], dict[str, str]]:
        status = rng.choice(("passing", "passing", "warning", "critical"))
        return status, rng.choice((("primary",), ("primary", "v1"), ("replica",))), {"version": rng.choice("12")}

    def draw_ports(main: int) -> list[tuple[str, int]]:
        return [("sql", main), ("admin", main + 10), ("query", main + 20)][: rng.randrange(4)]

    for name in rng.choice((("db",), ("db", "orders"))):
        status, tags, meta = draw()
        ports = [{"Name": port, "Port": number} for port, number in draw_ports(1)]
        await register(cluster, host, status, Name=name, Tags=tags, Meta=meta, Ports=ports)
    registered, overridden = rng.sample(("primary", "replica"), 2)
    await register_overridden(cluster, host, registered, overridden)
    services, checks = [ServiceDefinition("alias", "alias", address="primary.db.service.coord")], []
    for name in ("db", "Orders"):
        status, tags, meta = draw()
        services.append(ServiceDefinition(name, name, tags, OTHER, 2, meta=meta))
        checks.append(CheckDefinition(name, name, status, name))
    fields = LaterFields("service", "db", {"ports": tuple(f"{port}={number}" for port, number in draw_ports(2))})
    node = Register("n1", "10.3.0.1", NODE_ID, {"rack": "r1"}, later_fields=(fields,))
    cluster.state.done(replace(node, services=(*services,), checks=(*checks,)))
    await cluster.put_token("only-n1", {"service": {"db": "read"}, "node": {"n1": "read"}})
    for query in QUERIES:
        put_query(cluster, query)


@seeds(10)
async def test_shortcuts_give_the_plain_answer_or_decline(start_cluster: StartCluster, seed: int) -> None:
    rng, cluster = random.Random(seed), await start_cluster(tick_s=2.0)
    gateway, remote = Gateway(cluster), {"dc2": "10.2.0.1", "dc3": "10.2.0.3"}
    for name, address in remote.items():
        gateway.remotes[name] = await start_cluster(tick_s=2.0)
        for service in ("db", "web"):
            gateway.remotes[name].register(service, address)
    settings = DnsSettings(min_answered_percent=rng.choice((0, 50)))
    host = await enrol(cluster, cache=CacheSettings(max_absent=MAX_ABSENT), dns=settings)
    await fill(cluster, host, rng)
    questions = rng.sample(QUESTIONS, len(QUESTIONS))
    plain = await answers(host, questions)
    assert "SERVFAIL" not in {code for code, _ in plain.values()}

    for _ in range(3):
        assert await answers(host, questions) == plain, "packet cache"
    with contextlib.closing(host.client(cluster.token)) as client:
        assert (await client.info()).figures["dns_packed_hits"] > len(questions)

    dead, alive = ("dc2", "dc3") if seed % 3 else ("dc3", "dc2")
    gateway.partitioned.add(dead)
    await asyncio.sleep(100)
    assert await addresses(host, "geo.query") == [remote[alive]], "failover"
    degraded = plain | await answers(host, ["geo.query.coord/A", "geo.query.coord/SRV"])
    await cluster.disconnect()
    await register(cluster, host, Name="unrelated", Address="10.1.0.9")  # clears the packet cache
    assert await answers(host, questions) == degraded, "overlay"
    await host.stop()
    await host.start()
    assert await answers(host, questions) == degraded, "disk cache"

    gateway.partitioned.clear()
    await cluster.reconnect()
    await restart_with_only_unknown_names(host)
    assert await answers(host, questions) == plain, "full negative cache"

    await restart_with_only_unknown_names(host)
    await cluster.disconnect()
    for question, (code, records) in (await answers(host, questions)).items():
        if code != "SERVFAIL":
            assert code == plain[question][0], f"uncached {question}"
            assert set(records) <= set(plain[question][1]), f"uncached {question}"


async def start_with_replica(cluster: UnitCluster, **settings: Any) -> SimulatedHost:
    """Return an agent with a replica of `db`, whose primary is on another host."""
    host = await enrol(cluster, **settings)
    cluster.state.done(Register("n1", "10.3.0.1", services=(ServiceDefinition("db", "db", ("primary",), OTHER),)))
    await register(cluster, host, Tags=["replica"])
    for query in QUERIES[:3]:
        put_query(cluster, query)
    return host


async def test_prepared_query_keeps_its_filters_in_an_outage(cluster: UnitCluster) -> None:
    host = await start_with_replica(cluster)
    names = ("primary.query", "standby.query", "all.query")
    assert [await addresses(host, name) for name in names] == [[OTHER], [LOCAL], [LOCAL, OTHER]]
    await cluster.disconnect()
    await register(cluster, host, ID="new", Address="10.1.0.3", Tags=["replica"])
    for _ in range(2):
        assert [await addresses(host, name) for name in names] == [[OTHER], [LOCAL], [LOCAL, OTHER, "10.1.0.3"]]
        await host.stop()
        await host.start()


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"Address": "10.1.0.3"}, ["10.1.0.3"]),
        ({"Check": {"CheckID": "new", "TTL": "1h"}}, "NXDOMAIN"),
        ({"Tags": ["primary"]}, "SERVFAIL"),
        ({"Meta": {"version": "2"}}, "SERVFAIL"),
    ],
    ids=["address", "check", "tags", "meta"],
)
async def test_local_change_applies_to_a_query_with_hidden_filters(
    cluster: UnitCluster, change: dict[str, Any], expected: object
) -> None:
    host = await start_with_replica(cluster)
    assert await addresses(host, "standby.query") == [LOCAL]
    await cluster.disconnect()
    await register(cluster, host, **{"Tags": ["replica"], **change})
    assert await addresses(host, "standby.query") == expected


async def test_filter_that_is_added_to_a_cached_query_holds_in_an_outage(cluster: UnitCluster) -> None:
    host = await start_with_replica(cluster)
    assert await addresses(host, "all.query") == [LOCAL, OTHER]
    put_query(cluster, PreparedQuery("db", "all", tags=("primary",)), create=False)
    await asyncio.sleep(1)
    await cluster.disconnect()
    assert await addresses(host, "all.query") == [OTHER]


async def test_outline_saved_by_an_older_agent_counts_as_filtered(cluster: UnitCluster) -> None:
    host = await start_with_replica(cluster)
    assert await addresses(host, "all.query") == [LOCAL, OTHER]
    await cluster.disconnect()
    await register(cluster, host, ID="new", Address="10.1.0.3")
    await host.stop()
    path = host.settings.data_dir / FILE
    assert path.read_text().count(",0,0,false,false]") == 1
    path.write_text(path.read_text().replace(",0,0,false,false]", ",0,0]"))
    await host.start()
    assert await addresses(host, "all.query") == [LOCAL, OTHER]


@pytest.mark.parametrize("min_answered_percent", [0, 50])
async def test_uncached_name_without_a_local_match_gets_servfail(
    cluster: UnitCluster, min_answered_percent: int
) -> None:
    host = await start_with_replica(cluster, dns=DnsSettings(min_answered_percent=min_answered_percent))
    await register(cluster, host, "critical", Name="sick")
    await register(cluster, host, Name="alias", Address="primary.db.service.coord")
    await register_overridden(cluster, host, "primary", "replica")
    await cluster.disconnect()
    for name in ("replica.db.service", "db.service", "redis.service"):
        assert await addresses(host, name) == [LOCAL], name
    for name in ("primary.db.service", "primary.redis.service", "sick.service", "alias.service"):
        assert await addresses(host, name) == "SERVFAIL", name


async def test_instance_registered_in_an_outage_has_its_registered_tags(cluster: UnitCluster) -> None:
    host = await cluster.start_agent()
    await register(cluster, host, ID="old", Tags=["v1"], EnableTagOverride=True)
    put_query(cluster, PreparedQuery("db", "tagged", tags=("v1",)))
    names = ("v1.db.service", "tagged.query")
    assert [await addresses(host, name) for name in names] == [[LOCAL], [LOCAL]]
    await cluster.disconnect()
    await host.http("PUT", "/v1/agent/service/deregister/old")
    await register(cluster, host, ID="new", Address="10.1.0.9", Tags=["v1"], EnableTagOverride=True)
    assert [await addresses(host, name) for name in names] == [["10.1.0.9"], ["10.1.0.9"]]


async def test_cached_http_reads_keep_overridden_tags_in_an_outage(cluster: UnitCluster) -> None:
    host = await cluster.start_agent()
    await register_overridden(cluster, host, "primary", "replica")
    tags = ("primary", "replica")
    for tag in tags:
        put_query(cluster, PreparedQuery("redis", tag, tags=(tag,)))
    paths = (
        "health/service/redis?cached&tag={}",
        "catalog/service/redis?cached&tag={}",
        "query/{}/execute?cached",
        "health/service/redis?cached&filter={}+in+Service.Tags",
        "health/service/redis?cached&filter={}+in+Checks.ServiceTags",
        "health/checks/redis?cached&filter={}+in+ServiceTags",
        "health/state/passing?cached&filter={}+in+ServiceTags",
    )

    async def matches(path: str) -> list[str]:
        return [tag for tag in tags if b'"h1"' in (await host.http("GET", f"/v1/{path.format(tag)}")).body]

    expected = {path: ["replica"] for path in paths}
    assert {path: await matches(path) for path in paths} == expected
    critical = "health/state/critical?cached&filter={}+in+ServiceTags"
    assert await matches(critical) == []
    await cluster.disconnect()
    assert {path: await matches(path) for path in paths} == expected

    await host.http("PUT", "/v1/agent/check/fail/service:redis")
    assert b"service:redis" in (await host.http("GET", "/v1/health/state/critical?cached")).body
    assert await matches(critical) == []


async def test_readable_query_without_a_local_match_gets_servfail(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await cluster.start_agent()
    await register(cluster, host, Tags=["replica"])
    monkeypatch.setattr(DnsPins, "_prefetch_instances", lambda *_: None)  # as if the outage had prevented it
    for query in QUERIES[1:3]:
        put_query(cluster, replace(query, service="other"))
        assert await addresses(host, f"{query.name}.query") == "NXDOMAIN"
        put_query(cluster, query, create=False)
    await asyncio.sleep(1)
    await cluster.disconnect()
    assert await addresses(host, "standby.query") == [LOCAL]
    assert await addresses(host, "primary.query") == "SERVFAIL"


@pytest.mark.parametrize("query", [PreparedQuery("Orders", "q"), PreparedQuery("orders", "q", token="lender")])
async def test_prepared_query_is_answered_after_many_unknown_names(cluster: UnitCluster, query: PreparedQuery) -> None:
    cluster.register("Orders", OTHER, "n1")
    if query.token:
        await cluster.enable_acls()
        await cluster.put_token("lender", {"service_prefix": {"": "read"}, "node_prefix": {"": "read"}})
        await cluster.put_token("agent", {"node": {"h1": "write"}})
    host = await cluster.start_agent("h1", query.token and "agent")
    put_query(cluster, query)
    await answers(host, [f"x{number}.service.coord/A" for number in range(300)])
    assert await addresses(host, "q.query") == [OTHER]


async def test_outlines_of_a_template_do_not_evict_a_service(cluster: UnitCluster) -> None:
    host = await start_with_replica(cluster, cache=CacheSettings(max_entries=8, max_absent=4))
    put_query(cluster, PreparedQuery("db", "tenant-", template=True))
    for name in ("db.service", *(f"tenant-{number}.query" for number in range(20))):
        assert await addresses(host, name) == [LOCAL, OTHER]
    await cluster.disconnect()
    assert await addresses(host, "db.service") == [LOCAL, OTHER]


async def test_prepared_query_keeps_its_answer_when_acls_are_enabled(cluster: UnitCluster) -> None:
    host = await cluster.start_agent()
    await register(cluster, host, Tags=["replica"])
    cluster.state.done(Register("n1", "10.3.0.1", services=(ServiceDefinition("db", "db", ("primary",), OTHER),)))
    put_query(cluster, QUERIES[1])
    assert await addresses(host, "primary.query") == [OTHER]
    await cluster.enable_acls()
    await asyncio.sleep(20)
    assert await addresses(host, "primary.query") == [OTHER]

    await cluster.put_token("lender", {"service": {"db": "read"}, "node_prefix": {"": "read"}})
    put_query(cluster, replace(QUERIES[1], tags=("replica",), token="lender"), create=False)
    await asyncio.sleep(1)
    assert await addresses(host, "primary.query") == [LOCAL]


@pytest.mark.parametrize("is_outline", [False, True])
async def test_query_that_was_moved_to_another_service_resolves_in_an_outage(
    cluster: UnitCluster, start_cluster: StartCluster, is_outline: bool
) -> None:
    Gateway(cluster).remotes["dc2"] = dc2 = await start_cluster()
    dc2.register("far-blue", LOCAL)
    dc2.register("far-green", OTHER)
    host = await (enrol(cluster) if is_outline else cluster.start_agent())
    names = ("near.query", "far.query", "far.query.dc2")
    for service, address in (("blue", LOCAL), ("green", OTHER)):
        cluster.register(service, address, service)
        put_query(cluster, PreparedQuery(service, "near"), create=service == "blue")
        far = PreparedQuery(f"far-{service}", "far", datacenters=("dc2",))
        put_query(cluster, far, create=service == "blue")
        await dc2.agent_client.write(PutPreparedQuery("id", far, create=service == "blue"))
        if service == "green":
            await asyncio.sleep(1)
            await cluster.disconnect()
        assert [await addresses(host, name) for name in names] == [[address]] * 3
