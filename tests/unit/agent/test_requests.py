"""The way of every request: shared reads and waits, the rights of each caller."""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from coordd.access.authorizer import Authorizer
from coordd.client import ClientRequest, request_types
from coordd.errors import BusyError, CoorddError, DeniedError, NoLeaderError, TransportError
from coordd.messages.client import Consistency, Ok, Read, ReadResult, ReplyBody, Written
from coordd.messages.command import AclBootstrap, KvPut, ServiceDefinition
from coordd.messages.local import DeregisterService, ListLocalServices, LocalBody, RegisterService, SetMaintenance
from coordd.messages.query import KvGet, KvPairs, ListNodes
from coordd_agent.access import authorizers as authorizers_module
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster import shared_reads as reads_module
from coordd_agent.cluster import subscriptions as subscriptions_module
from coordd_agent.cluster.remote import Remote
from coordd_agent.cluster.shared_reads import SharedReads
from coordd_agent.cluster.subscriptions import Subscriptions
from coordd_agent.requests import dispatch as requests_module
from coordd_agent.requests.dispatch import Requests
from coordd_agent.services.registrations import NO_REGISTRATIONS
from tests.unit.agent.consul.served import Served, StateCluster
from tests.unit.agent.fakes import eventually, running


class Own:
    async def answer(self, body: LocalBody, authorizer: Authorizer, budget_s: float) -> ReplyBody:
        return Ok(1)


@contextlib.asynccontextmanager
async def asked() -> AsyncIterator[tuple[Requests, StateCluster, Subscriptions]]:
    cluster = StateCluster()
    authorizers = Authorizers(cluster)
    async with running() as group:
        subscriptions = Subscriptions(cluster, group.create_task, authorizers)
        requests = Requests(cluster, subscriptions, authorizers, Own(), group.create_task)
        yield requests, cluster, subscriptions


def reads(cluster: StateCluster) -> int:
    return sum(isinstance(body, Read) for body in cluster.bodies)


async def test_the_same_read_at_the_same_time_is_one() -> None:
    async with asked() as (requests, cluster, _):
        cluster.world.done(KvPut("k", b"1"))
        answers = await asyncio.gather(*(requests.ask(Read(KvGet("k")), "", 5) for _ in range(100)))
        assert all(answer == answers[0] for answer in answers)
        assert reads(cluster) == 1


async def test_a_write_without_a_task_gives_its_place_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests_module, "MAX_REQUESTS", 1)
    async with asked() as (requests, cluster, _):
        body = request_types.write_body(KvPut("k", b"1"))
        answers: list[object] = []
        requests.post(body, "", 5, answers.append)
        with pytest.raises(BusyError):
            requests.post(body, "", 5, answers.append)
        await eventually(lambda: bool(answers))
        assert isinstance(answers[0], Written)
        cluster.fault = NoLeaderError("away")
        with pytest.raises(NoLeaderError):
            await requests.write(body, "", 5)
        monkeypatch.setattr(cluster, "post", Mock(side_effect=TransportError("closed")))
        for _ in range(2):
            with pytest.raises(TransportError):
                await requests.write(body, "", 5)


async def test_a_read_is_not_answered_by_one_that_began_before_it() -> None:
    async with asked() as (requests, cluster, _):
        first = asyncio.ensure_future(requests.ask(Read(KvGet("k")), "", 5))
        await eventually(lambda: reads(cluster) == 1)
        cluster.world.done(KvPut("k", b"new"))
        assert (await requests.ask(Read(KvGet("k")), "", 5)).value.pairs[0].value == b"new"
        await first


async def test_tokens_share_nothing() -> None:
    async with asked() as (requests, cluster, subscriptions):
        await asyncio.gather(*(requests.ask(Read(KvGet("k")), token, 5) for token in ("a", "b")))
        assert reads(cluster) == 2
        waits = [
            asyncio.ensure_future(requests.ask(Read(KvGet("k"), index=5, wait_ms=60_000), token, 99)) for token in "ab"
        ]
        await eventually(lambda: len(cluster.subscribed) == 2)
        assert len(subscriptions) == 2
        for wait in waits:
            wait.cancel()


async def test_waiters_share_one_subscription_that_closes_after_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriptions_module, "LINGER_S", 0.01)
    async with asked() as (requests, cluster, subscriptions):
        cluster.world.done(KvPut("k", b"1"))
        index = cluster.world.index
        body = Read(KvGet("k"), index=index, wait_ms=60_000)
        waits = [asyncio.ensure_future(requests.ask(body, "", 99)) for _ in range(50)]
        await eventually(lambda: requests.waiting == 50)
        await cluster.apply(KvPut("neighbour", b"1"))
        await asyncio.sleep(0)
        assert len(cluster.subscribed) == 1
        assert not any(wait.done() for wait in waits)
        await cluster.apply(KvPut("k", b"2"))
        answers = await asyncio.gather(*waits)
        assert {answer.index for answer in answers if isinstance(answer, ReadResult)} == {cluster.world.index}
        assert reads(cluster) == 1
        await eventually(lambda: not len(subscriptions) and not cluster.subscribed)


