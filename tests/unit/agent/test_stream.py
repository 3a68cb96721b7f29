"""The agent serves blocking queries, DNS and local subscribers from results that deltas keep current."""

import asyncio
from itertools import count

import pytest
from msgspec.structs import replace

from coordd.client.freshness import Freshness
from coordd.client.protocol import deltas
from coordd.client.protocol.deltas import Assembler
from coordd.errors import InvalidError
from coordd.messages import command as c
from coordd.messages.client import Read, ReadResult, ReplyBody, Request, Subscribe, View
from coordd.messages.query import Health, HealthEntry, NodeInfo, ServiceHealth, ServiceInfo
from coordd.messages.stream import Delta
from coordd_agent.dns.views import ConversionCache
from coordd_agent.views import table
from coordd_agent.views.disk_format import Content, Moment, encode
from coordd_agent.views.dns_pins import CachedView
from coordd_agent.views.relay import _Relayed
from coordd_agent.views.table import encoded_size, size_after
from tests.support.server.builders import expect
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.requests import new_requests

WEB = ServiceHealth("web")


def instance(node: int, port: int = 80) -> HealthEntry:
    name = f"n{node:03}"
    service = ServiceInfo(name, c.ServiceDefinition("web", "web", port=port), 1, 1)
    return HealthEntry(NodeInfo(name, "10.0.0.1", "", {}, {}, 1, 1), service, ())


def register(port: int) -> c.Register:
    return c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition("web", "web", port=port),))


def port_of(reply: ReplyBody) -> int:
    return expect(Health, expect(ReadResult, reply).value).entries[0].port


async def test_blocking_query_sees_an_unpushed_write(cluster: UnitCluster) -> None:
    requests, subscriptions = new_requests(cluster)
    cluster.state.done(register(0))
    cluster.state.done(register(1))
    await subscriptions.latest(WEB, "")
    cluster.proxy.on_reply = lambda request, reply: None if isinstance(reply, View | Delta) else reply
    cluster.state.done(register(2))
    assert port_of(await requests.ask(Read(WEB, index=1, wait_ms=60_000), "", 90)) == 2


@pytest.mark.parametrize("reason", ["memory", "large entry"])
async def test_blocking_query_falls_back_to_the_index(
    cluster: UnitCluster, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests, _ = new_requests(cluster)

    def only_small_views(request: Request) -> InvalidError | None:
        is_large = isinstance(request.body, Subscribe) and request.body.query == WEB
        return InvalidError("the response is too large") if is_large else None

    if reason == "memory":
        monkeypatch.setattr(table, "MAX_STREAMED_BYTES", 0)
    else:
        cluster.proxy.on_request = only_small_views
    index = cluster.state.done(register(1)).index
    waiting = asyncio.ensure_future(requests.ask(Read(WEB, index=index, wait_ms=60_000), "", 90))
    await eventually(lambda: cluster.proxy.subscriptions == [(replace(WEB, only_index=True), "")])
    await cluster.apply(register(2))
    assert port_of(await waiting) == 2


def test_relay_sends_pages_and_then_only_the_difference(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deltas, "_PAGE_BYTES", 2 * encoded_size(instance(0)))
    sent: list[Delta] = []

    def send(body: ReplyBody) -> bool:
        sent.append(expect(Delta, body))
        return True

    relayed, assembler = _Relayed(1, Subscribe(1, WEB, 2, deltas=True), send), Assembler()
    first = Health(tuple(map(instance, range(5))))
    last = Health((instance(0, 81), *first.entries[1:4]))
    for index, value in enumerate((first, Health(first.entries[:2]), last), 1):
        relayed.view(View(1, index, index - 1, value), Freshness())  # the second is skipped, because there is no credit
    relayed.credit(8)
    assert [assembler.add(delta) for delta in sent] == [None, None, first, last]
    assert [delta.sequence for delta in sent] == [1, 2, 3, 4]
    assert (sent[-1].value, sent[-1].removed) == (Health(last.entries[:1]), ("n004\0web",))


def test_dns_converts_only_the_changed_instances() -> None:
    conversions, numbers = ConversionCache(), count(1)
    entries = tuple(map(instance, range(3)))
    assert conversions.each(WEB, entries, lambda _: next(numbers)) == (1, 2, 3)
    assert conversions.each(WEB, (entries[0], instance(1, 81), entries[2]), lambda _: next(numbers)) == (1, 4, 3)


def test_size_follows_the_changed_entries() -> None:
    old = Health(tuple(map(instance, range(5))))
    new = Health((instance(0, 50_000), *old.entries[2:]))
    assert size_after(encoded_size(old), old, new) == encoded_size(new)
    assert size_after(encoded_size(new), new, Health(())) == encoded_size(Health(()))


def test_large_service_does_not_displace_others_from_the_disk_cache() -> None:
    views = [(WEB, Health(tuple(map(instance, range(50))))), (ServiceHealth("small"), Health((instance(0),)))]
    encoded = encode(Content(0.0, None, ""), [CachedView(*view, 0.0) for view in views], Moment(0.0), 1_000)
    assert [view.query for view in encoded.views] == [ServiceHealth("small")]
