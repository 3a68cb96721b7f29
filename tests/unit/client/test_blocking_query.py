"""The state machine of blocking queries, and the connections on which the HTTP clients run it."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from queue import SimpleQueue

import pytest
from msgspec.structs import replace

from coordd.client import AsyncHttpClient, Client
from coordd.client.connections.long_poll import LongPoll
from coordd.client.http_client import HttpClient
from coordd.client.protocol.blocking_query import BlockingQuery
from coordd.errors import AgentUnreachableError, CoorddError, DeniedError, NoAnswerError, NoLeaderError, NoPathError
from coordd.messages.client import Read, ReadResult, Reply, View, ViewStatus
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.query import Keys, KvGet
from tests.support.check_targets import refusing
from tests.support.waiting import TIMEOUT_S, eventually

A, B = Keys(("a",)), Keys(("b",))


def started(**options: bool) -> BlockingQuery:
    """Return a query with the view A at index 50, read at time 100."""
    query = BlockingQuery(KvGet("a"), 100.0, **options)
    query.request(100.0)
    assert query.received(ReadResult(50, A), 100.0) == View(1, 50, 0, A, changed=50)
    return query


def sent(query: BlockingQuery, now: float) -> Read:
    body = query.request(now).body
    assert isinstance(body, Read)
    return body


def unchanged(age_ms: int = 0, held_ms: int = 2000, grace_ms: int = 2000) -> ReadResult:
    return ReadResult(50, Keys(()), age_ms, view=ViewStatus(60, "c", held_ms, grace_ms, unchanged=True))


def test_delayed_reply_does_not_make_the_view_look_newer() -> None:
    query = started()
    query.request(100.0)
    assert query.received(unchanged(500), 109.0) is None
    assert query.freshness.age(109.0) == 7.5


def test_age_is_zero_while_an_agent_with_slow_heartbeats_is_current() -> None:
    query = started()
    for now in range(100, 110, 2):
        query.request(now)
        query.received(unchanged((now - 90) * 1000, grace_ms=21_000), now + 2)
        assert (query.freshness.age(now + 4), query.error) == (0, None)


def test_error_is_set_while_the_agent_cannot_confirm_the_view() -> None:
    query = started()
    query.request(108.0)
    query.received(unchanged(10_000), 110.0)
    assert isinstance(query.error, NoLeaderError)
    query.request(110.0)
    query.received(unchanged(), 112.0)
    assert query.error is None


@pytest.mark.parametrize(("index", "resets"), [(50, False), (40, True)])
def test_older_view_of_the_agent_is_checked_with_the_leader(index: int, resets: bool) -> None:
    query = started()
    query.request(100.0)
    assert query.received(ReadResult(40, B, view=ViewStatus(45, "c", 2000, 2000)), 102.0) is None
    assert sent(query, 102.0) == Read(KvGet("a"))
    view = query.received(ReadResult(index, B if resets else A), 102.0)
    assert view == (View(1, 40, 50, B, changed=40, reset=True) if resets else None)


@pytest.mark.parametrize(("index", "resets"), [(50, False), (40, True)])
def test_lagging_agent_does_not_replay_changes_after_an_equal_view(index: int, resets: bool) -> None:
    query = started()
    query.request(100.0)
    assert query.received(ReadResult(30, A, view=ViewStatus(30, "c", 2000, 2000)), 102.0) is None
    query.request(102.0)
    assert query.received(ReadResult(40, B, view=ViewStatus(40, "c", 0, 2000)), 102.0) is None
    assert sent(query, 102.0) == Read(KvGet("a"))
    view = query.received(ReadResult(index, B if resets else A), 102.0)
    assert view == (View(1, 40, 50, B, changed=40, reset=True) if resets else None)


def test_result_is_read_again_with_a_new_token_until_that_succeeds() -> None:
    token = "old"
    query = BlockingQuery(KvGet("a"), 100.0, default_token=lambda: token)
    query.request(100.0)
    query.received(ReadResult(50, A, filtered=True), 100.0)
    assert sent(query, 100.0).seen is not None
    token = "new"
    query.received(replace(unchanged(), filtered=True), 102.0)
    assert sent(query, 102.0) == Read(KvGet("a"))
    query.failed(NoLeaderError(), 103.0)
    assert sent(query, 103.0) == Read(KvGet("a"))
    assert query.received(ReadResult(40, B, filtered=True), 103.0) == View(1, 50, 50, B, True, 50)
    assert sent(query, 103.0).seen is not None


@pytest.mark.parametrize(("accepts_stale", "consistency"), [(True, "stale"), (False, "default")])
def test_first_view_is_stale_only_without_a_quorum(accepts_stale: bool, consistency: str) -> None:
    query = BlockingQuery(KvGet("a"), 0.0, accepts_stale=accepts_stale)
    query.failed(AgentUnreachableError("down"), 0.0)
    assert sent(query, 0.0).consistency == "default"
    query.failed(NoLeaderError(), 3.0)
    assert sent(query, 3.0).consistency == consistency


@pytest.mark.parametrize("hangs", [False, True])
def test_query_without_a_first_view_warns_in_time(hangs: bool, caplog: pytest.LogCaptureFixture) -> None:
    query, now = BlockingQuery(KvGet("a"), 0.0), 0.0
    while "may be outdated" not in caplog.text:
        timeout = query.request(now).total_timeout(3600)
        failed_at = now + (timeout + 1 if hangs else 0)
        now = failed_at + query.failed(AgentUnreachableError("wrong port"), failed_at)
    assert 10 <= failed_at <= 15
    assert caplog.text.count("wrong port") == 1
    assert query.request(now).timeout in (None, 3.0)


def test_large_result_without_an_index_query_is_read_less_often() -> None:
    query, large = started(), ReadResult(51, Keys(("k" * 500_000,)))
    query.request(100.0)
    query.received(large, 100.0)
    assert (sent(query, 100.0).wait_ms, query.freshness.age(108.0)) == (7000, 0)


def test_long_poll_reports_a_cut_and_ends_with_a_permanent_error() -> None:
    cut, denied = NoPathError(), DeniedError("token deleted")
    replies: list[ReadResult | CoorddError] = [ReadResult(5, A), cut, ReadResult(5, A), ReadResult(6, B), denied]
    seen: SimpleQueue[View | CoorddError] = SimpleQueue()

    def read(index: int) -> ReadResult:
        if isinstance(reply := replies.pop(0), CoorddError):
            raise reply
        return reply

    poll = LongPoll(read, seen.put, survives_cuts=True)
    expected = [View(1, 5, 0, A, changed=5), cut, View(1, 6, 5, B, changed=6), denied]
    assert [seen.get(timeout=TIMEOUT_S) for _ in expected] == expected
    assert (poll.ended, poll.error, poll.freshness.is_current()) == (True, denied, False)


async def test_subscription_to_a_wrong_port_has_an_error() -> None:
    with refusing() as port, HttpClient(f"127.0.0.1:{port}") as client:
        subscribed = client.subscribe(KvGet("a"), print)
        await eventually(lambda: isinstance(subscribed.error, AgentUnreachableError))
        assert (subscribed.freshness.age() > 0, subscribed.ended, client.connected) == (True, False, frozenset())


def test_subscription_on_the_socket_has_an_error(tmp_path: Path) -> None:
    seen: SimpleQueue[View | CoorddError] = SimpleQueue()
    with Client(agent=str(tmp_path / "missing.sock")) as client:
        subscribed = client.subscribe(KvGet("a"), seen.put)
        subscribed.freshness.current_at -= 10
        assert isinstance(subscribed.error, NoAnswerError)
    assert (subscribed.error, subscribed.ended) == (seen.get(timeout=TIMEOUT_S), True)


class Proxy:
    """Answers the first read and `POLLS` polls at once, and then holds the request."""

    POLLS = 4

    def __init__(self, framing: str) -> None:
        self.framing = framing
        self.requests = self.connections = self.open = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections, self.open = self.connections + 1, self.open + 1
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = int(head.partition(b"Content-Length: ")[2].split()[0])
                read = decode_request(await reader.readexactly(length)).body
                self.requests += 1
                if self.requests <= 1 + self.POLLS:
                    assert isinstance(read, Read)
                    writer.write(
                        self._response(encode_reply(Reply(1, unchanged() if read.seen else ReadResult(50, A))))
                    )
                    if self.framing in ("until close", "closes silently"):
                        return
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            self.open -= 1
            writer.close()

    def _response(self, body: bytes) -> bytes:
        if self.framing == "chunked":
            return b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
        if self.framing == "until close":
            return b"HTTP/1.0 200 OK\r\n\r\n" + body
        return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[str]:
        async with await asyncio.start_server(self.serve, "127.0.0.1", 0) as server:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def holds(self) -> None:
        await eventually(lambda: self.requests == 2 + self.POLLS)
        assert self.connections <= 2 or self.framing in ("until close", "closes silently")


framings = pytest.mark.parametrize("framing", ["length", "chunked", "until close", "closes silently"])


@framings
async def test_thread_keeps_its_connection_until_close(framing: str, caplog: pytest.LogCaptureFixture) -> None:
    proxy, threads = Proxy(framing), list[threading.Thread]()
    async with proxy.listening() as address:
        with HttpClient(address, timeout=3600) as client:
            subscribed = client.subscribe(KvGet("a"), lambda _: threads.append(threading.current_thread()))
            await proxy.holds()
            subscribed.close()
            await eventually(lambda: not proxy.open and not threads[0].is_alive())
            assert (len(threads), subscribed.error, client.connected) == (1, None, {client.address})
        assert not client.connected
    assert not caplog.text


@framings
async def test_task_keeps_its_connection_until_it_is_cancelled(framing: str, caplog: pytest.LogCaptureFixture) -> None:
    proxy = Proxy(framing)
    async with proxy.listening() as address, AsyncHttpClient(address) as client:
        async with aclosing(client.subscribe(KvGet("a"))) as views:
            assert (await anext(views)).value == A
            waiting = asyncio.ensure_future(anext(views))
            await proxy.holds()
            waiting.cancel()
            await asyncio.wait((waiting,))
        await eventually(lambda: not proxy.open)
        assert client.connected == {client.address}
    assert not caplog.text
