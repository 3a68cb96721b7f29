"""Watches that read the history in pages."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest
from h2.events import DataReceived
from msgspec.structs import replace

from coordd.errors import BusyError, DeniedError, NoAnswerError, NoLeaderError, RequestError
from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.client import Read, ReadResult, ReplyBody, Request
from coordd.messages.command import AclDeleteToken, AclPutToken
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, Choice, DeleteRange, KvChange, KvEvents, ListKvEvents, Put
from coordd.quotas import OverShareError
from coordd.state.keys import mvcc_reads
from coordd_agent.etcd import kv, pages
from coordd_agent.etcd.caller import REQUEST_S, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.json_form import to_json
from coordd_agent.etcd.errors import UNKNOWN, EtcdError
from coordd_agent.etcd.pages import Pages
from coordd_agent.etcd.watch import METHODS
from tests.support.waiting import eventually
from tests.unit.agent.etcd.grpc_client import GrpcClient, framed
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.watch_client import add_reader
from tests.unit.agent.support.cluster import secret_hash
from tests.unit.agent.support.proxy import Forward

(METHOD,) = METHODS


@pytest.fixture
async def last(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> int:
    """Write a history of two pages, and return its last revision, which is in both."""
    monkeypatch.setattr(mvcc_reads, "_MAX_EVENTS", 2)
    etcd.state.run(KvChange(Put("d", b"")))
    etcd.state.run(KvChange(Put("a", b"")))
    return int(etcd.state.run(KvChange(Choice((), (Put("b", b""), Put("c", b""), DeleteRange("d"))))).index)


def positions(etcd: EtcdApi) -> list[tuple[int, int]]:
    """Return the position of each read of the history."""
    queries = (query for query in etcd.proxy.queries if isinstance(query, ListKvEvents))
    return [(query.revision, query.place) for query in queries if query.revision != AFTER_ALL_REVISIONS]


def received(sent: Any) -> Any:
    """Return a response as the client decodes it, and check that gRPC and JSON agree."""
    response = wire.WatchResponse.FromString(sent.SerializeToString())
    assert to_json(sent) == to_json(response)
    return response


async def watch(**wanted: Any) -> AsyncIterator[Any]:
    """Yield the requests of a client with one watch."""
    yield wire.WatchRequest(create_request=wire.WatchCreateRequest(**wanted))
    await asyncio.sleep(60)


async def receive_keys(etcd: EtcdApi, count: int, start: int, **more: Any) -> list[tuple[int, list[str]]]:
    """Return the revision and the keys of each response with events, until `count` keys have arrived."""
    batches: list[tuple[int, list[str]]] = []
    responses = METHOD.run(Caller(etcd.backend, "t"), watch(key=b"a", range_end=b"z", start_revision=start, **more))
    while sum(len(keys) for _, keys in batches) < count:
        response = received(await asyncio.wait_for(anext(responses), 120))
        if response.events:
            batches.append((response.header.revision, [event.kv.key.decode() for event in response.events]))
    await responses.aclose()
    return batches


async def test_page_is_sent_at_once_except_for_a_possibly_incomplete_revision(etcd: EtcdApi, last: int) -> None:
    """A client that resumes after the revision of a response must have seen all events of that revision."""
    for fragment in (False, True):
        assert await receive_keys(etcd, 4, last - 1, fragment=fragment) == [(last - 1, ["a"]), (last, ["b", "c", "d"])]


async def test_watches_at_one_position_share_their_reads(etcd: EtcdApi, last: int) -> None:
    """A watch that starts slightly later shares them too."""
    await asyncio.gather(*(receive_keys(etcd, 4, last - 1) for _ in range(5)))
    await receive_keys(etcd, 4, last - 1)
    assert [positions(etcd).count(position) for position in ((last - 2, 0), (last, 1))] == [1, 1]


async def test_event_is_sent_before_the_response_to_its_write(etcd: EtcdApi) -> None:
    """Otherwise Kubernetes' API server would act on its stale cache, and its next write would conflict."""
    client = GrpcClient(more=(METHOD, *kv.METHODS))
    client.backend.requests, client.backend.pages = etcd.requests, etcd.backend.pages
    watching = client.begin("Watch")
    wanted = wire.WatchRequest(create_request=wire.WatchCreateRequest(key=b"a"))
    client.send(watching, framed(wanted), end=False)
    await client.wait(lambda: client.data(watching))
    await eventually(lambda: positions(etcd))
    putting = client.call("Put", wire.PutRequest(key=b"a"))
    await client.wait(lambda: client.status(putting))
    assert [event.stream_id for event in client.events if isinstance(event, DataReceived)] == [
        watching,
        watching,
        putting,
    ]


