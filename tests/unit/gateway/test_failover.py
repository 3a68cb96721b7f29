"""Instances that failover fetches with the cluster's token are filtered by the caller's rules."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path
from uuid import UUID

import msgspec
import pytest

from coordd.errors import InvalidError
from coordd.gateway import failover, stale_cache
from coordd.gateway.main import Gateway
from coordd.gateway.stale_cache import StaleCache
from coordd.messages import command as c
from coordd.messages import gateway as g
from coordd.messages.client import Body, Consistency, Read, ReadResult, View
from coordd.messages.codec import wrap_for_forwarding
from coordd.messages.pages import NO_CHECKPOINT
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import Health, ListChecks, ListInstances, Query, ServiceHealth
from coordd.transport.pipe import Pipe
from tests.support.server.builders import expect, write
from tests.support.server.harness import RequestHarness
from tests.support.state.harness import StateHarness, with_rules
from tests.unit.gateway.fake_link import FakeLink, read, view
from tests.unit.server.acl_setup import ROOT, hashed, secured
from tests.unit.server.gateway_harness import GatewayFixture, gateway_fixture

RULES = '{"service": {"db": "read", "db-proxy": "read"}, "node_prefix": {"": "read", "secret": "deny"}}'
EVERYTHING = [("public", "db"), ("secret", "db")]


class Remote(FakeLink):
    """Another datacenter that shows everything to this cluster's token."""

    def __init__(self, harness: StateHarness) -> None:
        super().__init__()
        self.harness = harness

    async def forward(self, body: Body, token: str, budget: float) -> ReadResult:
        query = expect(Read, body).query
        self.requests.append((query, token))
        return ReadResult(1, self.harness.value(query))

    async def subscribe(self, query: Query, *, token: str, freshness: object) -> AsyncIterator[View]:
        yield View(1, 1, 0, (await self.forward(Read(query), token, 1)).value)
        await asyncio.Event().wait()


@pytest.fixture
def remote() -> Iterator[Remote]:
    harness = StateHarness()
    services = tuple(c.ServiceDefinition(name, name) for name in ("db", "db-proxy", "payroll-proxy"))
    details = tuple(c.ServiceDetails(service.id, "connect-proxy", "db", "{}") for service in services[1:])
    for node in ("public", "secret"):
        harness.done(c.Register(node, "10.0.0.1", services=services, service_details=details))
    yield Remote(harness)
    harness.close()


@pytest.fixture
def fixture(tmp_path: Path) -> Iterator[GatewayFixture]:
    with closing(RequestHarness(tmp_path / "server", 3)) as server:
        server.become_leader()
        secured(lambda: server)
        lending = PutPreparedQuery(
            str(UUID(int=1)), PreparedQuery("db", "q", datacenters=("dc2",)), secret_hash=hashed("db")
        )
        for command in (c.AclPutPolicy("db", RULES), c.AclPutToken("db", hashed("db"), ("db",)), lending):
            server.request(write(command), token=ROOT)
        for fixture in gateway_fixture(server):
            fixture.join_dc2(token=ROOT).receive()
            yield fixture


async def instances(
    fixture: GatewayFixture, remote: Remote, body: Read, token: str, prepared: str = ""
) -> list[tuple[str, str]]:
    """Pass a request through the server and the gateway, and return the nodes and services."""
    fixture.server.send(wrap_for_forwarding("dc2", body, "db", prepared), token=token)
    ours, theirs = map(Pipe, socket.socketpair())
    cache = StaleCache(None)
    gateway = Gateway(theirs, cache)
    gateway._links["dc2"] = remote
    try:
        reply = expect(ReadResult, await gateway._reply(expect(g.Forward, *fixture.children[-1].receive())))
    finally:
        cache.detach(remote)
        asyncio.get_running_loop().remove_reader(theirs.poll_target)
        ours.close()
        theirs.close()
    health = msgspec.msgpack.decode(msgspec.msgpack.encode(reply.value), type=Health)
    return [(entry.node.node, entry.service.service.name) for entry in health.entries]


@pytest.mark.parametrize("consistency", ["default", "stale"])
async def test_failover_applies_the_rules_of_the_caller_or_the_lent_token(
    fixture: GatewayFixture, remote: Remote, consistency: Consistency
) -> None:
    plain, proxies = Read(ServiceHealth("db"), consistency), Read(ServiceHealth("db", mesh=True), consistency)
    assert await instances(fixture, remote, plain, "db") == [("public", "db")]
    assert await instances(fixture, remote, plain, "", prepared="q") == [("public", "db")]
    assert await instances(fixture, remote, proxies, "db") == [("public", "db-proxy")]
    assert await instances(fixture, remote, plain, ROOT) == EVERYTHING


async def test_remote_prepared_query_is_forwarded_but_never_cached(fixture: GatewayFixture, remote: Remote) -> None:
    query = ServiceHealth("db", prepared="theirs")
    assert await instances(fixture, remote, Read(query), "db") == [("public", "db")]
    assert [sent for sent, _ in remote.requests] == [query]
    for body, prepared in ((Read(query, "stale"), ""), (Read(query), "q")):
        with pytest.raises(InvalidError):
            await instances(fixture, remote, body, "db", prepared)


def test_filtered_instances_stay_marked_as_unselected(remote: Remote) -> None:
    health = remote.harness.get(Health, ServiceHealth("db", prepared="deleted"), with_rules(RULES))
    assert health.is_unselected
    assert failover.filtered(ReadResult(1, health), with_rules(RULES)) == ReadResult(1, health, filtered=True)
    assert failover.filtered(ReadResult(1, health), with_rules("{}")) == ReadResult(1, Health(()), filtered=True)


async def test_filtered_failover_has_no_pages_or_hints(fixture: GatewayFixture, remote: Remote) -> None:
    await instances(
        fixture, remote, Read(ServiceHealth("db", after="secret", without_checks=True, since=NO_CHECKPOINT)), "db"
    )
    assert [query for query, _ in remote.requests] == [ServiceHealth("db")]


async def test_failover_refuses_the_instances_of_all_services(fixture: GatewayFixture) -> None:
    fixture.server.send(wrap_for_forwarding("dc2", Read(ServiceHealth("db")), "db", ""), token="db")
    forwarded = msgspec.structs.replace(expect(g.Forward, *fixture.children[-1].receive()), service="")
    with pytest.raises(InvalidError):
        failover.request(forwarded, Read(ListInstances()))


async def test_cache_counts_the_bytes_of_queries() -> None:
    cache, link = StaleCache(None), FakeLink()
    for number in range(12):
        body = Read(ListChecks(ids=(f"{number}" + "x" * 1_000_000,)), "stale")
        reading = asyncio.ensure_future(read(cache, link, body))
        await link.send(view(1))
        await reading
    assert len(cache._entries) * 1_000_000 <= stale_cache.MAX_BYTES / 4
    cache.detach(link)