async def test_a_server_of_the_released_version_is_not_asked_again_and_again() -> None:
    async with asked() as (requests, cluster, _):
        cluster.tells_changes = False
        cluster.world.done(KvPut("k", b"1"))
        index = cluster.world.index
        cluster.world.done(KvPut("neighbour", b"1"))
        wait = asyncio.ensure_future(requests.ask(Read(KvGet("k"), index=index, wait_ms=60_000), "", 99))
        await eventually(lambda: reads(cluster) == 1)
        await asyncio.sleep(3 * requests_module.LAG_S)
        assert reads(cluster) == 1
        await cluster.apply(KvPut("k", b"2"))
        assert (await asyncio.wait_for(wait, 30)).index == cluster.world.index


async def test_a_wait_ends_with_the_present_state() -> None:
    async with asked() as (requests, cluster, _):
        cluster.world.done(KvPut("k", b"1"))
        answer = await requests.ask(Read(KvGet("k"), index=99, wait_ms=20), "", 5)
        assert answer.index == cluster.world.index


@pytest.mark.parametrize("consistency", ["default", "consistent", "stale"])
@pytest.mark.parametrize("known", [False, True])
async def test_an_index_of_a_lost_cluster_is_answered_at_once(consistency: Consistency, known: bool) -> None:
    """`known`: somebody waits for the same with an index of this cluster."""
    async with asked() as (requests, cluster, _):
        cluster.world.done(KvPut("k", b"1"))
        index = cluster.world.index
        if known:
            other = asyncio.ensure_future(requests.ask(Read(KvGet("k"), index=index, wait_ms=60_000), "", 99))
            await eventually(lambda: len(cluster.subscribed) == 1)
        for ahead in (index + 1, 999_999):
            body = Read(KvGet("k"), consistency, index=ahead, wait_ms=60_000)
            assert (await asyncio.wait_for(requests.ask(body, "", 99), 30)).index == index
        if known:
            assert not other.done()
            other.cancel()


async def test_many_with_an_index_of_a_lost_cluster_cost_little(monkeypatch: pytest.MonkeyPatch) -> None:
    async with asked() as (requests, cluster, _):
        begun = Mock(side_effect=cluster.subscribe)
        monkeypatch.setattr(cluster, "subscribe", begun)
        body = Read(KvGet("k"), index=999_999, wait_ms=60_000)
        await asyncio.wait_for(asyncio.gather(*(requests.ask(body, "", 99) for _ in range(200))), 30)
        assert begun.call_count < 200, "each would look four times"


async def test_blocking_query_with_a_local_index_is_not_answered_by_an_older_view() -> None:
    async with asked() as (requests, cluster, _):
        cluster.world.done(KvPut("k", b"1"))
        first = asyncio.ensure_future(requests.ask(Read(KvGet("k"), index=cluster.world.index, wait_ms=60_000), "", 99))
        await eventually(lambda: len(cluster.subscribed) == 1)
        await cluster.apply(KvPut("other", b"1"))
        second = asyncio.ensure_future(
            requests.ask(Read(KvGet("k"), index=cluster.world.index, wait_ms=60_000), "", 99)
        )
        await asyncio.sleep(10 * requests_module.LAG_S)
        assert not first.done()
        assert not second.done()
        assert reads(cluster) == 1
        await cluster.apply(KvPut("k", b"2"))
        for wait in (first, second):
            assert (await asyncio.wait_for(wait, 30)).index == cluster.world.index


async def test_a_wait_with_an_unknown_token_is_refused() -> None:
    async with asked() as (requests, cluster, _):
        cluster.world.done(AclBootstrap("management", bytes(32)))
        with pytest.raises(DeniedError):
            await requests.ask(Read(KvGet("k"), index=9, wait_ms=60_000), "unknown", 99)


async def test_waits_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests_module, "MAX_WAITING", 1)
    async with asked() as (requests, _, _):
        first = asyncio.ensure_future(requests.ask(Read(KvGet("k"), index=9, wait_ms=60_000), "", 99))
        await eventually(lambda: requests.waiting == 1)
        with pytest.raises(BusyError):
            await requests.ask(Read(KvGet("k"), index=9, wait_ms=60_000), "", 99)
        first.cancel()


async def test_reads_that_block_at_a_server_hold_quota_meanwhile() -> None:
    async with asked() as (requests, _, subscriptions):
        waiting = asyncio.ensure_future(requests.wait_at_server(Read(KvGet("k"), index=9, wait_ms=60_000), "t", 99))
        await eventually(lambda: len(subscriptions.quota) == 1)
        waiting.cancel()
        await eventually(lambda: len(subscriptions.quota) == 0)


async def test_callers_that_one_change_wakes_read_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads_module, "MAX_WOKEN", 2)

    class Slow(StateCluster):
        gate = asyncio.Event()

        async def ask(self, ask: Any) -> Any:
            self.bodies.append(ask.body)
            await self.gate.wait()
            return ReadResult(1, None)

    async with running():
        cluster = Slow()
        shared = SharedReads(cluster)
        woken = [shared.join(Read(KvGet(f"{n}")), "", 5, woken=True).future() for n in range(5)]
        await eventually(lambda: reads(cluster) == 2)
        other = shared.join(Read(ListNodes()), "", 5).future()
        await eventually(lambda: cluster.bodies[-1] == Read(ListNodes()))
        assert reads(cluster) == 3
        cluster.gate.set()
        await asyncio.gather(other, *woken)
        assert reads(cluster) == 6


