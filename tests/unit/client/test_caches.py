"""Tests `KvCache` and `ServiceCache` with a client whose subscriptions the test controls."""

import asyncio
import json
import multiprocessing
import os
import threading
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from unittest.mock import patch

import jinja2
import pytest
from msgspec.structs import replace

from coordd.client import (
    AsyncHttpClient,
    AsyncKvCache,
    Freshness,
    HttpClient,
    KvCache,
    KvList,
    KvPair,
    KvPairs,
    ServiceCache,
    View,
)
from coordd.client._sync.shell import begin
from coordd.client.protocol import visibility
from coordd.client.settings import clock
from coordd.errors import (
    CoorddError,
    DeniedError,
    InvalidError,
    NoAnswerError,
    NoLeaderError,
    NoPathError,
    TransportError,
)
from coordd.messages.client import ReadResult
from coordd.messages.query import Query, ResolveToken, TokenRules
from tests.support.waiting import eventually, wait_for


def view(**values: bytes) -> View:
    return View(1, 1, 0, KvPairs(tuple(KvPair(f"app/{key}", value, 0, 1, 1, 0, 1) for key, value in values.items())))


@dataclass
class Subscription:
    send: Callable[[View | CoorddError], None]
    freshness: Freshness = field(default_factory=Freshness)
    closed: bool = False

    def close(self) -> None:
        self.closed = True


class Client:
    """Answers each new subscription with the next of `first`."""

    def __init__(self, *first: View | CoorddError) -> None:
        self.first = list(first)
        self.subscriptions: list[Subscription] = []

    def subscribe(self, query: KvList, callback: Callable[[View | CoorddError], None]) -> Subscription:
        assert query == KvList("app/")
        self.subscriptions.append(subscription := Subscription(callback))
        subscription.freshness.confirm(clock(), 3600)
        if self.first:
            begin(callback, self.first.pop(0))
        return subscription


class RestrictedClient(Client):
    """Also answers reads: of the keys with `stored`, and of the rules with the `readable` prefix."""

    readable = "app/"
    stored = view()

    def read(self, query: Query, **options: object) -> ReadResult:
        if isinstance(query, ResolveToken):
            return ReadResult(1, TokenRules("a", True, False, (json.dumps({"key_prefix": {self.readable: "read"}}),)))
        return ReadResult(1, self.stored.value)

    def send_filtered(self, **values: bytes) -> None:
        self.subscriptions[-1].send(replace(view(**values), filtered=True))


class AsyncClient:
    def __init__(self) -> None:
        self.views: asyncio.Queue[View | CoorddError] = asyncio.Queue()
        self.open = 0

    async def subscribe(self, query: KvList, *, freshness: Freshness) -> AsyncIterator[View]:
        self.open += 1
        try:
            while isinstance(item := await self.views.get(), View):
                freshness.confirm(clock(), 3600)
                yield item
            raise item
        finally:
            self.open -= 1


def test_cache_follows_changes_until_the_end_of_the_block() -> None:
    client = Client(view(limit=b"10", odd=b"\xff"))
    with KvCache(client, "app/") as cache:
        before = cache.values
        client.subscriptions[0].send(view(limit=b"20"))
        assert (cache.values, cache.freshness.age(), cache.error) == ({"limit": "20"}, 0, None)
    assert before == {"limit": "10", "odd": "\udcff"}
    assert cache.freshness.age() > 0
    wait_for(lambda: client.subscriptions[0].closed)


@pytest.mark.parametrize("name", ["clear", "fromkeys", "pop", "popitem", "setdefault", "update"])
def test_key_named_like_a_dict_method_is_visible_in_jinja(name: str) -> None:
    client, template = Client(view()), jinja2.Template(f"{{{{ settings.{name} }}}}")
    with KvCache(client, "app/") as cache:
        assert template.render(settings=cache.values) == ""
        client.subscriptions[0].send(view(**{name: b"daily"}))
        assert template.render(settings=cache.values) == "daily"
        with pytest.raises(TypeError, match="read-only"):
            getattr(cache.values, name)("a")


