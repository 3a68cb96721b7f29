"""Subscriptions over HTTP show each change, or report their true age. Times are virtual."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from coordd.client import AsyncHttpClient, request_types
from coordd.client.connections.http_base import ANSWER_S, PATH
from coordd.client.freshness import Freshness
from coordd.client.request_types import ClientRequest
from coordd.errors import DeniedError, NoLeaderError
from coordd.messages.client import Read, ReplyBody, SeenView, View
from coordd.messages.command import AclDeleteToken, KvPut
from coordd.messages.query import KvGet, KvList, KvPairs, Query
from coordd.processes.audit_file import AuditSettings
from coordd_agent.httpserver.rate_limit import RateLimiter
from coordd_agent.settings import HttpSettings
from coordd_agent.views import table as view_table
from coordd_agent.views.shared_reads import SharedReads
from tests.correctness.sim.agents.cluster import SimulatedCluster, accessor_of
from tests.correctness.sim.agents.host import SimulatedHost
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

WARNING, RECOVERY = "subscriptions may be outdated", "subscriptions are current again"
both_agents = pytest.mark.parametrize("is_old", [False, True], ids=["poll", "plain blocking query"])


class Application(AsyncHttpClient):
    """A client on the simulated network. With `is_old`, the agent does not see `Read.seen`."""

    def __init__(self, host: SimulatedHost, *, is_old: bool = False, token: str = "") -> None:
        super().__init__("127.0.0.1:8500", token=token)
        self._host, self._is_old = host, is_old
        self.received_bytes = 0
        self.views: list[View] = []
        self.freshness = Freshness()

    async def _post(self, ask: ClientRequest[Any], seconds_left: float) -> ReplyBody:
        if self._is_old and isinstance(ask.body, Read):
            ask = replace(ask, body=msgspec.structs.replace(ask.body, seen=None))
        headers, frame = self._http.encode(ask, seconds_left)
        try:
            async with asyncio.timeout(seconds_left + ANSWER_S):
                response = await self._host.http("POST", PATH, frame, headers=headers)
        except ConnectionRefusedError as error:
            raise self._http.connect_error(error) from error
        except (OSError, EOFError) as error:
            raise self._http.response_error(ask, error) from error
        self.received_bytes += len(response.body)
        return self._http.decode(ask, response.status, response.body)

    async def follow_query(self, query: Query) -> None:
        async for view in self.subscribe(query, freshness=self.freshness):
            self.views.append(view)

    @contextlib.asynccontextmanager
    async def following(self, query: Query) -> AsyncIterator[asyncio.Task[None]]:
        task = asyncio.create_task(self.follow_query(query))
        try:
            await eventually(lambda: self.views, timeout_s=8)
            yield task
        finally:
            task.cancel()
            await asyncio.wait((task,))

    @property
    def values(self) -> list[bytes]:
        return [b"".join(pair.value for pair in view.value.pairs) for view in self.views if type(view.value) is KvPairs]


async def put(cluster: SimulatedCluster, key: str, value: bytes) -> None:
    async with cluster.client() as client:
        await client.write(KvPut(key, value))


def logged(caplog: pytest.LogCaptureFixture, text: str) -> int:
    """Count the application's messages. The agent's own client logs under another name."""
    """Count the reader's messages. Those from `links` are the agent's."""
    records = (record for record in caplog.records if record.name == "coordd.client.subscriptions")
    return sum(text in record.getMessage() for record in records if record.module != "links")


@both_agents
async def test_age_stays_zero_across_a_leader_crash(
    cluster_of_three: SimulatedCluster, is_old: bool, caplog: pytest.LogCaptureFixture
) -> None:
    application = Application(await cluster_of_three.start_agent(), is_old=is_old)
    async with application.following(KvGet("a")):
        for step in range(200):
            if step == 50:
                cluster_of_three.leader.crash()
            await asyncio.sleep(0.1)
            assert application.freshness.age() == 0
        await put(cluster_of_three, "a", b"1")
        await eventually(lambda: application.values == [b"", b"1"], timeout_s=0.5)
    assert not logged(caplog, "")


@both_agents
@pytest.mark.parametrize("fault", ["killed", "frozen", "partitioned", "no quorum"])
async def test_outage_shows_in_the_age_and_the_log(
    cluster_of_three: SimulatedCluster, is_old: bool, fault: str, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = cluster_of_three
    host, followers = await cluster.start_agent(), cluster.followers
    application = Application(host, is_old=is_old)
    faults: dict[str, tuple[Callable[[], Any], Callable[[], Any]]] = {
        "killed": (host.kill, host.start),
        "frozen": (host.pause, host.resume),
        "partitioned": (lambda: cluster.partition([host.name], cluster.servers), cluster.network.heal),
        "no quorum": (lambda: [each.crash() for each in followers], lambda: [each.start() for each in followers]),
    }
    async with application.following(KvGet("a")), application.following(KvGet("b")):
        await asyncio.sleep(5)
        if asyncio.iscoroutine(begun := faults[fault][0]()):
            await begun
        await asyncio.sleep(7)
        assert 6 <= application.freshness.age() <= 11
        await asyncio.sleep(8)
        assert logged(caplog, WARNING) == 1
        await asyncio.sleep(10)
        assert 24 <= application.freshness.age() <= 29
        if asyncio.iscoroutine(ended := faults[fault][1]()):
            await ended
        await put(cluster, "a", b"1")
        await eventually(lambda: b"1" in application.values and logged(caplog, RECOVERY), timeout_s=20)
        assert (application.freshness.age(), logged(caplog, WARNING), logged(caplog, RECOVERY)) == (0, 1, 1)
    assert not any(view.reset for view in application.views)


@both_agents
async def test_first_view_without_a_quorum_has_its_true_age(cluster_of_three: SimulatedCluster, is_old: bool) -> None:
    await put(cluster_of_three, "a", b"1")
    application = Application(await cluster_of_three.start_agent(), is_old=is_old)
    for server in cluster_of_three.followers:
        server.crash()
    await asyncio.sleep(20)
    async with application.following(KvGet("a")):
        assert application.values == [b"1"]
        assert 20 <= application.freshness.age() <= 27


@pytest.mark.parametrize("reader", ["observe", "changes"])
async def test_recipes_warn_without_a_quorum(
    cluster_of_three: SimulatedCluster, reader: str, caplog: pytest.LogCaptureFixture
) -> None:
    application, followers = Application(await cluster_of_three.start_agent()), cluster_of_three.followers

    async def read() -> None:
        async for _ in getattr(application, reader)("a"):
            pass

    task = asyncio.create_task(read())
    await asyncio.sleep(20)
    assert not logged(caplog, "")
    for server in followers:
        server.crash()
    await eventually(lambda: logged(caplog, WARNING), timeout_s=15)
    followers[0].start()
    await eventually(lambda: logged(caplog, RECOVERY), timeout_s=20)
    task.cancel()


@both_agents
async def test_idle_subscription_does_not_resend_its_result(
    cluster: SimulatedCluster, is_old: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(cluster, "big/1", bytes(100_000))
    application, reads, join = Application(await cluster.start_agent(), is_old=is_old), [], SharedReads.join
    async with application.following(KvList("big/")):
        await asyncio.sleep(3)
        application.received_bytes = 0
        monkeypatch.setattr(SharedReads, "join", lambda *args, **options: reads.append(args) or join(*args, **options))
        await asyncio.sleep(30)
        assert (application.received_bytes < 2_000, application.freshness.age()) == (True, 0)
        assert bool(reads) == is_old
        await put(cluster, "big/2", b"2")
        await eventually(lambda: application.values == [bytes(100_000), bytes(100_000) + b"2"], timeout_s=0.5)


@both_agents
@pytest.mark.parametrize("restarts", [False, True])
async def test_new_cluster_is_a_reset(cluster: SimulatedCluster, is_old: bool, restarts: bool) -> None:
    for number in range(10):
        await put(cluster, "a", b"%d" % number)
    host = await cluster.start_agent()
    application = Application(host, is_old=is_old)
    async with application.following(KvGet("a")):
        await asyncio.sleep(3)
        if restarts:
            await host.kill()
        await cluster.bootstrap()
        await put(cluster, "a", b"new")
        if restarts:
            await host.start()
        await eventually(lambda: application.values[-1] == b"new" and not application.freshness.age(), timeout_s=40)
        assert application.views[1].reset
        assert application.views[1].index < application.views[0].index


@both_agents
async def test_changes_of_permissions_are_passed_on(cluster: SimulatedCluster, is_old: bool) -> None:
    await cluster.enable_acls()
    for key in ("app/a", "app/b", "app/c"):
        await put(cluster, key, key[-1].encode())
    await cluster.put_token("app", {"key_prefix": {"app/": "read"}})
    application = Application(await cluster.start_agent(), is_old=is_old, token="app")
    async with application.following(KvList("app/")) as task:
        for denied in ("a", "b", "", "c"):
            keys = {f"app/{denied}": "deny"} if denied else {}
            await cluster.put_token("app", {"key_prefix": {"app/": "read"}, "key": keys})
            await asyncio.sleep(5)
        shown = groupby(zip(application.values, [view.filtered for view in application.views], strict=True))
        expected = [(b"abc", False), (b"bc", True), (b"ac", True), (b"abc", False), (b"ab", True)]
        assert [state for state, _ in shown] == expected
        assert not any(view.reset for view in application.views)
        await cluster.client().write(AclDeleteToken(accessor_of("app")))
        await asyncio.wait((task,), timeout=5)
        assert isinstance(task.exception(), DeniedError)
        assert application.freshness.age() > 0


async def test_idle_polls_leave_the_rate_limit_to_other_requests(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "coordd_agent.listeners.RateLimiter", partial(RateLimiter, clock=asyncio.get_running_loop().time)
    )
    host = await cluster.start_agent(http=HttpSettings(requests_per_s=3))
    await cluster.enable_acls()
    await cluster.put_token("app", {"key_prefix": {"": "write"}})
    application = Application(host, token="app")
    async with contextlib.AsyncExitStack() as stack:
        for number in range(20):
            stack.callback(asyncio.create_task(application.follow_query(KvGet(f"key/{number}"))).cancel)
        await asyncio.sleep(25)
        assert len(application.views) == 20
        for _ in range(20):
            await application.kv_put("other", b"")
            await asyncio.sleep(0.5)
        assert application.freshness.age() == 0
        writes = await asyncio.gather(*(application.kv_put("other", b"") for _ in range(40)), return_exceptions=True)
        assert any("429" in str(outcome) for outcome in writes)


async def test_audit_log_has_the_views_but_no_idle_polls(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd_agent.agent.open_audit", Mock(return_value=(file := Mock())))
    application = Application(await cluster.start_agent(audit=AuditSettings(reads=True)))
    async with application.following(KvGet("a")):
        await asyncio.sleep(21)
        await put(cluster, "a", b"1")
        await asyncio.sleep(5)
        assert file.write.call_count == len(application.views) == 2


async def test_outdated_view_of_another_cluster_is_not_sent(cluster: SimulatedCluster) -> None:
    """Behind a proxy, a client may have seen the new cluster through another agent."""
    host = await cluster.start_agent()
    application = Application(host)
    poll = request_types.request(Read(KvGet("a"), "default", 0, 1, 2000, SeenView(1, False, "new cluster")))
    async with application.following(KvGet("a")):
        await asyncio.sleep(3)
        assert (await application.ask(poll)).view.reset
        cluster.partition([host.name], cluster.servers)
        await asyncio.sleep(10)
        with pytest.raises(NoLeaderError):
            await application.ask(poll)


async def test_large_results_beyond_the_limit_are_not_kept_in_the_agent(
    cluster: SimulatedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(view_table, "MAX_BORROWED_BYTES", 250_000, raising=False)
    await put(cluster, "large/1", bytes(100_000))
    host = await cluster.start_agent()
    assert host.agent is not None
    table, applications = host.agent._subscriptions, [Application(host) for _ in range(6)]
    async with contextlib.AsyncExitStack() as stack:
        for length, application in enumerate(applications, 1):
            await stack.enter_async_context(application.following(KvList("large/"[:length])))
        await asyncio.sleep(15)
        assert sum(shared.value_bytes >= 100_000 for shared in table._shared.values()) == 2
        await put(cluster, "large/2", b"2")
        await eventually(lambda: all(len(each.views) == 2 and not each.freshness.age() for each in applications))
    await eventually(lambda: not table._borrowed_bytes, timeout_s=5)
