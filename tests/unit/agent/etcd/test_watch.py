"""Watches, from a history that comes in pages."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest
from h2.events import DataReceived
from msgspec.structs import replace

from coordd.backoff import MIN_RETRY_S
from coordd.errors import BusyError, CoorddError, DeniedError, NoAnswerError, NoLeaderError
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.client import Body, Read, ReadResult, ReplyBody, Servers, Written
from coordd.messages.keyspace import KvEvent, KvEvents, KvOutcome, KvPair, ListKvEvents, PutDone
from coordd.quotas import OverShareError
from coordd_agent.etcd import kv, pages
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.json_form import to_json
from coordd_agent.etcd.errors import UNKNOWN, EtcdError
from coordd_agent.etcd.pages import Pages
from coordd_agent.etcd.watch import METHODS
from tests.unit.agent.etcd.served import Etcd
from tests.unit.agent.etcd.test_grpc import Client, NoAuthorizers, framed
from tests.unit.agent.support.tasks import eventually

(METHOD,) = METHODS


def event(key: str, revision: int, *, deleted: bool = False) -> KvEvent:
    return KvEvent(revision, KvPair(key, b"", 0, revision, revision, 0, 1), deleted)


PAGES = {
    (0, 0): KvEvents((event("a", 5), event("b", 6)), 6, 1, more=True),
    (6, 1): KvEvents((event("c", 6), event("d", 6, deleted=True)), 6),
}
"""By the position behind which they lie. Revision 6, the last one, is in both."""


class History:
    """As `Requests`, of a cluster with these pages."""

    def __init__(self) -> None:
        self.asked: list[tuple[int, int]] = []
        self.revoked = False

    async def ask(self, body: Body, *rest: Any) -> Any:
        if self.revoked:
            raise DeniedError("token not found")
        return ReadResult(6, KvEvents((), 6)) if isinstance(body, Read) else Servers("c", "", ())

    async def wait_at_server(self, body: Read, *rest: Any) -> ReadResult:
        assert isinstance(body.query, ListKvEvents)
        position = body.query.revision, body.query.place
        self.asked.append(position)
        if body.index >= 6:
            await asyncio.sleep(
                0 if body.index > 6 else 60
            )  # nobody waits for an index that the cluster has not reached
            return ReadResult(6, KvEvents((), 6))
        return ReadResult(6, PAGES[position])


def received(sent: Any) -> Any:
    """What a client sees of a response, which is the same with gRPC and JSON."""
    response = wire.WatchResponse.FromString(sent.SerializeToString())
    assert to_json(sent) == to_json(response)
    return response


async def watch(**wanted: Any) -> AsyncIterator[Any]:
    """The requests of a client with one watch."""
    yield wire.WatchRequest(create_request=wire.WatchCreateRequest(**wanted))
    await asyncio.sleep(60)


async def told(cluster: Backend, count: int, start: int = 1, **more: Any) -> list[tuple[int, list[str]]]:
    """The revision and the keys of each response with events, until so many keys were told."""
    found: list[tuple[int, list[str]]] = []
    responses = METHOD.run(Caller(cluster, "t"), watch(key=b"a", range_end=b"z", start_revision=start, **more))
    while sum(len(keys) for _, keys in found) < count:
        response = received(await asyncio.wait_for(anext(responses), 30))
        if response.events:
            found.append((response.header.revision, [one.kv.key.decode() for one in response.events]))
    await responses.aclose()
    return found


async def test_page_is_sent_at_once_except_for_a_possibly_incomplete_revision() -> None:
    """A client that goes on behind the revision of a response must have seen all of it."""
    for fragment in (False, True):
        cluster = Backend(cast(Any, History()), cast(Any, NoAuthorizers()))
        assert await told(cluster, 4, fragment=fragment) == [(5, ["a"]), (6, ["b", "c", "d"])]


async def test_watches_at_one_position_share_what_they_ask() -> None:
    """Also those that come a little later."""
    history = History()
    cluster = Backend(cast(Any, history), cast(Any, NoAuthorizers()))
    await asyncio.gather(*(told(cluster, 4) for _ in range(5)))
    await told(cluster, 4)
    assert [history.asked.count(position) for position in PAGES] == [1, 1]


async def test_an_event_goes_out_before_the_reply_to_its_write() -> None:
    """Both come from the servers at once, the event first. With the reply first Kubernetes' API server would go on with what it has
    cached, and have its next write refused."""
    loop = asyncio.get_running_loop()
    events, written = loop.create_future(), loop.create_future()

    class Late(History):
        async def wait_at_server(self, body: Read, *rest: Any) -> ReadResult:
            return await (loop.create_future() if events.done() else events)

        async def write(self, *rest: Any) -> ReplyBody:
            self.asked.append((0, 0))
            return cast(ReplyBody, await written)

    client, history = Client(more=(METHOD, *kv.METHODS)), Late()
    client.cluster.requests, client.cluster.pages = cast(Any, history), Pages(cast(Any, history))
    watching = client.begin("Watch")
    wanted = wire.WatchRequest(create_request=wire.WatchCreateRequest(key=b"a"))
    client.send(watching, framed(wanted), end=False)
    await client.wait(lambda: client.data(watching))
    putting = client.call("Put", wire.PutRequest(key=b"a"))
    await client.wait(lambda: history.asked)
    events.set_result(ReadResult(7, KvEvents((event("a", 7),), 7)))
    written.set_result(Written(KvOutcome(7, 7, PutDone())))
    await client.wait(lambda: client.status(putting))
    assert [one.stream_id for one in client.events if isinstance(one, DataReceived)] == [watching, watching, putting]


async def test_filters_leave_out_a_type_of_events() -> None:
    cluster = Backend(cast(Any, History()), cast(Any, NoAuthorizers()))
    assert await told(cluster, 1, filters=[0]) == [(6, ["d"])]
    assert await told(cluster, 3, filters=[1]) == [(5, ["a"]), (6, ["b", "c"])]


async def test_watch_from_a_future_revision_gets_no_older_events() -> None:
    """And does not ask again and again."""
    history = History()
    cluster = Backend(cast(Any, history), cast(Any, NoAuthorizers()))
    watching = asyncio.ensure_future(told(cluster, 1, start=100))
    await eventually(lambda: len(history.asked) >= 2)
    await asyncio.sleep(0.05)
    assert history.asked == [(99, 0), (99, 0)]
    assert not watching.done()
    watching.cancel()


@pytest.mark.parametrize("error", [BusyError, OverShareError])
async def test_watch_polls_while_it_gets_no_blocking_read(
    etcd: Etcd, error: type[BusyError], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*arguments: Any) -> ReadResult:
        raise error("too many reads")

    monkeypatch.setattr(etcd.requests, "wait_at_server", refuse)
    monkeypatch.setattr(pages, "MIN_POLL_DELAY_S", 0)
    async with contextlib.aclosing(METHOD.run(Caller(etcd.cluster, ""), watch(key=b"a"))) as responses:
        assert (await anext(responses)).created
        for _ in range(2):
            revision = (await etcd.call("Put", key=b"a")).header.revision
            response = received(await asyncio.wait_for(anext(responses), 30))
            assert [event.kv.mod_revision for event in response.events] == [revision]


async def test_concurrent_polls_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = asyncio.Event()

    class Full(History):
        async def wait_at_server(self, body: Read, *rest: Any) -> ReadResult:
            raise BusyError("too many reads")

        async def ask(self, body: Body, *rest: Any) -> Any:
            await answer.wait()
            return await super().ask(body)

    monkeypatch.setattr(pages, "MIN_POLL_DELAY_S", 0)
    monkeypatch.setattr(pages, "MAX_POLLS", 2)
    shared = Pages(cast(Any, Full()))
    polls = [asyncio.ensure_future(shared.next(Read(ListKvEvents(key), index=1, wait_ms=1), "t", 1)) for key in "abc"]
    # Their timers are 2 ms apart, so on a busy machine any of them may be the last.
    (refused,), admitted = await asyncio.wait(polls, timeout=30, return_when=asyncio.FIRST_COMPLETED)
    assert isinstance(refused.exception(), BusyError)
    answer.set()
    assert [page.changes.revision for page in await asyncio.gather(*admitted)] == [6, 6]


async def test_lagging_server_does_not_drop_part_of_a_revision() -> None:
    """The position stays where it was, also inside of a revision."""

    class Behind(History):
        async def wait_at_server(self, body: Read, *rest: Any) -> ReadResult:
            found = await super().wait_at_server(body)
            return ReadResult(5, KvEvents((), 5)) if self.asked.count((6, 1)) == 1 else found

    cluster = Backend(cast(Any, Behind()), cast(Any, NoAuthorizers()))
    assert await told(cluster, 4) == [(5, ["a"]), (6, ["b", "c", "d"])]


async def test_a_watch_ends_when_another_cluster_answers() -> None:
    """Its servers were founded anew, and its revisions may be higher."""

    class Anew(History):
        async def wait_at_server(self, body: Read, *rest: Any) -> ReadResult:
            found = await super().wait_at_server(body)
            assert isinstance(found.value, KvEvents)
            return ReadResult(6, replace(found.value, cluster=f"c{len(self.asked)}"))

    responses = METHOD.run(
        Caller(Backend(cast(Any, Anew()), cast(Any, NoAuthorizers())), "t"), watch(key=b"a", start_revision=1)
    )
    async with contextlib.aclosing(responses):
        told = [received(await asyncio.wait_for(anext(responses), 30)) for _ in range(3)]
    assert [one.canceled for one in told] == [False, False, True]
    assert told[-1].compact_revision


@pytest.mark.parametrize("error", [BusyError, OverShareError, NoLeaderError, NoAnswerError])
async def test_watch_without_capacity_or_leader_starts_later(
    error: type[CoorddError], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also when that takes longer than a request may. etcd refuses no watch then."""
    monkeypatch.setattr("coordd_agent.etcd.caller.REQUEST_S", 1.5 * MIN_RETRY_S)

    class Refusing(History):
        refused = 0

        async def ask(self, body: Body, *rest: Any) -> Any:
            if isinstance(body, Read) and self.refused < 3:
                self.refused += 1
                raise error("refused")
            return await super().ask(body, *rest)

    cluster = Backend(cast(Any, Refusing()), cast(Any, NoAuthorizers()))
    assert await told(cluster, 4) == [(5, ["a"]), (6, ["b", "c", "d"])]


