"""Consul's user events, which each agent filters for its own host."""

import asyncio
import uuid
from typing import Any
from urllib.parse import quote

import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.event import FireEvent
from coordd.server.rpc import validation
from coordd_agent.services.registrations import register
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each


async def names(consul: ConsulApi, query: str = "") -> list[str]:
    return [event["Name"] for event in (await consul.get(f"/v1/event/list{query}")).json]


def index_of(identity: str) -> int:
    """Return the index that Consul's clients derive from an event's ID to skip events that they have seen."""
    both = uuid.UUID(identity).int
    return both >> 64 ^ both & (1 << 64) - 1


async def test_event_is_listed_as_fired(consul: ConsulApi) -> None:
    fired: dict[str, Any] = (await consul.put("/v1/event/fire/deploy?node=^he", b"\0\xff")).json
    assert fired | {"ID": ""} == {
        "ID": "",
        "Name": "deploy",
        "Payload": "AP8=",
        "NodeFilter": "^he",
        "ServiceFilter": "",
        "TagFilter": "",
        "Version": 1,
        "LTime": fired["LTime"],
    }
    response = await consul.get("/v1/event/list?name=deploy")
    assert response.json == [fired]
    assert response.json[0]["LTime"] == response.index == index_of(fired["ID"])
    assert await names(consul, "?name=other") == []


async def test_agent_lists_only_events_that_match_its_host(consul: ConsulApi) -> None:
    web = ServiceDefinition("web1", "web", ("v1",))
    await consul.agent.local.change(lambda known: register(known, web, ()))
    filters = ("", "node=^here$", "node=other", "service=we", "service=db", "service=web&tag=v1", "service=web&tag=v2")
    for number, query in enumerate((*filters, "service=^web1$")):
        assert (await consul.put(f"/v1/event/fire/e{number}?{query}")).status == 200
    assert await names(consul) == ["e0", "e1", "e3", "e5", "e7"]
    assert await names(consul, "?service=db") == ["e0", "e1"]
    assert await names(consul, "?node=x") == ["e0", "e3", "e5", "e7"]


@for_each(
    ("target", "status", "text"),
    [
        ("/v1/event/fire/", 400, "Missing name"),
        ("/v1/event/fire/x?tag=x", 500, "Cannot provide tag filter without service filter"),
        ("/v1/event/fire/x?node=[", 500, "Invalid node filter: error parsing regexp: missing closing ]: `[`"),
        ("/v1/event/fire/x?dc=nope", 500, "No path to datacenter"),
    ],
)
async def test_invalid_event_is_refused(consul: ConsulApi, target: str, status: int, text: str) -> None:
    response = await consul.put(target, b"p")
    assert (response.status, response.text) == (status, text)


async def test_event_payload_is_limited(consul: ConsulApi) -> None:
    response = await consul.put("/v1/event/fire/x", bytes(512))
    assert response.status == 500
    assert "exceeds configured limit of 512 bytes" in response.text


async def test_waiter_for_one_name_is_not_woken_by_another(consul: ConsulApi) -> None:
    await consul.put("/v1/event/fire/mine")
    index = (await consul.get("/v1/event/list?name=mine")).index
    waiting = asyncio.create_task(consul.get(f"/v1/event/list?name=mine&index={index}&wait=10m"))
    await consul.put("/v1/event/fire/other")
    done, _ = await asyncio.wait([waiting], timeout=0.05)
    assert not done
    await consul.put("/v1/event/fire/mine")
    assert len((await waiting).json) == 2


async def test_events_for_other_hosts_neither_end_a_wait_nor_count_in_the_index(consul: ConsulApi) -> None:
    assert (await consul.get("/v1/event/list")).index == 1
    await consul.put("/v1/event/fire/deploy")
    await consul.put("/v1/event/fire/deploy?node=other")
    response = await consul.get("/v1/event/list")
    assert [index_of(event["ID"]) for event in response.json] == [response.index]
    waiting = asyncio.create_task(consul.get(f"/v1/event/list?index={response.index}&wait=10m"))
    await consul.put("/v1/event/fire/deploy?node=other")
    done, _ = await asyncio.wait([waiting], timeout=0.05)
    assert not done
    await consul.put("/v1/event/fire/deploy")
    assert len((await waiting).json) == 2


async def test_event_wait_ends_on_timeout_or_an_unknown_index(consul: ConsulApi) -> None:
    assert (await consul.get("/v1/event/list?index=1&wait=10ms")).json == []
    await consul.put("/v1/event/fire/deploy")
    assert (await consul.get("/v1/event/list?index=999&wait=10s")).index < 999, (
        "the last event differs from the known one"
    )


async def test_non_unicode_name_is_shown_as_in_consul(consul: ConsulApi) -> None:
    assert (await consul.put("/v1/event/fire/a%FFb")).json["Name"] == "a\ufffdb"


async def test_unusable_pattern_matches_nothing(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier version may have stored such a pattern."""
    monkeypatch.setattr(validation, "require_readable", lambda command: None)  # older leaders accepted these
    for pattern in ("(" * 400 + "a" + ")" * 400, "(?:a{1000}){1000}", "(?V1)a"):
        await consul.cluster.apply(FireEvent(str(uuid.uuid4()), "bad", node_filter=pattern))
        assert (await consul.put(f"/v1/event/fire/x?node={quote(pattern)}")).status == 500
    assert await names(consul) == []