def test_denied_cache_keeps_its_values_reports_the_error_and_subscribes_again(caplog: pytest.LogCaptureFixture) -> None:
    client, denied = Client(view(limit=b"10")), DeniedError("token not found")
    with KvCache(client, "app/") as cache:
        client.subscriptions[0].send(denied)
        wait_for(lambda: len(client.subscriptions) == 2)
        assert (cache.values, cache.error) == ({"limit": "10"}, denied)
        assert cache.freshness.age() > 0
        assert caplog.messages == ["following prefix 'app/' failed: token not found"]
        client.subscriptions[1].send(view(limit=b"20"))
        assert (cache.values, cache.error, cache.freshness.age()) == ({"limit": "20"}, None, 0)


def test_cache_follows_a_partial_loss_and_a_real_deletion(caplog: pytest.LogCaptureFixture) -> None:
    client = RestrictedClient(view(limit=b"10", secret=b"x"))
    with KvCache(client, "app/") as cache:
        client.readable = "app/limit"
        client.send_filtered(limit=b"20")
        assert cache.values == {"limit": "20"}
        wait_for(lambda: caplog.messages)
        client.send_filtered()
        wait_for(lambda: not cache.values)
        assert (cache.error, cache.freshness.age()) == (None, 0)
    assert caplog.messages == ["the token may no longer read all of prefix 'app/': following the rest"]


def test_view_from_rules_that_were_restored_does_not_empty_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.client._sync.caches.MAX_RETRY_S", 0.0)
    monkeypatch.setattr(visibility, "RECHECK_RULES_S", 0.0)
    client = RestrictedClient(view(limit=b"10"))
    client.stored = view(limit=b"10")
    with KvCache(client, "app/") as cache:
        client.send_filtered()
        wait_for(lambda: len(client.subscriptions) == 2)
        assert cache.values == {"limit": "10"}
        assert isinstance(cache.error, DeniedError)


def test_child_that_cannot_start_a_thread_reads_the_inherited_values() -> None:
    """A process may have reached its limit on threads."""
    with (
        KvCache(Client(view(limit=b"10")), "app/") as cache,
        patch.object(os, "getpid", return_value=os.getpid() + 1),
        patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread")),
    ):
        assert cache.values == {"limit": "10"}
        assert "can't start new thread" in str(cache.error)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_child_that_is_forked_in_an_outage_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.client._sync.caches.STALE_S", 3600.0)
    client = Client(view(limit=b"10"))
    with KvCache(client, "app/") as cache:
        client.subscriptions[0].freshness.lapse()
        wait_for(lambda: cache.error)
        child = multiprocessing.get_context("fork").Process(target=lambda: os._exit(int(cache.values["limit"])))
        child.start()
        try:
            assert wait_for(lambda: child.exitcode, "the child's read") == 10
        finally:
            child.kill()
            child.join()


def test_cache_that_was_never_entered_has_no_content_to_read() -> None:
    client = Client(view(limit=b"10"))
    cache = KvCache(client, "app/")
    service = ServiceCache(client, "web")
    for read in (
        lambda: cache.values.get("limit", "1"),
        lambda: "limit" in cache.values,
        lambda: dict(cache.values),
        lambda: cache.values == {},
        lambda: bool(service.instances),
        lambda: service.instances[0],
        lambda: service.instances == (),
    ):
        with pytest.raises(InvalidError, match="never started"):
            read()
    assert isinstance(cache.error, InvalidError)
    assert cache.freshness.age() > 0
    with cache:
        assert cache.error is None


def test_content_of_a_cache_that_was_never_entered_can_be_patched() -> None:
    settings, service = KvCache(Client(), "app/"), ServiceCache(Client(), "web")
    with patch.object(settings, "values", {}), patch.object(service, "instances", ()):
        assert (settings.values, service.instances) == ({}, ())
    with pytest.MonkeyPatch.context() as monkeypatch:  # unlike `patch`, it reads the attribute first
        monkeypatch.setattr(settings, "values", {})
        monkeypatch.setattr(service, "instances", ())
        assert (settings.values, service.instances) == ({}, ())


