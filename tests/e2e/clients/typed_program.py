"""Ordinary calls of the library, which mypy and pyright must accept with these types. It is never run."""

from asyncio import Task
from contextlib import aclosing, closing
from typing import assert_type

from coordd.client import (
    AnyAsyncClient,
    AnyClient,
    AsyncClient,
    AsyncHttpClient,
    Client,
    CoorddError,
    Done,
    Health,
    HealthEntry,
    HttpClient,
    Keys,
    KvGet,
    KvList,
    KvPair,
    KvPairs,
    KvPut,
    Query,
    QueryResult,
    ReadResult,
    ServiceHealth,
    StepError,
    Transacted,
    View,
)
from coordd.client.transactions import if_key, put
from coordd.messages.event import ListEvents
from coordd.messages.query import ListNodes


def read(client: AnyClient, query: Query, listing: KvList, keys_only: bool) -> None:
    assert_type(client.read(KvGet("a")).value, KvPairs)
    assert_type(client.read(ServiceHealth("web")).value, Health)
    assert_type(client.read(KvList("a/")).value, KvPairs)
    assert_type(client.read(KvList(prefix="a/", lasting=True)).value, KvPairs)
    assert_type(client.read(KvList("a/", keys_only=True, separator="/")).value, Keys)
    assert_type(client.read(KvList("a/", separator="/")).value, KvPairs | Keys)
    assert_type(client.read(KvList("a/", keys_only=keys_only)).value, KvPairs | Keys)
    assert_type(client.read(listing).value, KvPairs | Keys)
    assert_type(client.read(ListNodes()).value, QueryResult)
    assert_type(client.read(ListEvents()).value, QueryResult)
    assert_type(client.read(query).value, QueryResult)
    assert_type(client.instances("web", tag="v2"), tuple[HealthEntry, ...])


def show_pairs(view: View[KvPairs] | CoorddError) -> None:
    match view:
        case View(value=value):
            assert_type(value.pairs, tuple[KvPair, ...])
        case error:
            assert_type(error, CoorddError)


def subscribe(any_client: AnyClient, client: Client, http_client: HttpClient) -> None:
    any_client.subscribe(KvList("a/"), show_pairs)
    client.subscribe(KvList("a/"), show_pairs)
    http_client.subscribe(KvGet("a"), show_pairs)
    client.subscribe(ServiceHealth("web"), lambda view: assert_type(view, View[Health] | CoorddError))


async def iterate(any_client: AnyAsyncClient, client: AsyncClient, http_client: AsyncHttpClient) -> None:
    assert_type((await any_client.read(KvList("a/"))).value, KvPairs)
    async for pairs in any_client.subscribe(KvList("a/")):
        assert_type(pairs.value, KvPairs)
    async for keys in client.subscribe(KvList("a/", keys_only=True)):
        assert_type(keys.value, Keys)
    async for health in http_client.subscribe(ServiceHealth("web")):
        assert_type(health.value, Health)
    async with aclosing(any_client.changes("a/")) as changes:
        await anext(changes)


def write(client: AnyClient) -> None:
    steps = [if_key("a", exists=True), put("a", "1")]
    assert_type(client.transact(steps).errors, tuple[StepError, ...])
    assert_type(client.write(KvPut("a", b"1", cas=0)), Done)
    checks = ["serfHealth"]
    client.create_session("alpha", checks=checks)


def stop(client: AnyClient, task: Task[None]) -> None:
    client.lock("a", on_lost=task.cancel)
    with closing(client.changes("a/")) as changes, closing(client.observe("a")) as leaders:
        print(next(changes), next(leaders))


def show_any(view: View | CoorddError) -> None:
    match view:
        case View(value=Health(entries=entries)):
            assert_type(entries, tuple[HealthEntry, ...])
        case _ if isinstance(view, View):
            assert_type(view.value, QueryResult)


def without_type_arguments(client: AnyClient, query: Query) -> tuple[ReadResult, Transacted | Done]:
    client.subscribe(KvList("a/"), show_any)
    client.subscribe(query, show_any)
    return client.read(KvGet("a")), client.transact((put("a", "1"),))
