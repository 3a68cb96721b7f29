"""Tests the asyncio client against scripted servers, on asyncio's loop and on uvloop."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping

import msgspec
import pytest
import uvloop

from coordd.client import Freshness, aio, settings
from coordd.client.aio import AsyncClient
from coordd.client.cluster_connection import ClusterConnection
from coordd.client.request_types import ClientRequest, read, relay
from coordd.errors import (
    CoorddError,
    DeniedError,
    InvalidError,
    TimedOutError,
    TransportError,
)
from coordd.messages.client import (
    Error,
    Keepalive,
    Ok,
    Progress,
    Read,
    ReadResult,
    ReplyBody,
    Request,
    Subscribe,
    View,
    Write,
    Written,
)
from coordd.messages.command import Done, KvPut, encode
from coordd.messages.query import KvGet, KvPairs
from tests.support.garbage import no_collector
from tests.support.waiting import TIMEOUT_S, eventually
from tests.unit.client.fake_server import FakeWrites, fake_server, listing

DEADLINE_S = 4 * TIMEOUT_S
"""The limit for a whole test, which may wait several times."""


def run(work: Callable[[], Awaitable[None]], uv: bool) -> None:
    with asyncio.Runner(loop_factory=uvloop.new_event_loop if uv else None) as runner:
        runner.run(asyncio.wait_for(work(), DEADLINE_S))


both_loops = pytest.mark.parametrize("uv", [False, True])


@both_loops
def test_concurrent_writes_are_each_applied_once(uv: bool) -> None:
    machine = FakeWrites()

    async def work() -> None:
        async with AsyncClient([server.target]) as client:
            results = await asyncio.gather(*(client.kv_put(str(n), b"v") for n in range(2000)))
            assert len({result.index for result in results}) == 2000
            assert client.connected == {server.address}

    with fake_server(machine.write) as server:
        run(work, uv)
    assert len(machine.applied) == 2000


@both_loops
def test_client_works_on_successive_event_loops(uv: bool) -> None:
    machine = FakeWrites()

    def answer(request: Request) -> ReplyBody | None:
        if isinstance(request.body, Subscribe):
            return View(request.body.subscription, 1, 0, KvPairs(()))
        return machine.write(request) if isinstance(request.body, Write) else None

    with fake_server(answer) as server:
        client = ClusterConnection([server.target])

        async def work() -> None:
            assert (await client.kv_put("a", b"v")).ok
            assert (await anext(client.subscribe(KvGet("a")))).index == 1  # both are left open
            client.send(Read(KvGet("a")), token="", timeout=60)
            await asyncio.sleep(0)

        for _ in range(3):
            run(work, uv)
        client.close()
        with pytest.raises(TransportError, match="closed"):
            run(work, uv)
    assert len(machine.applied) == 3


def test_client_refuses_a_second_live_event_loop() -> None:
    with fake_server(FakeWrites().write) as server, asyncio.Runner() as other:
        client = AsyncClient([server.target])
        other.run(client.kv_put("a", b"v"))
        with pytest.raises(TransportError, match="another event loop"):
            asyncio.run(client.kv_put("a", b"v"))
        assert other.run(client.kv_put("a", b"v")).ok
        client.close()


@pytest.mark.slow
@both_loops
def test_bursts_and_idle_periods_lose_no_wakeup(uv: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A send may swallow the socket's edge trigger, leaving a reply unread until a retry. Retries are disabled here."""
    monkeypatch.setattr(aio, "ATTEMPT_TIMEOUT_S", 2 * DEADLINE_S)
    sizes = [1, 2, 1, 50, 1, 300] * 10

    async def work() -> None:
        async with AsyncClient([server.target], timeout=DEADLINE_S) as client:
            for size in sizes:
                await asyncio.gather(*(client.kv_get(str(n)) for n in range(size)))
                await asyncio.sleep(0)

    with fake_server(lambda request: ReadResult(1, KvPairs(()))) as server:
        run(work, uv)
        assert len(server.seen) == sum(sizes)