async def test_a_read_that_cannot_be_encoded_is_answered_with_an_error() -> None:
    shared = SharedReads(Remote(StateCluster(), "dc2"))
    error = await asyncio.wait_for(shared.join(Read(KvGet("\ud800")), "", 5).future(), 5)
    assert isinstance(error, CoorddError)
    assert "internal error" in str(error)
    assert len(shared) == 0


async def test_local_actions_check_the_callers_permissions() -> None:
    served = Served()
    requests, registry = served.requests, served.agent.registry
    served.cluster.world.done(AclBootstrap("management", bytes(32)))
    web = RegisterService(ServiceDefinition("web", "web"))
    with pytest.raises(DeniedError, match="service:write"):
        await requests.ask(web, "", 5)
    for maintenance in (SetMaintenance("", "x"), SetMaintenance("")):
        with pytest.raises(DeniedError, match="node:write"):
            await requests.ask(maintenance, "", 5)
    assert registry.registered == NO_REGISTRATIONS
    # Over the socket that only the agent's user may open, no token means the agent's.
    assert await requests.ask_as_user(web, "", 5) == Ok(1)
    shown = await requests.ask(ListLocalServices(), "", 5)
    assert shown.filtered
    assert [one.services for one in shown.value.entries] == [()]
    with pytest.raises(DeniedError):
        await requests.ask_as_user(web, "unknown", 5)
    assert await requests.ask_as_user(DeregisterService("web"), "", 5) == Ok(1)
    assert registry.registered == NO_REGISTRATIONS


async def test_a_token_holds_for_a_day_while_no_server_can_say_that_it_was_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = StateCluster()
    cluster.world.done(AclBootstrap("management", hashlib.sha256(b"root").digest()))
    authorizers = Authorizers(cluster)
    assert (await authorizers.of("root")).unrestricted
    cluster.fault = NoLeaderError("away")
    authorizers.forget()
    assert (await authorizers.of("root")).unrestricted
    authorizers.forget()
    monkeypatch.setattr(authorizers_module, "HELD_S", 0.0)
    with pytest.raises(NoLeaderError, match="no server can be asked"):
        await authorizers.of("root")


async def test_request_to_a_starting_agent_waits_for_its_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = StateCluster()
    cluster.connected = frozenset()
    assert (await Authorizers(cluster).of("")).unrestricted
    monkeypatch.setattr(authorizers_module, "_LOOKUP_TIMEOUT_S", -1.0)
    with pytest.raises(NoLeaderError, match="no server can be asked"):
        await Authorizers(cluster).of("")


async def test_only_a_few_tokens_at_a_time_are_asked_for_management() -> None:
    cluster = StateCluster()
    cluster.world.done(AclBootstrap("management", hashlib.sha256(b"root").digest()))
    authorizers = Authorizers(cluster)
    assert await authorizers.proves_management("root")
    assert not await authorizers.proves_management("")
    asked = reads(cluster)
    wrong = [authorizers.proves_management(f"wrong {number}") for number in range(100)]
    assert not any(await asyncio.gather(*wrong))
    assert reads(cluster) - asked <= 2 * authorizers_module.MAX_MANAGEMENT_CHECKS  # of any server, then of the leader


async def test_a_token_that_only_the_leader_knows_yet_may_be_used() -> None:
    class Lagging(StateCluster):
        async def ask(self, ask: ClientRequest[Any]) -> Any:
            if isinstance(ask.body, Read) and ask.body.consistency == "stale":
                raise DeniedError("ACL token not found")
            return await super().ask(ask)

    cluster = Lagging()
    cluster.world.done(AclBootstrap("management", hashlib.sha256(b"root").digest()))
    authorizers = Authorizers(cluster)
    assert (await authorizers.of("root")).unrestricted
    cluster.fault = NoLeaderError("away")
    with pytest.raises(DeniedError, match="token not found"):
        await authorizers.of("unknown")


async def test_two_reads_of_a_kind_overlap_and_a_third_waits_for_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads_module, "LONGER_S", 60.0)
    async with asked() as (requests, cluster, _):
        answered = asyncio.Event()

        async def ask(ask: ClientRequest[ReadResult]) -> ReadResult:
            cluster.bodies.append(ask.body)
            await answered.wait()
            return ReadResult(1, KvPairs(()))

        monkeypatch.setattr(cluster, "ask", ask)
        asking = []
        for under_way in (1, 2, 2):
            asking.append(asyncio.ensure_future(requests.ask(Read(KvGet("k")), "", 99)))
            await eventually(lambda expected=under_way: reads(cluster) == expected)
        await asyncio.sleep(0.02)
        assert reads(cluster) == 2
        answered.set()
        await asyncio.gather(*asking)
        assert reads(cluster) == 3