async def test_a_request_that_can_not_be_read_ends_the_stream_with_its_error() -> None:
    async def requests() -> AsyncIterator[Any]:
        yield wire.WatchRequest(create_request=wire.WatchCreateRequest(key=b"a"))
        raise EtcdError(UNKNOWN, "unreadable")

    cluster = Backend(cast(Any, History()), cast(Any, NoAuthorizers()))
    responses = METHOD.run(Caller(cluster, "t"), requests())
    assert (await anext(responses)).created
    with pytest.raises(EtcdError, match="unreadable"):
        await anext(responses)


async def test_a_watch_from_before_the_compaction_ends_only_if_it_has_missed_something(etcd: Etcd) -> None:
    """Clients whose keys seldom change begin again where they saw the last change."""
    for key in (b"seldom", b"often", b"often", b"often"):
        revision = (await etcd.call("Put", key=key)).header.revision
    await etcd.call("Compact", revision=revision)

    async def first(key: bytes) -> Any:
        responses = METHOD.run(Caller(etcd.cluster, ""), watch(key=key, start_revision=revision - 2))
        assert (await anext(responses)).created
        waiting = asyncio.ensure_future(anext(responses))
        await asyncio.sleep(0)
        await etcd.call("Put", key=b"seldom")
        found = await asyncio.wait_for(waiting, 30)
        await responses.aclose()
        return received(found)

    assert (await first(b"often")).compact_revision == revision
    assert [event.kv.key for event in (await first(b"seldom")).events] == [b"seldom"]


