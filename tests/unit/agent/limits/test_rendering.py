"""Responses are rendered over several iterations of the event loop, however many are due at once."""

import asyncio
import gzip
import json
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from coordd.errors import BusyError
from coordd.messages.command import (
    AclBootstrap,
    AclPutPolicy,
    AclPutToken,
    KvPut,
    Register,
    ServiceDefinition,
    Step,
    Transaction,
)
from coordd.messages.keyspace import ReadRange
from coordd_agent.access.budget import BYTES_PER_ITERATION
from coordd_agent.consul.keys import kv, txn
from coordd_agent.etcd import kv as etcd_kv
from coordd_agent.etcd import responses
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.gateway import JsonGateway
from coordd_agent.etcd.ranges import open_range
from coordd_agent.httpserver.reply import await_reply
from coordd_agent.httpserver.request import Incoming
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.cluster import UnitCluster, secret_hash

KEYS, VALUE_BYTES, READERS = 400, 3000, 8
MAX_KEYS_PER_ITERATION = 200
"""Two budgets of an iteration, which is half of one response."""
PREFIX = "/v1/kv/config/?recurse"


class Calls:
    """Counts the calls of a function that runs once for each item."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, name: str, *modules: object) -> None:
        self.count = 0
        self._function: Callable[[Any], Any] = getattr(modules[0], name)
        for module in modules:
            monkeypatch.setattr(module, name, self)

    def __call__(self, item: Any) -> Any:
        self.count += 1
        return self._function(item)

    async def until_done(self, requests: Iterable[Awaitable[Any]]) -> tuple[list[Any], int]:
        """Return the responses, and the most calls in one iteration."""
        counts, everything = [self.count], asyncio.gather(*requests)
        while not everything.done():
            await asyncio.sleep(0)
            counts.append(self.count)
        return everything.result(), max(after - before for before, after in pairwise(counts))


@pytest.fixture(autouse=True)
async def keys(cluster: UnitCluster) -> None:
    for first in range(0, KEYS, 100):
        puts = (KvPut(f"config/{first + number:03}", bytes(VALUE_BYTES)) for number in range(100))
        cluster.state.run(Transaction(tuple(Step(change=put) for put in puts)))


@pytest.fixture
def pairs(monkeypatch: pytest.MonkeyPatch) -> Calls:
    return Calls(monkeypatch, "pair", kv)


async def test_blocking_queries_with_their_own_tokens(consul: ConsulApi, pairs: Calls) -> None:
    state, tokens = consul.cluster.state, [f"token-{number}" for number in range(READERS)]
    state.done(AclBootstrap("root", secret_hash("root")))
    state.done(AclPutPolicy("read", '{"key_prefix": {"": "read"}}'))
    for token in tokens:
        state.done(AclPutToken(token, secret_hash(token), ("read",)))
    headers = [{"X-Consul-Token": token, "Accept-Encoding": "gzip"} for token in tokens]
    waiting = [asyncio.ensure_future(consul.get(f"{PREFIX}&index={state.index}", **each)) for each in headers]
    await eventually(lambda: consul.requests.waiting == READERS)
    state.done(KvPut("config/000", b"new"))
    replies, most = await pairs.until_done(waiting)
    assert most <= MAX_KEYS_PER_ITERATION
    assert {len(json.loads(gzip.decompress(reply.body))) for reply in replies} == {KEYS}


async def test_reads_that_differ_in_an_unused_parameter(consul: ConsulApi, pairs: Calls) -> None:
    replies, most = await pairs.until_done(consul.get(f"{PREFIX}&unused={number % 4}") for number in range(READERS))
    assert most <= MAX_KEYS_PER_ITERATION
    assert pairs.count == 4 * KEYS, "identical requests share a rendering"
    assert {len(reply.json) for reply in replies} == {KEYS}


@pytest.mark.slow
async def test_transactions_that_arrive_together(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    operations = Calls(monkeypatch, "operation", txn)
    body = [{"KV": {"Verb": "set", "Key": f"t/{number}", "Value": "eA=="}} for number in range(128)]
    replies, most = await operations.until_done(consul.put("/v1/txn", body) for _ in range(16))
    assert most <= 6 * 128
    assert {len(reply.json["Results"]) for reply in replies} == {128}


@pytest.mark.slow
@pytest.mark.parametrize("sort_target", ["KEY", "VALUE"])
@pytest.mark.parametrize("path", ["range", "txn"])
async def test_etcd_ranges(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch, path: str, sort_target: str) -> None:
    converted = Calls(monkeypatch, "key_value", responses, etcd_kv)
    browsers: Any = SimpleNamespace(rejection_reason=lambda headers: "")
    gateway = JsonGateway(etcd.backend, {method.path: method for method in etcd_kv.METHODS}, browsers)
    read = {"key": "Yw==", "range_end": "ZA==", "sort_target": sort_target}
    body = json.dumps(read if path == "range" else {"success": [{"request_range": read}]}).encode()

    async def count_keys() -> int:
        reply = await await_reply(gateway.answer(Incoming("POST", f"/v3/kv/{path}".encode(), b"", {}, body=body)))
        text = reply.body if isinstance(reply.body, bytes) else b"".join([part async for part in reply.body])
        document = json.loads(text)
        return len((document if path == "range" else document["responses"][0]["response_range"])["kvs"])

    counts, most = await converted.until_done(count_keys() for _ in range(3))
    assert most <= MAX_KEYS_PER_ITERATION
    assert counts == [KEYS] * 3


async def test_keys_of_a_deletion_are_not_refused_for_lack_of_memory(etcd: EtcdApi) -> None:
    cursor, page, _ = await open_range(Caller(etcd.backend, ""), ReadRange("config/000", "config/010"))
    budget = etcd.backend.budget
    budget.memory.maximum = len(page.pairs) * VALUE_BYTES
    with_keys = partial(cursor.chunk, convert=lambda page: wire.DeleteRangeResponse(deleted=page.count))
    async with budget.rendering(object(), budget.memory.maximum, ""):
        assert budget.try_acquire(BYTES_PER_ITERATION)
        with pytest.raises(BusyError):
            await with_keys(page, field="kvs")
        assert (await with_keys(page, field="prev_kvs")).message.deleted == 10


async def test_small_requests_overtake_renderings(consul: ConsulApi, pairs: Calls) -> None:
    session = await consul.session(TTL="60s")
    large = asyncio.gather(*(consul.get(f"{PREFIX}&unused={number}") for number in range(READERS)))
    while not pairs.count:  # noqa: ASYNC110  rendering takes next to no virtual time
        await asyncio.sleep(0)
    assert (await consul.put(f"/v1/session/renew/{session}")).status == 200
    assert (await consul.get("/v1/kv/config/001")).status == 200
    assert pairs.count < READERS * KEYS / 2
    await large


async def test_rendering_ends_with_its_last_request(consul: ConsulApi, pairs: Calls) -> None:
    first, second = (asyncio.ensure_future(consul.get(PREFIX)) for _ in range(2))
    for request, count in ((first, 1), (second, KEYS // 4)):
        while pairs.count < count:  # noqa: ASYNC110
            await asyncio.sleep(0)
        request.cancel()
    await asyncio.sleep(0.1)
    assert pairs.count < KEYS / 2
    assert not len(consul.requests.budget.memory)
    assert len((await consul.get(PREFIX)).json) == KEYS


async def test_waiting_results_are_bounded(consul: ConsulApi) -> None:
    consul.requests.budget.memory.maximum = 3 * KEYS * VALUE_BYTES
    distinct = (consul.get(PREFIX, **{"X-Consul-Token": str(number)}) for number in range(READERS))
    assert {reply.status for reply in await asyncio.gather(*distinct)} == {200, 503}
    shared = (consul.get(f"{PREFIX}&unused={number}") for number in range(READERS))
    assert {reply.status for reply in await asyncio.gather(*shared)} == {200}, "one result counts once"
    assert not len(consul.requests.budget.memory)


@pytest.mark.slow
async def test_slices_give_the_same_reply(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    services = tuple(ServiceDefinition(f"web-{number}", "web", port=number, tags=("a",)) for number in range(100))
    consul.cluster.state.done(Register("n1", "10.0.0.2", services=services))
    created = await consul.ask("POST", "/v1/query", {"Name": "q", "Service": {"Service": "web"}})
    query = created.json["ID"]
    monkeypatch.setattr("random.shuffle", lambda items: None)
    targets = [
        f"{target}{pretty}"
        for pretty in ("", "&pretty")
        for target in (
            PREFIX,
            "/v1/health/service/web?filter=Service.Port!=7",
            "/v1/health/service/web?filter=Service.Port==700",
            "/v1/catalog/service/web?tag=a",
            "/v1/catalog/node/n1?filter=Port!=7",
            f"/v1/query/{query}/execute?limit=90",
        )
    ]
    sliced = [await consul.get(target) for target in targets]
    await asyncio.sleep(2)  # the plans expire
    monkeypatch.setattr("coordd_agent.consul.application.result_size", lambda value: 0)
    for target, reply in zip(targets, sliced, strict=True):
        assert reply.status == 200
        assert reply == await consul.get(target), target
