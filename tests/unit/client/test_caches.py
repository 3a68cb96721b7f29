"""Tests `KvCache` and `ServiceCache` with a client whose subscriptions the test controls."""

import asyncio
import itertools
import json
import multiprocessing
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from unittest.mock import patch

import jinja2
import msgspec
import pydantic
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
    ConfigError,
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

    def read(self, query: Query, **options: object) -> ReadResult:
        raise NoLeaderError("no quorum")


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
        lambda: cache.value,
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


def test_start_that_times_out_names_the_cause() -> None:
    with (
        patch("coordd.client._sync.caches.clock", return_value=0.0),  # a stall leaves time for the read
        pytest.raises(NoAnswerError, match=r"within 0\.2 s: no quorum") as raised,
    ):
        KvCache(Client(), "app/", wait=0.2).start()
    assert isinstance(raised.value.__cause__, NoLeaderError)


@pytest.mark.parametrize("prefix", ["app", "app/v2", "café"])
def test_prefix_without_a_separator_is_refused(prefix: str) -> None:
    with pytest.raises(InvalidError, match=f"use '{prefix}/'"):
        KvCache(Client(), prefix)


@pytest.mark.parametrize("prefix", ["", "app/", "app.", "app:", "APP_", "app-"])
def test_prefix_with_any_separator_is_accepted(prefix: str) -> None:
    KvCache(Client(), prefix)


def test_empty_tag_is_refused() -> None:
    with pytest.raises(InvalidError, match="tag"):
        ServiceCache(Client(), "web", tag="")


# --- parse -----------------------------------------------------------------------------------------------------------


class Model(pydantic.BaseModel, extra="forbid"):
    limit: int


class Struct(msgspec.Struct, forbid_unknown_fields=True):
    limit: int


def pop_limit(values: dict[str, str]) -> int:
    return int(values.pop("limit"))


PARSERS = {
    "pydantic": Model.model_validate,
    "keywords": lambda values: Model(**values),
    "msgspec": lambda values: msgspec.convert(values, Struct, strict=False),
    "mutating": pop_limit,
    "returns None": lambda values: None if values["limit"].isdigit() else 1 / 0,
    "exits": lambda values: int(values["limit"]) if values["limit"].isdigit() else sys.exit(values["limit"]),
}
each_parser = pytest.mark.parametrize("parse", PARSERS.values(), ids=PARSERS)


@each_parser
def test_invalid_settings_keep_the_last_valid_content(parse: Callable, caplog: pytest.LogCaptureFixture) -> None:
    client = Client(view(limit=b"10", **{"": b"", "directory/": b""}))
    with KvCache(client, "app/", parse=parse) as cache:
        values, send = cache.values, client.subscriptions[0].send
        assert values == {"limit": "10", "": "", "directory/": ""}
        for secret in (b"hunter2", b"hunter2", b"hunter3"):
            send(view(limit=secret, **{"": b"", "directory/": b""}))
            assert (cache.value, cache.values) == (parse({"limit": "10"}), values)
            assert isinstance(cache.error, ConfigError)
            assert cache.error.__cause__ is not None
            assert not cache.freshness.is_current()
        assert "'app/' after a change of 'limit': parse raised" in str(cache.error)
        assert caplog.messages == 2 * [f"{cache.error}; keeping the last valid settings"]
        assert "hunter" not in caplog.text
        send(view(limit=b"20"))
        assert (cache.value, cache.values) == (parse({"limit": "20"}), {"limit": "20"})
        assert (cache.error, cache.freshness.age()) == (None, 0)


@each_parser
def test_invalid_settings_fail_the_start(parse: Callable, caplog: pytest.LogCaptureFixture) -> None:
    cache = KvCache(client := Client(view(limit=b"hunter2")), "app/", parse=parse)
    with pytest.raises(ConfigError, match=r"^invalid settings under prefix 'app/': parse raised \w+$") as raised:
        cache.start()
    assert raised.value.__cause__ is not None
    assert (cache.error, caplog.messages) == (raised.value, [])
    with pytest.raises(InvalidError, match="start has failed"):
        _ = cache.value
    wait_for(lambda: client.subscriptions[0].closed)


def test_value_without_parse_is_the_mapping() -> None:
    with KvCache(Client(view(limit=b"10")), "app/") as cache:
        assert cache.value is cache.values


def test_parse_must_be_a_plain_function() -> None:
    async def parse(values: dict[str, str]) -> None: ...

    with pytest.raises(TypeError, match="plain function"):
        KvCache(Client(), "app/", parse=parse)
    with pytest.raises(ConfigError, match="plain function"):
        KvCache(Client(view()), "app/", parse=lambda values: parse(values)).start()