async def test_after_a_restore_a_revision_of_the_former_cluster_is_compacted(etcd: Etcd) -> None:
    """Else its clients would miss all changes, until this cluster has come as far."""
    world = etcd.world
    world.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
    world.done(FinishRestore("r", 0))
    revision = (await etcd.call("Put", key=b"a")).header.revision

    async def second(start: int) -> Any:
        responses = METHOD.run(Caller(etcd.cluster, ""), watch(key=b"a", start_revision=start))
        assert (await anext(responses)).created
        found = await asyncio.wait_for(anext(responses), 30)
        await responses.aclose()
        return received(found)

    assert (await second(revision + 1000)).compact_revision == revision
    assert [event.kv.mod_revision for event in (await second(revision)).events] == [revision]


async def test_a_shared_page_is_not_for_a_token_that_was_revoked_since() -> None:
    history = History()
    shared = Pages(cast(Any, history))
    body = Read(ListKvEvents("a", "z"), index=1, wait_ms=1000)
    assert (await shared.next(body, "t", 1)).changes is (await shared.next(body, "t", 1)).changes
    history.revoked = True
    with pytest.raises(DeniedError):
        await shared.next(body, "t", 1)


async def test_idle_watch_gets_progress_notifications_at_the_configured_interval() -> None:
    """Kubernetes' API server compares its caches with what the history still has."""

    class Idle(History):
        async def wait_at_server(self, body: Read, *rest: Any) -> ReadResult:
            await asyncio.sleep(body.wait_ms / 1000)
            return ReadResult(6, KvEvents((), 6))

    cluster = Backend(cast(Any, Idle()), cast(Any, NoAuthorizers()), progress_s=0.01)
    responses = METHOD.run(Caller(cluster, "t"), watch(key=b"a", progress_notify=True))
    assert (await asyncio.wait_for(anext(responses), 30)).created
    assert received(await asyncio.wait_for(anext(responses), 30)).header.revision == 6
    await responses.aclose()
