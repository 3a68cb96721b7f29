"""Consul's user events, which each agent filters for its own host."""

import asyncio
import random
import uuid
from typing import Any
from urllib.parse import quote

import pytest

from coordd.messages.command import ServiceDefinition
from coordd.messages.event import FireEvent
from coordd.server.rpc import validation
from coordd_agent.services.registrations import deregister, register
from tests.support.seeds import seeds
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cases import for_each


async def names(consul: ConsulApi, query: str = "") -> list[str]:
    return [event["Name"] for event in (await consul.get(f"/v1/event/list{query}")).json]


def index_of(identity: str) -> int:
    """Return the index that Consul's clients derive from an event's ID to skip events that they have seen."""
    both = uuid.UUID(identity).int
    return both >> 64 ^ both & (1 << 64) - 1


class Watch:
    """Consul's event watch. It delivers what follows its last event, or the whole list if that event is gone."""

    def __init__(self, consul: ConsulApi, query: str = "") -> None:
        self.delivered: list[str] = []
        self._consul, self.query, self._index = consul, query, 0

    async def poll(self, wait: str) -> None:
        response = await self._consul.get(f"/v1/event/list?index={self._index}&wait={wait}&{self.query}")
        indexes = [index_of(event["ID"]) for event in response.json]
        start = indexes.index(self._index) + 1 if self._index in indexes else 0
        self.delivered += [event["ID"] for event in response.json[start:]]
        self._index = response.index

    async def run(self) -> None:
        while True:
            await self.poll("10m")


async def fire(consul: ConsulApi, target: str) -> str:
    return str((await consul.put(f"/v1/event/fire/{target}")).json["ID"])


async def set_service(consul: ConsulApi, name: str, *tags: str) -> None:
    await consul.agent.local.change(lambda known: register(known, ServiceDefinition(name, name, tags), ()))


async def remove_service(consul: ConsulApi, name: str) -> None:
    await consul.agent.local.change(lambda known: deregister(known, name))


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


async def test_watch_gets_each_event_for_the_current_services_once(consul: ConsulApi) -> None:
    watch = Watch(consul, "name=roll")
    watching = asyncio.create_task(watch.run())
    await set_service(consul, "shop")
    expected = [await fire(consul, "roll"), await fire(consul, "roll?service=shop")]
    await eventually(lambda: watch.delivered == expected)
    await remove_service(consul, "shop")
    await fire(consul, "roll?service=shop")
    expected.append(await fire(consul, "roll"))
    await eventually(lambda: expected[-1] in watch.delivered)
    await set_service(consul, "blog")
    expected += [await fire(consul, "roll?service=blog"), await fire(consul, "roll")]
    await eventually(lambda: expected[-1] in watch.delivered)
    watching.cancel()
    assert watch.delivered == expected


@seeds(25)
@pytest.mark.parametrize("blocking_readers", [0, 1, 4])
async def test_event_list_only_grows_at_its_end(consul: ConsulApi, seed: int, blocking_readers: int) -> None:
    rng, queries = random.Random(seed), ("", "name=a", "name=b", "service=web", "name=a&tag=primary")
    blocking = [Watch(consul, rng.choice(queries)) for _ in range(blocking_readers)]
    polling = [Watch(consul, query) for query in queries]
    tasks = [asyncio.create_task(watch.run()) for watch in blocking]
    for _ in range(60):
        action, service, tag = rng.random(), rng.choice(("web", "db")), rng.choice(("primary", "replica"))
        if action < 0.4:
            filters = rng.choice(("", "node=other", f"service={service}", f"service={service}&tag={tag}"))
            await fire(consul, f"{rng.choice('ab')}?{filters}")
        elif action < 0.7:
            await asyncio.gather(*(watch.poll("1ms") for watch in rng.sample(polling, 2)))
        elif action < 0.8 and service in consul.agent.registry.services:
            await remove_service(consul, service)
        else:
            await set_service(consul, service, tag)
    last = {await fire(consul, "a"), await fire(consul, "b")}
    await asyncio.gather(*(watch.poll("1ms") for watch in polling))
    for watch in (*polling, *blocking):
        listed = [event["ID"] for event in (await consul.get(f"/v1/event/list?{watch.query}")).json]
        assert listed[-1] in last
        await eventually(lambda: listed[-1] in watch.delivered)  # noqa: B023
        assert watch.delivered == listed
    for task in tasks:
        task.cancel()


async def test_verdicts_are_bounded_and_readers_evict_none(consul: ConsulApi) -> None:
    verdicts = consul.agent.event_verdicts
    verdicts.max_size = 3
    for _ in range(3):
        await fire(consul, "missed?service=web")
    for number in range(5):
        assert await names(consul, f"?service=web{number}") == []
    await set_service(consul, "web")
    assert await names(consul) == []
    await fire(consul, "reached?service=web")
    assert await names(consul, "?name=reached") == ["reached"]
    assert verdicts.size == 3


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
