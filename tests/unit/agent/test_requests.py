"""The dispatch of requests: shared reads, blocking queries, and each caller's permissions."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from coordd.client import request_types
from coordd.errors import BusyError, CoorddError, DeniedError, NoLeaderError, RequestError, TransportError
from coordd.messages.client import Consistency, Ok, Read, ReadResult, Request, Written
from coordd.messages.command import AclBootstrap, KvPut, ServiceDefinition
from coordd.messages.local import DeregisterService, ListLocalServices, RegisterService, SetMaintenance
from coordd.messages.lock import AcquireLocks, ListSessionLocks, ReleaseLocks, WantedLock
from coordd.messages.pages import NO_CHECKPOINT
from coordd.messages.query import KvGet, ListNodes
from coordd_agent.access import authorizers as authorizers_module
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.requests import dispatch as requests_module
from coordd_agent.requests.blocking import LAG_S
from coordd_agent.requests.dispatch import Requests
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from coordd_agent.services.registrations import NO_REGISTRATIONS
from coordd_agent.views import shared_reads as reads_module
from coordd_agent.views import table
from coordd_agent.views.remote import Remote
from coordd_agent.views.shared_reads import SharedReads
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster, secret_hash
from tests.unit.agent.support.requests import new_requests

pytestmark = pytest.mark.slow


def blocking_read(index: int) -> Read:
    return Read(KvGet("k"), index=index, wait_ms=60_000)


@pytest.fixture
async def requests(cluster: UnitCluster) -> Requests:
    return new_requests(cluster)[0]


def reads(cluster: UnitCluster) -> int:
    return sum(isinstance(body, Read) for body in cluster.proxy.bodies)


async def test_concurrent_identical_reads_share_one_request(cluster: UnitCluster, requests: Requests) -> None:
    cluster.state.done(KvPut("k", b"1"))
    answers = await asyncio.gather(*(requests.ask(Read(KvGet("k")), "", 5) for _ in range(100)))
    assert all(answer == answers[0] for answer in answers)
    assert reads(cluster) == 1


@pytest.mark.parametrize("budgets", [(0.5, 9.0), (9.0, 0.5)])
async def test_read_does_not_inherit_a_very_different_timeout(budgets: tuple[float, float]) -> None:
    shared = SharedReads(client := Mock())
    for budget_s in budgets:
        shared.join(Read(KvGet("k")), "", budget_s)
    await eventually(lambda: client.post.called)
    assert tuple(call.kwargs["timeout"] for call in client.post.call_args_list) == budgets


async def test_posted_write_releases_its_quota(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests_module, "MAX_REQUESTS", 1)
    requests, _ = new_requests(cluster)
    body = request_types.write_body(KvPut("k", b"1"))
    answers: list[object] = []
    for _ in range(2):
        requests.post(body, "", 5, answers.append)
    await eventually(lambda: len(answers) == 2)
    assert [isinstance(answers[0], BusyError), isinstance(answers[1], Written)] == [True, True]
    cluster.proxy.error = NoLeaderError("away")
    with pytest.raises(NoLeaderError):
        await requests.write(body, "", 5)
    cluster.agent_client.close()
    for _ in range(2):
        with pytest.raises(TransportError):
            await requests.write(body, "", 5)


async def test_read_does_not_join_an_earlier_one_in_flight(cluster: UnitCluster, requests: Requests) -> None:
    first = asyncio.ensure_future(requests.ask(Read(KvGet("k")), "", 5))
    await eventually(lambda: reads(cluster) == 1)
    cluster.state.done(KvPut("k", b"new"))
    assert (await requests.ask(Read(KvGet("k")), "", 5)).value.pairs[0].value == b"new"
    await first


async def test_tokens_share_no_reads_or_subscriptions(cluster: UnitCluster) -> None:
    requests, subscriptions = new_requests(cluster)
    await asyncio.gather(*(requests.ask(Read(KvGet("k")), token, 5) for token in ("a", "b")))
    assert reads(cluster) == 2
    waits = [asyncio.ensure_future(requests.ask(blocking_read(cluster.state.index), token, 99)) for token in "ab"]
    await eventually(lambda: len(cluster.proxy.subscriptions) == 2)
    assert len(subscriptions) == 2
    for wait in waits:
        wait.cancel()


async def test_waiters_share_one_subscription_that_closes_after_them(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "LINGER_S", 0.01)
    requests, subscriptions = new_requests(cluster)
    cluster.state.done(KvPut("k", b"1"))
    index = cluster.state.index
    body = blocking_read(index)
    waits = [asyncio.ensure_future(requests.ask(body, "", 99)) for _ in range(50)]
    await eventually(lambda: requests.waiting == 50)
    await cluster.apply(KvPut("neighbour", b"1"))
    await asyncio.sleep(SETTLE_S)
    assert len(cluster.proxy.subscriptions) == 1
    assert not any(wait.done() for wait in waits)
    await cluster.apply(KvPut("k", b"2"))
    answers = await asyncio.gather(*waits)
    assert {answer.index for answer in answers if isinstance(answer, ReadResult)} == {cluster.state.index}
    assert reads(cluster) == 1
    await eventually(lambda: not len(subscriptions) and not cluster.proxy.subscriptions)


async def test_blocking_query_times_out_with_the_current_state(cluster: UnitCluster, requests: Requests) -> None:
    cluster.state.done(KvPut("k", b"1"))
    answer = await requests.ask(Read(KvGet("k"), index=99, wait_ms=20), "", 5)
    assert answer.index == cluster.state.index


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale"])
@pytest.mark.parametrize("known", [False, True])
async def test_index_of_a_lost_cluster_is_answered_at_once(
    cluster: UnitCluster, requests: Requests, consistency: Consistency, known: bool
) -> None:
    """With `known`, another caller is already blocked on the same query with a valid index."""
    cluster.state.done(KvPut("k", b"1"))
    index = cluster.state.index
    if known:
        other = asyncio.ensure_future(requests.ask(blocking_read(index), "", 99))
        await eventually(lambda: len(cluster.proxy.subscriptions) == 1)
    for ahead in (index + 1, 999_999):
        body = Read(KvGet("k"), consistency, index=ahead, wait_ms=60_000)
        assert (await asyncio.wait_for(requests.ask(body, "", 99), 30)).index == index
    if known:
        assert not other.done()
        other.cancel()


async def test_blocking_queries_with_an_index_of_a_lost_cluster_share_subscriptions(
    cluster: UnitCluster, requests: Requests, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = Mock(side_effect=cluster.agent_client.subscribe)
    monkeypatch.setattr(cluster.agent_client, "subscribe", begun)
    body = blocking_read(999_999)
    await asyncio.wait_for(asyncio.gather(*(requests.ask(body, "", 99) for _ in range(200))), 30)
    assert begun.call_count < 200, "the queries did not share subscriptions"


async def test_blocking_query_with_a_local_index_is_not_answered_by_an_older_view(
    cluster: UnitCluster, requests: Requests
) -> None:
    cluster.state.done(KvPut("k", b"1"))
    first = asyncio.ensure_future(requests.ask(blocking_read(cluster.state.index), "", 99))
    await eventually(lambda: len(cluster.proxy.subscriptions) == 1)
    await cluster.apply(KvPut("other", b"1"))
    second = asyncio.ensure_future(requests.ask(blocking_read(cluster.state.index), "", 99))
    await asyncio.sleep(10 * LAG_S)
    assert not first.done()
    assert not second.done()
    assert reads(cluster) == 1
    await cluster.apply(KvPut("k", b"2"))
    for wait in (first, second):
        assert (await asyncio.wait_for(wait, 30)).index == cluster.state.index


async def test_blocking_query_with_an_unknown_token_is_denied(cluster: UnitCluster, requests: Requests) -> None:
    cluster.state.done(AclBootstrap("management", bytes(32)))
    with pytest.raises(DeniedError):
        await requests.ask(blocking_read(9), "unknown", 99)


async def test_waits_are_bounded(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests_module, "MAX_WAITING", 1)
    requests, _ = new_requests(cluster)
    first = asyncio.ensure_future(requests.ask(blocking_read(cluster.state.index), "", 99))
    await eventually(lambda: requests.waiting == 1)
    with pytest.raises(BusyError):
        await requests.ask(blocking_read(cluster.state.index), "", 99)
    first.cancel()


async def test_reads_that_block_at_a_server_hold_quota_meanwhile(cluster: UnitCluster) -> None:
    requests, subscriptions = new_requests(cluster)
    waiting = asyncio.ensure_future(requests.wait_at_server(blocking_read(cluster.state.index), "t", 99))
    await eventually(lambda: len(subscriptions.quota) == 1)
    waiting.cancel()
    await eventually(lambda: len(subscriptions.quota) == 0)


async def test_lock_waiter_blocks_at_a_server_within_its_budget(cluster: UnitCluster) -> None:
    requests, _ = new_requests(cluster)
    for session in "ab":
        cluster.state.session(session, ttl_ms=60_000)
        cluster.state.run(AcquireLocks(session, (WantedLock("job"),), wait_ms=60_000))
    read = Read(ListSessionLocks("b"), index=cluster.state.index, wait_ms=600_000)
    waiting = asyncio.ensure_future(requests.ask(read, "", 99))
    await eventually(lambda: replace(read, wait_ms=98_000) in cluster.proxy.bodies)
    cluster.state.done(ReleaseLocks("a", ("job",)))
    assert [lock.name for lock in (await waiting).value.held] == ["job"]
    assert (reads(cluster), requests.waiting) == (1, 0)


async def test_reads_of_woken_waiters_have_limited_concurrency(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads_module, "MAX_WOKEN", 2)
    cluster.proxy.pause()

    shared = SharedReads(cluster.agent_client)
    woken = [shared.join(Read(KvGet(f"{n}")), "", 5, woken=True).future() for n in range(5)]
    await eventually(lambda: reads(cluster) == 2)
    other = shared.join(Read(ListNodes()), "", 5).future()
    await eventually(lambda: cluster.proxy.bodies[-1] == Read(ListNodes(after="", since=NO_CHECKPOINT)))
    assert reads(cluster) == 3
    cluster.proxy.resume()
    await asyncio.gather(other, *woken)
    assert reads(cluster) == 6


async def test_read_that_cannot_be_encoded_fails(cluster: UnitCluster) -> None:
    shared = SharedReads(Remote(cluster.agent_client, "dc2"))
    error = await asyncio.wait_for(shared.join(Read(KvGet("\ud800")), "", 5).future(), 5)
    assert isinstance(error, CoorddError)
    assert "internal error" in str(error)
    assert len(shared) == 0
    INTERNAL_ERRORS.count -= 1  # the cluster fails a test that logs one


async def test_failing_read_does_not_hold_up_others_of_its_iteration(cluster: UnitCluster) -> None:
    shared = SharedReads(cluster.agent_client, Mock(read=Mock(side_effect=[TransportError("closed"), False])))
    failed, served = await asyncio.gather(*(shared.join(Read(KvGet(key)), "", 5).future() for key in "ab"))
    assert isinstance(failed, CoorddError)
    assert isinstance(served, ReadResult)
    assert not shared._kinds


async def test_local_actions_check_the_callers_permissions(cluster: UnitCluster) -> None:
    consul = ConsulApi(cluster)
    requests, registry = consul.requests, consul.agent.registry
    consul.cluster.state.done(AclBootstrap("management", bytes(32)))
    web = RegisterService(ServiceDefinition("web", "web"))
    with pytest.raises(DeniedError, match="service:write"):
        await requests.ask(web, "", 5)
    for maintenance in (SetMaintenance("", "x"), SetMaintenance("")):
        with pytest.raises(DeniedError, match="node:write"):
            await requests.ask(maintenance, "", 5)
    assert registry.registered == NO_REGISTRATIONS
    # On the local socket, which only the agent's user may open, a request without a token uses the agent's.
    assert await requests.ask_as_user(web, "", 5) == Ok(1)
    shown = await requests.ask(ListLocalServices(), "", 5)
    assert shown.filtered
    assert [entry.services for entry in shown.value.entries] == [()]
    with pytest.raises(DeniedError):
        await requests.ask_as_user(web, "unknown", 5)
    assert await requests.ask_as_user(DeregisterService("web"), "", 5) == Ok(1)
    assert registry.registered == NO_REGISTRATIONS


async def test_token_stays_valid_for_a_day_without_servers(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.state.done(AclBootstrap("management", secret_hash("root")))
    authorizers = Authorizers(cluster.agent_client)
    assert (await authorizers.of("root")).unrestricted
    cluster.proxy.error = NoLeaderError("away")
    authorizers.forget()
    assert (await authorizers.of("root")).unrestricted
    authorizers.forget()
    monkeypatch.setattr(authorizers_module, "HELD_S", 0.0)
    with pytest.raises(NoLeaderError, match="no server is reachable to resolve"):
        await authorizers.of("root")


async def test_request_to_a_starting_agent_waits_for_its_connection(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.disconnect()
    lookup = asyncio.ensure_future(Authorizers(cluster.agent_client).of(""))
    await asyncio.sleep(1)
    await cluster.reconnect()
    assert (await lookup).unrestricted
    await cluster.disconnect()
    monkeypatch.setattr(authorizers_module, "_LOOKUP_TIMEOUT_S", -1.0)
    with pytest.raises(NoLeaderError, match="no server is reachable to resolve"):
        await Authorizers(cluster.agent_client).of("")


async def test_management_checks_are_bounded(cluster: UnitCluster) -> None:
    cluster.state.done(AclBootstrap("management", secret_hash("root")))
    authorizers = Authorizers(cluster.agent_client)
    assert await authorizers.proves_management("root")
    assert not await authorizers.proves_management("")
    before = reads(cluster)
    wrong = [authorizers.proves_management(f"wrong {number}") for number in range(100)]
    assert not any(await asyncio.gather(*wrong))
    assert (
        reads(cluster) - before <= 2 * authorizers_module.MAX_MANAGEMENT_CHECKS
    )  # a stale read, and then one at the leader


async def test_token_unknown_to_a_follower_is_checked_at_the_leader(cluster: UnitCluster) -> None:
    def lag_behind(request: Request) -> RequestError | None:
        is_stale = isinstance(request.body, Read) and request.body.consistency == "stale"
        return DeniedError("ACL token not found") if is_stale else leader_error

    leader_error: RequestError | None = None
    cluster.proxy.on_request = lag_behind
    cluster.state.done(AclBootstrap("management", secret_hash("root")))
    authorizers = Authorizers(cluster.agent_client)
    assert (await authorizers.of("root")).unrestricted
    leader_error = NoLeaderError("away")
    with pytest.raises(DeniedError, match="token not found"):
        await authorizers.of("unknown")


async def test_at_most_two_identical_reads_are_in_flight(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads_module, "LONGER_S", 60.0)
    requests, _ = new_requests(cluster)
    cluster.proxy.pause()
    tasks = []
    for in_flight in (1, 2, 2):
        tasks.append(asyncio.ensure_future(requests.ask(Read(KvGet("k")), "", 99)))
        await eventually(lambda expected=in_flight: reads(cluster) == expected)
    await asyncio.sleep(0.02)
    assert reads(cluster) == 2
    cluster.proxy.resume()
    await asyncio.gather(*tasks)
    assert reads(cluster) == 3