def test_lagging_first_view_does_not_fail_the_start() -> None:
    client = RestrictedClient(view())
    client.stored = view(limit=b"10")
    with patch.object(client, "read", wraps=client.read) as read, patch("coordd.client._sync.caches.STALE_S", 3600.0):
        starting = begin(KvCache(client, "app/", parse=pop_limit).start)
        wait_for(lambda: read.called or starting.done())
        client.subscriptions[0].send(client.stored)
        wait_for(starting.done)
    assert starting.result().value == 10
    starting.result().close()


def test_failed_updates_outrank_invalid_settings_and_do_not_reset_their_age(caplog: pytest.LogCaptureFixture) -> None:
    client, denied = Client(view(limit=b"10")), DeniedError("no")
    with KvCache(client, "app/", parse=pop_limit) as cache:
        client.subscriptions[0].send(view())
        invalid, current_at = cache.error, cache.freshness.current_at
        client.subscriptions[0].freshness.lapse()
        wait_for(lambda: isinstance(cache.error, NoLeaderError))
        client.subscriptions[0].freshness.confirm(clock(), 3600)
        client.subscriptions[0].send(denied)
        assert cache.error is denied
        wait_for(lambda: len(client.subscriptions) == 2)
        client.subscriptions[1].send(view())
        assert (cache.value, cache.error, cache.freshness.current_at) == (10, invalid, current_at)
        assert caplog.text.count("invalid settings") == 1
        client.subscriptions[1].send(view(limit=b"10"))
        assert (cache.value, cache.error, cache.freshness.age()) == (10, None, 0)


def test_table_that_appears_after_the_start_is_reported() -> None:
    class Settings(pydantic.BaseModel):
        limit: int
        db: dict[str, str] = {}

    client = Client(view(limit=b"10"))
    with KvCache(client, "app/", parse=Settings.model_validate) as cache:
        client.subscriptions[0].send(view(limit=b"20", **{"db/host": b"a"}))
        assert isinstance(cache.error, ConfigError)
        assert (cache.value.limit, "nested" in str(cache.error)) == (10, True)


@pytest.mark.parametrize("visible", [{}, {"limit": b"20"}])
@pytest.mark.parametrize("cause", ["rules", "restored rules", "outage"])
def test_parse_never_gets_a_view_that_may_hide_a_key(
    visible: dict[str, bytes], cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd.client._sync.caches.MAX_RETRY_S", 0.01)
    client, seen = RestrictedClient(view(limit=b"10", signup=b"no")), []
    client.stored = view(limit=b"20", signup=b"no")
    client.readable = "app/limit" if cause == "rules" else "app/"
    if cause == "outage":
        monkeypatch.setattr(client, "read", Client().read)
    with KvCache(client, "app/", parse=seen.append) as cache:
        client.send_filtered(**visible)
        wait_for(lambda: isinstance(cache.error, NoLeaderError if cause == "outage" else DeniedError))
        assert cache.freshness.age() > 0
        wait_for(lambda: client.send_filtered(limit=b"20", signup=b"no") or cache.error is None)
    assert seen == [{"limit": "10", "signup": "no"}, {"limit": "20", "signup": "no"}]


@pytest.mark.parametrize("readable", ["app/", "app/limit"])
def test_writes_during_each_verification_prevent_neither_updates_nor_the_error(readable: str) -> None:
    class BusyClient(RestrictedClient):
        def read(self, query: Query, **options: object) -> ReadResult:
            self.send_filtered(limit=str(next(limits)).encode())
            return super().read(query)

    client, limits = BusyClient(view(limit=b"0", gone=b"x")), itertools.count(2)
    client.readable = readable
    with KvCache(client, "app/", parse=pop_limit) as cache:
        client.send_filtered(limit=b"1")
        if readable == "app/":
            wait_for(lambda: (cache.value, cache.error) == (3, None))
        else:
            wait_for(lambda: isinstance(cache.error, DeniedError))
            assert cache.value == 0


@pytest.mark.parametrize("visible", [{}, {"other": b"1"}])
def test_filtered_view_is_parsed_too(visible: dict[str, bytes]) -> None:
    client = RestrictedClient(view(limit=b"10"))
    with KvCache(client, "app/", parse=pop_limit) as cache:
        client.send_filtered(**visible)
        wait_for(lambda: isinstance(cache.error, ConfigError))
        assert cache.value == 10


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize(("limit", "expected"), [(b"5", 15), (b"five", 10)])
def test_child_parses_before_its_first_read(limit: bytes, expected: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """`parse` reads the cache, and must not wait for its own result."""
    monkeypatch.setattr("coordd.client._sync.caches.STALE_S", 3600.0)
    client = Client(view(limit=b"10"), view(limit=limit))
    cache = KvCache(client, "app/", parse=lambda values: int(cache.values.get("limit", 0)) + pop_limit(values))
    with cache:
        child = multiprocessing.get_context("fork").Process(target=lambda: os._exit(cache.value))
        child.start()
        try:
            assert wait_for(lambda: child.exitcode, "the child's read") == expected
        finally:
            child.kill()
            child.join()
