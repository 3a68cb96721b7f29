"""Lists that exceed one response are complete, and the server omits what a request's filters would drop."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from coordd.messages.client import Read, ReadResult, ReplyBody, Request, Subscribe
from coordd.messages.codec import MAX_FRAME_BYTES, encode_value
from coordd.messages.command import CheckDefinition, Register, ServiceDefinition
from coordd.messages.query import ListChecks, ListNodes, ServiceHealth
from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.support.cluster import UnitCluster

DENIAL = """
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
session_prefix "" { policy = "read" }
node "vault" { policy = "deny" }
"""
NARROW = (
    "/v1/health/service/web?tag=CANARY",
    "/v1/health/service/web?node-meta=rack:1",
    "/v1/catalog/service/web?tag=canary&tag=v1&node-meta=rack:1",
    "/v1/catalog/nodes?node-meta=rack:1",
    "/v1/health/state/any?node-meta=rack:1",
    "/v1/health/checks/web?node-meta=rack:1",
)


def host(name: str, rack: str = "0", tags: tuple[str, ...] = ("v1",), output: str = "ok", checks: int = 1) -> Register:
    of_web = tuple(CheckDefinition(f"c{number}", "", "passing", "web", output) for number in range(checks))
    services = (ServiceDefinition("web", "web", tags),)
    return Register(name, "10.0.0.2", meta={"rack": rack}, services=services, checks=of_web, external=True)


async def with_denial(cluster: UnitCluster) -> tuple[AclApi, dict[str, str]]:
    api = await AclApi(cluster).begin()
    await api.create("/v1/acl/policy", Name="denial", Rules=DENIAL)
    token = await api.create("/v1/acl/token", Policies=[{"Name": "denial"}])
    return api, {"X-Consul-Token": token["SecretID"]}


def record_replies(cluster: UnitCluster) -> list[bytes]:
    """Return a list that receives the encoded value of each read."""
    values = list[bytes]()

    def record(request: Request, reply: ReplyBody) -> ReplyBody:
        if isinstance(reply, ReadResult):
            values.append(encode_value(reply.value))
        return reply

    cluster.proxy.on_reply = record
    return values


@pytest.fixture
async def fleet(consul: ConsulApi) -> ConsulApi:
    for name in ("other-1", "other-2"):
        await consul.cluster.apply(host(name))
    await consul.cluster.apply(host("wanted", "1", ("v1", "Canary")))
    return consul


@pytest.mark.slow
async def test_lists_above_the_size_of_a_response_are_complete_and_can_be_awaited(cluster: UnitCluster) -> None:
    api, denial = await with_denial(cluster)
    for name in (*(f"n{number:03}" for number in range(110)), "vault"):
        await cluster.apply(host(name, output="x" * 4000, checks=20))
    for headers, nodes in (({"X-Consul-Token": api.root}, 111), (denial, 110)):
        for target, count in (("health/checks/web", 20), ("health/service/web", 1), ("catalog/service/web", 1)):
            response = await api.get(f"/v1/{target}", **headers)
            assert (response.status, len(response.json)) == (200, nodes * count), target

    listed = await api.get("/v1/health/checks/web", **denial)
    assert len(listed.body) > MAX_FRAME_BYTES
    index = int(listed.headers["x-consul-index"])
    waiting = asyncio.create_task(api.get(f"/v1/health/checks/web?index={index}&wait=10m", **denial))
    await asyncio.sleep(5)
    await cluster.apply(host("vault", output="hidden"))
    await asyncio.sleep(5)
    assert not waiting.done()
    await cluster.apply(host("n109", output="on the last page"))
    woken = await asyncio.wait_for(waiting, 30)
    assert b"on the last page" in woken.body
    assert int(woken.headers["x-consul-index"]) > index


@pytest.mark.parametrize("target", ["/v1/catalog/nodes", "/v1/session/list", "/v1/acl/tokens"])
async def test_nodes_sessions_and_tokens_are_read_in_pages(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    api = await AclApi(cluster).begin()

    async def add(name: str) -> None:
        await cluster.apply(host(name))
        await api.create("/v1/session/create")
        await api.create("/v1/acl/token")

    monkeypatch.setattr("coordd.state.pages.MAX_RESPONSE_BYTES", 1)
    for name in "abc":
        await add(name)
    replies = record_replies(cluster)
    listed = await api.as_root("GET", target)
    assert len(replies) >= len(listed.json) >= 3
    waiting = asyncio.create_task(api.as_root("GET", f"{target}?index={listed.headers['x-consul-index']}&wait=10m"))
    await asyncio.sleep(1)
    await add("z")
    assert len((await asyncio.wait_for(waiting, 5)).json) == len(listed.json) + 1


@pytest.mark.parametrize("target", NARROW)
async def test_server_sends_only_matching_rows(fleet: ConsulApi, target: str) -> None:
    replies = record_replies(fleet.cluster)
    assert len((await fleet.get(target)).json) == 1
    assert not any(b"other-" in reply for reply in replies)


async def test_catalog_of_a_service_reads_no_checks(fleet: ConsulApi) -> None:
    await fleet.cluster.apply(host("wanted", output="never shown"))
    replies = record_replies(fleet.cluster)
    assert len((await fleet.get("/v1/catalog/service/web")).json) == 3
    assert not any(b"never shown" in reply for reply in replies)


@pytest.mark.parametrize("target", NARROW)
async def test_agent_filters_for_a_server_that_ignores_hints(fleet: ConsulApi, target: str) -> None:
    def drop_hints(request: Request) -> Request | None:
        body = request.body
        if not (isinstance(body, Read) and isinstance(body.query, ListChecks | ListNodes | ServiceHealth)):
            return None
        fields: dict[str, Any] = {"tags": ()} if isinstance(body.query, ServiceHealth) else {}
        return replace(request, body=replace(body, query=replace(body.query, node_meta=(), **fields)))

    expected = (await fleet.get(target)).json
    fleet.cluster.proxy.on_request = drop_hints
    assert (await fleet.get(target)).json == expected


@pytest.mark.parametrize("parameter", ["tag=%00", "tag=%ff", f"tag={'x' * 5000}", f"node-meta=a:{'x' * 5000}"], ids=len)
async def test_impossible_filter_matches_nothing(fleet: ConsulApi, parameter: str) -> None:
    assert (await fleet.get(f"/v1/health/service/web?{parameter}")).json == []


@pytest.mark.parametrize("options", ["", "&stale"])
@pytest.mark.parametrize("target", NARROW)
async def test_filtered_query_of_a_restricted_token_wakes_only_for_visible_changes(
    cluster: UnitCluster, target: str, options: str
) -> None:
    api, denial = await with_denial(cluster)
    await cluster.apply(host("n1"))
    index = (await api.get(target + options, **denial)).headers["x-consul-index"]
    waiting = asyncio.create_task(api.get(f"{target}{options}&index={index}&wait=10m", **denial))
    await asyncio.sleep(1)
    await cluster.apply(host("vault", "1", ("v1", "canary")))
    await asyncio.sleep(5)
    assert not waiting.done()
    await cluster.apply(host("n1", "1", ("v1", "canary")))
    assert len((await asyncio.wait_for(waiting, 1)).json) == 1


@pytest.mark.parametrize("options", ["cached", "index={}&wait=1s"])
async def test_requests_with_different_tags_share_one_view(fleet: ConsulApi, options: str) -> None:
    index = (await fleet.get("/v1/health/service/web")).headers["x-consul-index"]
    subscribed = list[object]()

    def record(request: Request) -> None:
        if isinstance(request.body, Subscribe) and isinstance(request.body.query, ServiceHealth):
            subscribed.append(request.body.query)

    fleet.cluster.proxy.on_request = record
    targets = (f"/v1/health/service/web?tag={tag}&{options.format(index)}" for tag in ("v1", "canary"))
    assert [len(response.json) for response in await asyncio.gather(*map(fleet.get, targets))] == [3, 1]
    assert subscribed == [ServiceHealth("web")]
