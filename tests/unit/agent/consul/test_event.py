"""Events in Consul's form: fired once, listed by the agents that they are for."""

import asyncio
import uuid
from typing import Any
from urllib.parse import quote

import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.event import FireEvent
from coordd.server.rpc import validation
from coordd_agent.services.registrations import register
from tests.unit.agent.consul.served import Served


async def names(served: Served, query: str = "") -> list[str]:
    return [one["Name"] for one in (await served.get(f"/v1/event/list{query}")).json]


def folded(identity: str) -> int:
    """The index that Consul's clients take from an event's ID, to leave out the events that they have seen."""
    both = uuid.UUID(identity).int
    return both >> 64 ^ both & (1 << 64) - 1


async def test_an_event_is_listed_as_it_was_fired(served: Served) -> None:
    fired: dict[str, Any] = (await served.put("/v1/event/fire/deploy?node=^he", b"\0\xff")).json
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
    got = await served.get("/v1/event/list?name=deploy")
    assert got.json == [fired]
    assert got.json[0]["LTime"] == got.index == folded(fired["ID"])
    assert await names(served, "?name=other") == []


async def test_an_agent_lists_what_is_for_its_host(served: Served) -> None:
    web = ServiceDefinition("web1", "web", ("v1",))
    await served.agent.local.change(lambda known: register(known, web, ()))
    filters = ("", "node=^here$", "node=other", "service=we", "service=db", "service=web&tag=v1", "service=web&tag=v2")
    for number, one in enumerate((*filters, "service=^web1$")):
        assert (await served.put(f"/v1/event/fire/e{number}?{one}")).status == 200
    assert await names(served) == ["e0", "e1", "e3", "e5", "e7"]
    assert await names(served, "?service=db") == ["e0", "e1"]
    assert await names(served, "?node=x") == ["e0", "e3", "e5", "e7"]


@pytest.mark.parametrize(
    ("target", "status", "text"),
    [
        ("/v1/event/fire/", 400, "Missing name"),
        ("/v1/event/fire/x?tag=x", 500, "Cannot provide tag filter without service filter"),
        ("/v1/event/fire/x?node=[", 500, "Invalid node filter: error parsing regexp: missing closing ]: `[`"),
        ("/v1/event/fire/x?dc=nope", 500, "No path to datacenter"),
    ],
)
async def test_what_is_refused(served: Served, target: str, status: int, text: str) -> None:
    got = await served.put(target, b"p")
    assert (got.status, got.text) == (status, text)


async def test_a_payload_has_a_limit(served: Served) -> None:
    got = await served.put("/v1/event/fire/x", bytes(512))
    assert got.status == 500
    assert "exceeds configured limit of 512 bytes" in got.text


async def test_waiter_for_one_name_is_not_woken_by_another(served: Served) -> None:
    await served.put("/v1/event/fire/mine")
    index = (await served.get("/v1/event/list?name=mine")).index
    waiting = asyncio.create_task(served.get(f"/v1/event/list?name=mine&index={index}&wait=10m"))
    await served.put("/v1/event/fire/other")
    done, _ = await asyncio.wait([waiting], timeout=0.05)
    assert not done
    await served.put("/v1/event/fire/mine")
    assert len((await waiting).json) == 2


async def test_events_for_other_hosts_neither_end_a_wait_nor_count_in_the_index(served: Served) -> None:
    assert (await served.get("/v1/event/list")).index == 1
    await served.put("/v1/event/fire/deploy")
    await served.put("/v1/event/fire/deploy?node=other")
    got = await served.get("/v1/event/list")
    assert [folded(one["ID"]) for one in got.json] == [got.index]
    waiting = asyncio.create_task(served.get(f"/v1/event/list?index={got.index}&wait=10m"))
    await served.put("/v1/event/fire/deploy?node=other")
    done, _ = await asyncio.wait([waiting], timeout=0.05)
    assert not done
    await served.put("/v1/event/fire/deploy")
    assert len((await waiting).json) == 2


async def test_a_wait_for_events_ends_in_time(served: Served) -> None:
    assert (await served.get("/v1/event/list?index=1&wait=10ms")).json == []
    await served.put("/v1/event/fire/deploy")
    assert (await served.get("/v1/event/list?index=999&wait=10s")).index < 999, "another last event than the known one"


async def test_non_unicode_name_is_shown_as_in_consul(served: Served) -> None:
    assert (await served.put("/v1/event/fire/a%FFb")).json["Name"] == "a\ufffdb"


async def test_unusable_pattern_matches_nothing(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    """An earlier version has let it in."""
    monkeypatch.setattr(validation, "require_readable", lambda command: None)  # older leaders accepted these
    for pattern in ("(" * 400 + "a" + ")" * 400, "(?:a{1000}){1000}", "(?V1)a"):
        await served.cluster.apply(FireEvent(str(uuid.uuid4()), "bad", node_filter=pattern))
        assert (await served.put(f"/v1/event/fire/x?node={quote(pattern)}")).status == 500
    assert await names(served) == []
