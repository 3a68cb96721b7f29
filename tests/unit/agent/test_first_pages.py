"""The library's request for the first page of a catalog list gets the whole list, which the agent reads by its changes."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from coordd.client.recipes.pages import Pages
from coordd.client.request_types import expect, relay
from coordd.errors import DeniedError
from coordd.messages.client import PROTOCOL_VERSION, Read, ReadResult, ReplyBody, Request
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.command import CheckDefinition, CheckStatus, Register, ServiceDefinition
from coordd.messages.query import ListChecks, ListNodes, Query, ServiceHealth
from coordd.state import pages
from coordd_agent.httpserver.paths import NATIVE_PATH
from coordd_agent.requests import first_pages
from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.consul.services.traffic import Traffic, token_with
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import Forward

NODES, TIMEOUT_S = 25, 8
WEB = ServiceHealth("web")
LISTS = (WEB, ListNodes(), ListChecks(service="web"))

type Ask = Callable[[ConsulApi, Read, str], Awaitable[ReplyBody]]


async def on_socket(consul: ConsulApi, body: Read, token: str) -> ReplyBody:
    return await consul.requests.ask_as_user(body, token, TIMEOUT_S)


async def over_http(consul: ConsulApi, body: Read, token: str) -> ReplyBody:
    request = encode_request(Request(PROTOCOL_VERSION, 1, "", TIMEOUT_S * 1000, body))
    return decode_reply((await consul.ask("POST", NATIVE_PATH, request, {"X-Consul-Token": token})).body).body


async def from_server(consul: ConsulApi, body: Read, token: str) -> ReplyBody:
    return await consul.cluster.agent_client.ask(relay(body, token, TIMEOUT_S))


async def read(consul: ConsulApi, query: Query, ask: Ask = on_socket, token: str = "") -> ReadResult:
    """Read a list as the library does."""
    listed = Pages(query)
    while not listed.complete:
        listed.add(expect(await ask(consul, Read(listed.query), token), ReadResult))
    return listed.result


def register(cluster: UnitCluster, number: int, status: CheckStatus = "passing") -> None:
    service, check = ServiceDefinition("web", "web"), CheckDefinition("http", "http", status, "web")
    cluster.state.done(Register(f"n{number:02}", "10.0.0.1", meta={"s": status}, services=(service,), checks=(check,)))


@pytest.fixture
async def consul(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> AclApi:
    monkeypatch.setattr(pages, "MAX_ROWS", 10)
    for number in range(NODES):
        register(cluster, number)
    return AclApi(cluster)


@pytest.mark.parametrize("ask", [on_socket, over_http])
@pytest.mark.parametrize("query", LISTS, ids=["instances", "nodes", "checks"])
async def test_list_after_one_change_costs_one_row(consul: AclApi, query: Query, ask: Ask) -> None:
    await read(consul, query, ask)
    register(consul.cluster, 17, "critical")
    expected, traffic = await read(consul, query, from_server), Traffic(consul)
    assert await read(consul, query, ask) == expected
    assert (len(traffic.queries), traffic.rows) == (1, 1)


@pytest.mark.parametrize("query", LISTS, ids=["instances", "nodes", "checks"])
async def test_restricted_token_gets_the_result_and_index_of_the_pages(consul: AclApi, query: Query) -> None:
    await consul.begin()
    token = await token_with(consul, 'node_prefix "n1" { policy = "read" } service "web" { policy = "read" }')
    await read(consul, query, token=consul.root)
    for changed in (3, 17, 4):
        register(consul.cluster, changed, "critical")
        expected = await read(consul, query, from_server, token)
        assert expected.filtered
        assert await read(consul, query, token=token) == expected
    with pytest.raises(DeniedError):
        await read(consul, query, token="unknown")


async def test_too_long_list_is_read_in_pages_for_a_while(consul: AclApi, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = await read(consul, WEB, from_server)
    with monkeypatch.context() as patch:
        patch.setattr(first_pages, "MAX_RESPONSE_BYTES", 1000)
        assert await read(consul, WEB) == expected
    traffic = Traffic(consul)
    assert await read(consul, WEB) == expected
    assert (len(traffic.queries), traffic.rows) == (3, NODES)
    await asyncio.sleep(first_pages.PAGED_S)
    traffic = Traffic(consul)
    assert await read(consul, WEB) == expected
    assert traffic.rows == 0


async def test_list_with_times_is_read_in_pages(consul: AclApi) -> None:
    traffic = Traffic(consul)
    await on_socket(consul, Read(query := ListChecks(times=True, after="")), "")
    assert traffic.queries == [query]


async def test_timeout_still_applies_to_each_page(consul: AclApi) -> None:
    async def slowly(body: Read, forward: Forward) -> ReplyBody:
        await asyncio.sleep(TIMEOUT_S / 2)
        return await forward(body)

    expected = await read(consul, WEB, from_server)
    consul.cluster.proxy.intercept(Read, slowly)
    assert replace(await read(consul, WEB), age_ms=0) == replace(expected, age_ms=0)