def test_first_view_from_rules_that_were_replaced_does_not_fail_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd.client._sync.caches.MAX_RETRY_S", 0.0)
    monkeypatch.setattr(visibility, "RECHECK_RULES_S", 0.0)
    client = RestrictedClient(replace(view(), filtered=True), view(limit=b"10"))
    client.stored = view(limit=b"10")
    with KvCache(client, "app/") as cache:
        assert (cache.values, cache.error) == ({"limit": "10"}, None)


@pytest.mark.parametrize("error", [DeniedError("no"), TransportError("closed"), None])
def test_entering_raises_if_there_is_no_first_result(error: CoorddError | None) -> None:
    client = Client(*filter(None, [error]))
    with pytest.raises(type(error) if error else NoAnswerError), KvCache(client, "app/", wait=None if error else 0.01):
        pass
    wait_for(lambda: all(subscription.closed for subscription in client.subscriptions))


async def test_async_cache_survives_a_denial_and_unsubscribes_at_the_end() -> None:
    client = AsyncClient()
    client.views.put_nowait(view(limit=b"10"))
    async with AsyncKvCache(client, "app/") as cache:
        client.views.put_nowait(DeniedError("no"))
        await eventually(lambda: cache.error)
        assert cache.values == {"limit": "10"}
        client.views.put_nowait(view(limit=b"20"))
        await eventually(lambda: cache.values == {"limit": "20"})
    await eventually(lambda: client.open == 0)


async def test_cancelled_entry_unsubscribes() -> None:
    client = AsyncClient()
    entering = asyncio.create_task(AsyncKvCache(client, "app/").__aenter__())
    await eventually(lambda: client.open)
    entering.cancel()
    await eventually(lambda: client.open == 0)


def test_cache_has_an_error_while_it_is_not_confirmed() -> None:
    client = Client(view(limit=b"10"))
    with KvCache(client, "app/") as cache:
        client.subscriptions[0].freshness.lapse()
        wait_for(cache.freshness.age)
        assert isinstance(cache.error, NoLeaderError)
        client.subscriptions[0].freshness.confirm(clock(), 3600)
        assert cache.error is None
    assert cache.error is None


@pytest.mark.parametrize("client", [AsyncHttpClient("127.0.0.1:1"), "127.0.0.1:8500", None])
def test_cache_rejects_the_wrong_kind_of_client(client: object) -> None:
    with (
        pytest.raises(TypeError, match=r"client must be a client as from connect\(\)"),
        KvCache(client, "app/", wait=1),
    ):
        pass


@pytest.mark.parametrize("client", [HttpClient("127.0.0.1:1"), "127.0.0.1:8500", None])
async def test_async_cache_rejects_the_wrong_kind_of_client(client: object) -> None:
    with pytest.raises(TypeError, match="client must be a client as from connect_async"):
        await AsyncKvCache(client, "app/", wait=1).__aenter__()


@pytest.mark.parametrize("error", [InvalidError("result exceeds 4 MiB"), NoPathError("no path to 'east'")])
def test_filled_cache_outlasts_any_request_error(error: CoorddError, caplog: pytest.LogCaptureFixture) -> None:
    client = Client(view(limit=b"10"), error, view(limit=b"20"))
    with KvCache(client, "app/") as cache:
        client.subscriptions[0].send(error)
        wait_for(lambda: (cache.values, cache.error) == ({"limit": "20"}, None))
        client.subscriptions[0].send(view(limit=b"late"))
        assert cache.values == {"limit": "20"}
    assert caplog.messages == [f"following prefix 'app/' failed: {error}"]


def test_closing_wakes_a_thread_that_waits_for_the_first_result() -> None:
    cache = KvCache(client := Client(), "app/")
    starting = begin(cache.start)
    wait_for(lambda: client.subscriptions and cache._worker)
    cache.close()
    wait_for(starting.done)
    with pytest.raises(NoAnswerError, match="closed"):
        starting.result()