async def test_filters_leave_out_a_type_of_events(etcd: EtcdApi, last: int) -> None:
    assert await receive_keys(etcd, 1, last - 1, filters=[0]) == [(last, ["d"])]
    assert await receive_keys(etcd, 3, last - 1, filters=[1]) == [(last - 1, ["a"]), (last, ["b", "c"])]


async def test_watch_from_a_future_revision_gets_no_older_events(etcd: EtcdApi) -> None:
    """The watch must not poll in the meantime."""
    watching = asyncio.ensure_future(receive_keys(etcd, 1, 100))
    await eventually(lambda: len(positions(etcd)) >= 2)
    await asyncio.sleep(0.05)
    assert positions(etcd) == [(99, 0), (99, 0)]
    assert not watching.done()
    watching.cancel()


@pytest.mark.parametrize("error", [BusyError, OverShareError])
async def test_watch_polls_while_it_gets_no_blocking_read(
    etcd: EtcdApi, error: type[BusyError], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*arguments: Any) -> ReadResult:
        raise error("too many reads")

    monkeypatch.setattr(etcd.requests, "wait_at_server", refuse)
    monkeypatch.setattr(pages, "MIN_POLL_DELAY_S", 0)
    async with contextlib.aclosing(METHOD.run(Caller(etcd.backend, ""), watch(key=b"a"))) as responses:
        assert (await anext(responses)).created
        for _ in range(2):
            revision = (await etcd.call("Put", key=b"a")).header.revision
            response = received(await asyncio.wait_for(anext(responses), 30))
            assert [event.kv.mod_revision for event in response.events] == [revision]


async def test_concurrent_polls_are_limited(etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*arguments: Any) -> ReadResult:
        raise BusyError("too many reads")

    monkeypatch.setattr(etcd.requests, "wait_at_server", refuse)
    etcd.proxy.pause()
    monkeypatch.setattr(pages, "MIN_POLL_DELAY_S", 0)
    monkeypatch.setattr(pages, "MAX_POLLS", 2)
    shared = Pages(etcd.requests)
    polls = [asyncio.ensure_future(shared.next(Read(ListKvEvents(key), index=1, wait_ms=1), "t", 1)) for key in "abc"]
    (refused,), admitted = await asyncio.wait(polls, timeout=30, return_when=asyncio.FIRST_COMPLETED)
    assert isinstance(refused.exception(), BusyError)
    etcd.proxy.resume()
    assert [page.changes.revision for page in await asyncio.gather(*admitted)] == [etcd.state.index] * 2


async def test_lagging_server_does_not_drop_part_of_a_revision(etcd: EtcdApi, last: int) -> None:
    """The watch keeps its position, even in the middle of a revision."""

    async def lag_once(read: Read, forward: Forward) -> ReplyBody:
        is_first = positions(etcd)[-1:] == [(last, 1)] and positions(etcd).count((last, 1)) == 1
        return (
            ReadResult(last - 1, KvEvents((), last - 1, cluster=etcd.cluster.server.cluster_id))
            if is_first
            else await forward(read)
        )

    etcd.proxy.intercept(Read, lag_once)
    assert await receive_keys(etcd, 4, last - 1) == [(last - 1, ["a"]), (last, ["b", "c", "d"])]
    assert positions(etcd).count((last, 1)) == 2


async def test_watch_is_cancelled_when_another_cluster_answers(etcd: EtcdApi, last: int) -> None:
    """The cluster was bootstrapped again, and its revisions may be higher."""

    def change_cluster(request: Request, reply: ReplyBody) -> ReplyBody:
        if isinstance(reply, ReadResult) and isinstance(reply.value, KvEvents) and len(positions(etcd)) > 1:
            return replace(reply, value=replace(reply.value, cluster="another"))
        return reply

    etcd.proxy.on_reply = change_cluster
    responses = METHOD.run(Caller(etcd.backend, "t"), watch(key=b"a", range_end=b"z", start_revision=last - 1))
    async with contextlib.aclosing(responses):
        replies = [received(await asyncio.wait_for(anext(responses), 30)) for _ in range(3)]
    assert [response.canceled for response in replies] == [False, False, True]
    assert replies[-1].compact_revision


