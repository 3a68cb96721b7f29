"""Views that contradict each other, because one is late or has expired, never give a wrong answer."""

import asyncio
from typing import Any

import pytest

from coordd.messages.command import Register, ServiceDefinition
from coordd.messages.prepared_query import DeletePreparedQuery, FindPreparedQuery, PreparedQuery, PutPreparedQuery
from coordd.messages.query import ListServices, ServiceHealth
from coordd_agent.settings import CacheSettings
from coordd_agent.views.table import Subscriptions
from tests.support.waiting import eventually
from tests.unit.agent.dns.prepared import READ_ALL, over_dns, over_http
from tests.unit.agent.support.cluster import UnitCluster, secret_hash

pytestmark = pytest.mark.slow

DELAY_S = 0.3
PRIMARIES = {"blue": ["10.1.0.1"], "green": ["10.2.0.1"], "": []}


def delay_views(monkeypatch: pytest.MonkeyPatch, kind: type, delay_s: float = DELAY_S) -> None:
    publish = Subscriptions._publish

    def publish_late(self: Subscriptions, key: Any, *rest: Any) -> None:
        asyncio.get_running_loop().call_later(delay_s * isinstance(key.query, kind), publish, self, key, *rest)

    monkeypatch.setattr(Subscriptions, "_publish", publish_late)


@pytest.mark.parametrize("late", [FindPreparedQuery, ServiceHealth])
@pytest.mark.parametrize("execute", [over_dns, over_http])
async def test_changing_query_returns_its_old_or_its_new_instances(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, late: type, execute: Any
) -> None:
    await cluster.enable_acls()
    await cluster.put_token("agent", READ_ALL)
    host = await cluster.start_agent("h1", "agent")
    for name, network in (("blue", "10.1.0"), ("green", "10.2.0")):
        primary = ServiceDefinition(f"{name}1", name, ("primary",), f"{network}.1")
        replica = ServiceDefinition(f"{name}2", name, ("replica",), f"{network}.2")
        cluster.state.done(Register("n1", "10.3.0.1", services=(primary, replica)))
    delay_views(monkeypatch, late)
    old = ""
    for new in ("blue", "green", "blue", "", "blue"):
        query = PreparedQuery(new, "main", tags=("primary",))
        cluster.state.done(PutPreparedQuery("id", query, create=not old) if new else DeletePreparedQuery("id"))
        for _ in range(8):
            await asyncio.sleep(DELAY_S / 4)
            assert await execute(host) in (PRIMARIES[old], PRIMARIES[new]), f"from {old!r} to {new!r}"
        assert await execute(host) == PRIMARIES[new]
        old = new


@pytest.mark.parametrize("late", [FindPreparedQuery, ServiceHealth])
@pytest.mark.parametrize("execute", [over_dns, over_http])
@pytest.mark.parametrize("has_token", [False, True])
async def test_changing_filters_that_agent_and_servers_both_apply_leave_no_gap(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, late: type, execute: Any, has_token: bool
) -> None:
    """The agent knows the filters of a query that fails over, and of one that it may read."""
    await cluster.enable_acls()
    await cluster.put_token("agent", READ_ALL | ({"query_prefix": {"": "read"}} if has_token else {}))
    host = await cluster.start_agent("h1", "agent")
    services = tuple(ServiceDefinition(tag, "db", (tag,), PRIMARIES[tag][0]) for tag in ("blue", "green"))
    cluster.state.done(Register("n1", "10.3.0.1", services=services))
    delay_views(monkeypatch, late)
    old, lent = "", secret_hash("agent") if has_token else b""
    for new in ("blue", "green", "blue"):
        query = PreparedQuery("db", "main", tags=(new,), nearest_datacenters=int(not has_token))
        cluster.state.done(PutPreparedQuery("id", query, create=not old, secret_hash=lent))
        for _ in range(8):
            await asyncio.sleep(DELAY_S / 4)
            assert await execute(host) in (PRIMARIES[old], PRIMARIES[new]), f"from {old!r} to {new!r}"
        assert await execute(host) == PRIMARIES[new]
        old = new


async def test_unselected_instances_are_not_served_from_the_disk_cache(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.enable_acls()
    await cluster.put_token("agent", READ_ALL)
    host = await cluster.start_agent("h1", "agent")
    primary = ServiceDefinition("db1", "db", ("primary",), "10.1.0.1")
    replica = ServiceDefinition("db2", "db", ("replica",), "10.1.0.2")
    cluster.state.done(Register("n1", "10.3.0.1", services=(primary, replica)))
    cluster.state.done(PutPreparedQuery("id", PreparedQuery("db", "main", tags=("primary",))))
    assert await over_dns(host) == ["10.1.0.1"]
    delay_views(monkeypatch, FindPreparedQuery, 3600)
    cluster.state.done(DeletePreparedQuery("id"))
    await eventually(lambda: host.agent._dns_pins.peek(ServiceHealth("db", prepared="main")).is_unselected)
    await cluster.disconnect()
    await host.stop()
    await host.start()
    assert (await host.dns("main.query.coord")).header.rcode == 2


async def test_list_of_names_does_not_deny_a_name_whose_view_has_expired(cluster: UnitCluster) -> None:
    """When ACLs are enabled, an agent without a token keeps its old views, and gets an empty list."""
    cluster.register("db", "10.1.0.1", "n1")
    host = await cluster.start_agent(cache=CacheSettings(max_absent=4, max_stale_ms=5_000))
    assert await host.resolve("db.service.coord") == ["10.1.0.1"]
    for number in range(8):
        await host.dns(f"x{number}.service.coord")
    await eventually(lambda: ListServices() in host.agent._dns_pins)
    await cluster.enable_acls()
    await asyncio.sleep(10)
    assert (await host.dns("db.service.coord")).header.rcode == 2