@both_loops
def test_subscription_is_an_async_iterator(uv: bool) -> None:
    async def work() -> None:
        async with AsyncClient([server.target]) as client:
            async with contextlib.aclosing(client.subscribe(KvGet("k"))) as views:
                indexes = [(await anext(views)).index for _ in range(3)]
            assert indexes == [1, 2, 3]
            server.answer = lambda request: Error("denied", "no")
            with pytest.raises(DeniedError):
                async for _ in client.subscribe(KvGet("k")):
                    pass

    def answer(request: Request) -> list[ReplyBody]:
        if isinstance(request.body, Subscribe):
            number = request.body.subscription
            return [View(number, index, index - 1, KvPairs(())) for index in (1, 2, 3)]
        return []

    with fake_server(answer) as server:
        run(work, uv)


async def test_calls_fail_on_timeout_cancellation_and_close() -> None:
    with fake_server(lambda request: None) as server:
        client = AsyncClient([server.target], timeout=0.3)
        with pytest.raises(TimedOutError):
            await client.kv_get("k")
        cancelled = asyncio.get_running_loop().create_task(client.read(KvGet("k"), timeout=60))
        closed = asyncio.get_running_loop().create_task(client.read(KvGet("k"), timeout=60))
        await asyncio.sleep(0)
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        client.close()
        with pytest.raises(TransportError, match="closed"):
            await closed
        with pytest.raises(TransportError, match="closed"):
            await client.kv_get("k")


def test_exception_in_a_reply_parser_fails_only_its_call() -> None:
    def fail(reply: ReplyBody) -> None:
        raise ValueError("planted")

    async def work() -> None:
        async with AsyncClient([server.target]) as client:
            with pytest.raises(ValueError, match="planted"):
                await client.ask(ClientRequest(Read(KvGet("k")), fail))
            assert await client.kv_get("k") is None

    with fake_server(lambda request: ReadResult(1, KvPairs(()))) as server:
        run(work, False)


async def test_send_returns_a_future_without_a_task() -> None:
    with fake_server(lambda request: Written(Done(7)) if isinstance(request.body, Write) else None) as server:
        client = ClusterConnection([server.target], token="own")
        body = Write(msgspec.Raw(encode(KvPut("k", b""))))
        assert await client.send(body, token="other", timeout=60) == Written(Done(7))
        waiting = client.send(Read(KvGet("k")), token="", timeout=60)
        client.close()
        with pytest.raises(TransportError, match="closed"):
            await waiting


async def test_failing_callback_does_not_affect_other_replies() -> None:
    with fake_server(lambda request: ReadResult(1, KvPairs(()))) as server:
        failed: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: failed.append(context["exception"]))
        replies: list[ReplyBody | CoorddError] = []
        async with ClusterConnection([server.target]) as client:
            for then in (lambda _: 1 / 0, replies.append):
                client.post(Read(KvGet("k")), then, token="", timeout=60)
            await client.send(Read(KvGet("k")), token="", timeout=60)
            client.post(Read(KvGet("k")), replies.append, token="", timeout=60)
        assert [type(item) for item in failed] == [ZeroDivisionError]
        assert [type(item) for item in replies] == [ReadResult, TransportError]


@pytest.mark.processes
def test_blocking_read_is_not_retried_during_its_wait() -> None:

    async def work() -> None:
        async with AsyncClient([server.target], timeout=60) as client:
            blocked = asyncio.get_running_loop().create_task(client.read(KvGet("k"), index=7, wait=30))
            await eventually(lambda: bool(server.seen))
            await asyncio.sleep(1.3)
            assert not blocked.done()
            server.push(server.seen[0].id, ReadResult(8, KvPairs(())))
            assert (await blocked).index == 8
            assert len(server.seen) == 1
            assert 30_000 < server.seen[0].budget_ms <= 90_000

    with fake_server(lambda request: None) as server:
        run(work, False)