@pytest.mark.parametrize("error", [BusyError, OverShareError, NoLeaderError, NoAnswerError])
async def test_watch_without_capacity_or_leader_starts_later(
    etcd: EtcdApi, last: int, error: type[RequestError]
) -> None:
    """etcd refuses no watch in this case, even if the outage outlasts the request timeout."""
    etcd.proxy.on_request = lambda request: error("refused") if isinstance(request.body, Read) else None
    asyncio.get_running_loop().call_later(2 * REQUEST_S, setattr, etcd.proxy, "on_request", None)
    assert await receive_keys(etcd, 4, last - 1) == [(last - 1, ["a"]), (last, ["b", "c", "d"])]


async def test_unreadable_request_ends_the_stream_with_its_error(etcd: EtcdApi) -> None:
    async def requests() -> AsyncIterator[Any]:
        yield wire.WatchRequest(create_request=wire.WatchCreateRequest(key=b"a"))
        raise EtcdError(UNKNOWN, "unreadable")

    responses = METHOD.run(Caller(etcd.backend, "t"), requests())
    assert (await anext(responses)).created
    with pytest.raises(EtcdError, match="unreadable"):
        await anext(responses)


async def test_watch_from_a_compacted_revision_is_cancelled_only_if_it_missed_events(etcd: EtcdApi) -> None:
    """A client whose keys rarely change resumes from the last change that it saw."""
    for key in (b"seldom", b"often", b"often", b"often"):
        revision = (await etcd.call("Put", key=key)).header.revision
    await etcd.call("Compact", revision=revision)

    async def first(key: bytes) -> Any:
        responses = METHOD.run(Caller(etcd.backend, ""), watch(key=key, start_revision=revision - 2))
        assert (await anext(responses)).created
        waiting = asyncio.ensure_future(anext(responses))
        await asyncio.sleep(0)
        await etcd.call("Put", key=b"seldom")
        response = await asyncio.wait_for(waiting, 30)
        await responses.aclose()
        return received(response)

    assert (await first(b"often")).compact_revision == revision
    assert [event.kv.key for event in (await first(b"seldom")).events] == [b"seldom"]


async def test_revision_from_before_a_restore_counts_as_compacted(etcd: EtcdApi) -> None:
    """Otherwise a client would miss all changes until the new cluster reaches that revision."""
    state = etcd.state
    state.done(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
    state.done(FinishRestore("r", 0))
    revision = (await etcd.call("Put", key=b"a")).header.revision

    async def second(start: int) -> Any:
        responses = METHOD.run(Caller(etcd.backend, ""), watch(key=b"a", start_revision=start))
        assert (await anext(responses)).created
        response = await asyncio.wait_for(anext(responses), 30)
        await responses.aclose()
        return received(response)

    assert (await second(revision + 1000)).compact_revision == revision
    assert [event.kv.mod_revision for event in (await second(revision)).events] == [revision]


async def test_shared_page_is_denied_to_another_or_a_revoked_token(etcd: EtcdApi, last: int) -> None:
    token, shared = await add_reader(etcd, ""), Pages(etcd.requests)
    body = Read(ListKvEvents("a", "z"), index=1, wait_ms=1000)
    await etcd.apply(AclPutToken("other", secret_hash("other"), ()))
    _, other = await asyncio.gather(shared.next(body, token, 1), shared.next(body, "other", 1), return_exceptions=True)
    assert isinstance(other, DeniedError)
    assert (await shared.next(body, token, 1)).changes is (await shared.next(body, token, 1)).changes
    await etcd.apply(AclDeleteToken("reader"))
    with pytest.raises(DeniedError):
        await shared.next(body, token, 1)


async def test_idle_watch_gets_progress_notifications_at_the_configured_interval(etcd: EtcdApi) -> None:
    """Kubernetes' API server needs them to keep its caches within the retained history."""
    etcd.backend.progress_s = 0.01
    responses = METHOD.run(Caller(etcd.backend, "t"), watch(key=b"a", progress_notify=True))
    assert (await asyncio.wait_for(anext(responses), 30)).created
    assert received(await asyncio.wait_for(anext(responses), 30)).header.revision == etcd.state.index
    await responses.aclose()