@pytest.mark.slow
async def test_failed_call_leaves_no_reference_cycle() -> None:
    with fake_server(lambda request: Error("denied", "no")) as server:
        async with AsyncClient([server.target]) as client:
            with no_collector(DeniedError) as left:
                with contextlib.suppress(DeniedError):
                    await client.kv_get("k")
                await eventually(lambda: not left())


def test_known_servers_are_reported() -> None:
    reports: list[Mapping[str, str]] = []

    async def work() -> None:
        async with ClusterConnection([server.target], on_servers=reports.append) as client:
            await client.kv_get("k")
            await eventually(lambda: bool(reports) and len(reports[-1]) == 2)

    with fake_server(lambda request: ReadResult(1, KvPairs(()))) as server, fake_server(lambda request: None) as other:
        server.list = listing(server, other)
        run(work, False)
    assert reports[-1] == {server.address: server.pair.public, other.address: other.pair.public}


def test_relayed_request_keeps_its_token_deadline_and_sequence_number() -> None:
    async def work() -> None:
        async with AsyncClient([server.target], token="own") as client:
            body = Write(msgspec.Raw(encode(KvPut("k", b"v"))), 5, 6, 4)
            await client.ask(relay(body, "theirs", 40.0))
            await client.ask(read(KvGet("k")))

    machine = FakeWrites()
    with fake_server(lambda r: ReadResult(1, KvPairs(())) if isinstance(r.body, Read) else machine.write(r)) as server:
        run(work, False)
        relayed, *_, own = server.seen  # either is retried if its reply takes a second
        assert (relayed.token, own.token) == ("theirs", "own")
        assert 0 < relayed.budget_ms <= 40_000
        assert isinstance(relayed.body, Write)
        assert (relayed.body.client, relayed.body.number, relayed.body.lowest) == (5, 6, 4)


def test_subscription_to_an_invalid_query_is_refused() -> None:
    async def work() -> None:
        with fake_server(lambda request: Ok()) as server:
            async with AsyncClient([server.target]) as client:
                with pytest.raises(InvalidError):
                    await anext(client.subscribe("k"))

    run(work, uv=False)


FORGETFUL = """
import asyncio, gc
from contextlib import suppress
from coordd.client import AsyncClient
from coordd.errors import CoorddError

async def ask():
    with suppress(CoorddError):
        await AsyncClient(agent="/missing", timeout=0.1).kv_get("k")

for _ in range(3):
    asyncio.run(ask())
    gc.collect()
"""


@pytest.mark.processes
def test_garbage_collection_of_an_unclosed_client_does_not_hang() -> None:
    """The test uses its own process, since a hang would block every thread."""
    subprocess.run([sys.executable, "-c", FORGETFUL], check=True, timeout=60)


async def test_view_ages_while_the_next_one_waits_for_its_consumer(monkeypatch: pytest.MonkeyPatch) -> None:
    real_clock, skipped_s = settings.clock, 0.0
    monkeypatch.setattr(settings, "clock", lambda: real_clock() + skipped_s)

    def answer(request: Request) -> list[ReplyBody] | ReplyBody:
        if isinstance(request.body, Subscribe):
            return [View(1, 7, 0, KvPairs(())), View(1, 8, 7, KvPairs(()))]
        return Ok(progress=Progress(client.cluster_id, 0, 1))

    freshness = Freshness()
    with fake_server(answer) as server:
        async with (
            ClusterConnection([server.target], timeout=TIMEOUT_S) as client,
            contextlib.aclosing(client.subscribe(KvGet("k"), freshness=freshness)) as views,
        ):
            assert (await anext(views)).index == 7
            await client.request(Keepalive(progress=True))  # its reply follows the second view
            skipped_s = 20.0
            [(_, link)] = client._core.root.servers.links()
            await eventually(lambda: link.report and link.report.current_at > real_clock() + 10)
            assert link.report
            now = link.report.current_at
            assert freshness.age(now) > 10
            assert (await anext(views)).index == 8
            assert freshness.age(now) == 0
