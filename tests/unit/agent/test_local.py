"""The socket for local programs, spoken to with the client library: answered here, relayed, bounded."""

import asyncio
import contextlib
import stat
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from coordd.access.authorizer import Authorizer
from coordd.client import core
from coordd.client.aio import AsyncClient
from coordd.errors import ConflictError, DeniedError, InUseError, NoLeaderError
from coordd.messages.client import (
    Credit,
    Error,
    Info,
    InfoRequest,
    Keepalive,
    Ok,
    Read,
    ReadResult,
    ReplyBody,
    ServerInfo,
    Servers,
    ServersRequest,
    Subscribe,
)
from coordd.messages.local import DeregisterService, ListLocalServices, LocalBody
from coordd.messages.query import Health, KvGet, KvPairs, ServiceHealth
from coordd.transport.clients import ClientSocket
from coordd.types import make_server_id
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster.relay import Relay
from coordd_agent.cluster.subscriptions import Subscriptions
from coordd_agent.requests import local as module
from coordd_agent.requests.dispatch import Requests
from coordd_agent.requests.local import LocalSocket
from tests.unit.agent.fakes import FakeCluster, eventually, running
from tests.unit.agent.test_cache import health

WEB, OTHER = ServiceHealth("web"), ServiceHealth("other")


class Own:
    """Stands for the agent."""

    def __init__(self) -> None:
        self.bodies: list[tuple[LocalBody, float]] = []
        self.waiting: Callable[[], int] = lambda: 0

    async def answer(self, body: LocalBody, authorizer: Authorizer, budget_s: float) -> ReplyBody:
        self.bodies.append((body, budget_s))
        if isinstance(body, DeregisterService):
            raise ConflictError("it is in a file")
        return Ok(7)


def agent_info() -> Info:
    return Info({"kind": "agent"})


@pytest.fixture
def cluster() -> FakeCluster:
    made = FakeCluster()
    made.values[WEB] = made.values[OTHER] = health("web", "10.0.0.1")
    made.reply = ReadResult(3, KvPairs(()))
    return made


@contextlib.asynccontextmanager
async def local_socket(directory: Path, cluster: FakeCluster) -> AsyncIterator[tuple[Own, Relay, AsyncClient]]:
    own = Own()
    with contextlib.ExitStack() as after:
        async with running() as group:
            relay = Relay(Subscriptions(cluster, group.create_task), group.create_task)
            requests = Requests(
                cluster, Subscriptions(cluster, group.create_task), Authorizers(cluster), own, group.create_task
            )
            own.waiting = lambda: requests.waiting
            local = LocalSocket(directory / "agent.sock", requests, agent_info, relay, group.create_task)
            after.callback(local.close)
            group.create_task(local.run())
            async with AsyncClient(agent=f"ipc://{directory / 'agent.sock'}", token="secret", timeout=60) as client:
                yield own, relay, client


async def test_own_requests_are_answered_here(cluster: FakeCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (own, _, client):
        assert await client.request(ListLocalServices()) == Ok(7)
        assert await client.request(InfoRequest()) == Info({"kind": "agent"})
        with pytest.raises(ConflictError, match="it is in a file"):
            await client.request(DeregisterService("web"))
        assert 5 < own.bodies[0][1] <= 60
        assert stat.S_IMODE((tmp_path / "agent.sock").stat().st_mode) == 0o600
    assert not (tmp_path / "agent.sock").exists()


async def test_others_are_passed_on_with_token_and_time(cluster: FakeCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, _, client):
        assert await client.request(Read(KvGet("k")), timeout=60) == ReadResult(3, KvPairs(()))
        token, budget = cluster.asked_with[-1]
        assert token == "secret"
        assert budget is not None
        assert 1 < budget <= 59.75  # less than the program's own, so that it hears why there was no answer


async def test_replies_to_a_batch_share_a_frame(cluster: FakeCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, _, client):
        await client.request(InfoRequest())
        await asyncio.gather(client.request(InfoRequest()), client.request(InfoRequest()))  # negotiates batches
        with patch.object(ClientSocket, "send", autospec=True, side_effect=ClientSocket.send) as frames:
            replies = await asyncio.gather(*(client.request(Read(KvGet("k"))) for _ in range(20)))
        assert replies == [ReadResult(3, KvPairs(()))] * 20
        assert frames.call_count < 10


async def test_a_wait_ends_with_its_program_or_when_that_gives_up(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SWEEP_S", 0.05)
    async with local_socket(tmp_path, cluster) as (own, _, client):
        for gives_up in (True, False):
            program = client if gives_up else AsyncClient(agent=client.agent, timeout=60)
            asked = asyncio.ensure_future(program.read(KvGet("k"), index=5, wait=60))
            await eventually(lambda: own.waiting() == 1)
            asked.cancel() if gives_up else program.close()
            await eventually(lambda: own.waiting() == 0)
            await asyncio.wait((asked,))


async def test_errors_come_back_as_they_are(cluster: FakeCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, _, client):
        cluster.fault = lambda thing: DeniedError("key:read is needed")
        with pytest.raises(DeniedError, match="key:read is needed"):
            await client.request(Read(KvGet("k")))
        cluster.down()
        with pytest.raises(NoLeaderError):
            await client.request(Read(KvGet("k")), timeout=3)


async def test_a_client_that_hears_of_servers_stays_with_its_agent(cluster: FakeCluster, tmp_path: Path) -> None:
    server = ServerInfo(make_server_id("s1", "0" * 32), "127.0.0.1:1", "127.0.0.1:2", "k" * 40, True, True)
    cluster.reply = Servers("id", "c", (server,), 5)
    async with local_socket(tmp_path, cluster) as (_, _, client):
        assert await client.request(ServersRequest()) == cluster.reply
        for _ in range(20):
            assert await client.request(ListLocalServices()) == Ok(7)


async def test_subscriptions_are_relayed_in_order_with_their_own_credits(cluster: FakeCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, relay, client):
        views = client.subscribe(WEB)
        assert (await anext(views)).value == health("web", "10.0.0.1")
        # Nobody reads: what comes beyond the credit is folded into the newest view.
        for number in range(2, 100):
            cluster.push(WEB, health("web", f"10.0.0.{number}"))
        await eventually(lambda: cluster.watchers[WEB][0].empty())
        seen: list[object] = []
        async with asyncio.timeout(60):
            while not seen or seen[-1] != health("web", "10.0.0.99"):
                seen.append((await anext(views)).value)
        assert len(seen) < 30
        assert all(isinstance(value, Health) for value in seen)
        await views.aclose()
        await eventually(lambda: not cluster.watched())
        assert not relay._subscriptions


async def test_programs_that_watch_the_same_share_a_subscription(cluster: FakeCluster) -> None:
    seen: list[ReplyBody] = []

    def take(reply: ReplyBody) -> bool:
        seen.append(reply)
        return True

    async with running() as group:
        relay = Relay(Subscriptions(cluster, group.create_task), group.create_task)
        for program, token in ((b"one", "same"), (b"two", "same"), (b"three", "other")):
            relay.subscribe(program, Subscribe(1, WEB), token, take)
        await eventually(lambda: len(seen) == 3)
        assert len(cluster.watchers[WEB]) == 2
        cluster.push(WEB, health("web", "10.0.0.2"))
        await eventually(lambda: len(seen) == 6)


async def test_no_program_takes_all_subscriptions(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.cluster.relay.MAX_SUBSCRIPTIONS", 4)
    refused: list[ReplyBody] = []

    def take(reply: ReplyBody) -> bool:
        refused.append(reply)
        return True

    async with running() as group:
        relay = Relay(Subscriptions(cluster, group.create_task), group.create_task)
        for number in range(3):
            relay.subscribe(b"greedy", Subscribe(number, WEB), "", take)
        assert refused == [Error("busy", "too many subscriptions of this program; try again after a pause")]
        relay.subscribe(b"modest", Subscribe(1, WEB), "", take)
        assert len(refused) == 1


async def test_subscriptions_end_with_their_program(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SWEEP_S", 0.05)
    monkeypatch.setattr("coordd_agent.cluster.subscriptions.LINGER_S", 0.05)
    async with local_socket(tmp_path, cluster) as (_, _, client):
        views = client.subscribe(WEB)
        await anext(views)
        async with AsyncClient(agent=client.agent) as program:
            await anext(program.subscribe(OTHER.__class__("web")))
            await anext(program.subscribe(WEB))
        await eventually(lambda: len(cluster.watched()) == 1)
        cluster.push(WEB, health("web", "10.0.0.2"))
        assert (await anext(views)).value == health("web", "10.0.0.2")


async def test_stalled_program_subscribes_again(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(core, "_PROBE_IDLE_SECONDS", 0.1)
    async with local_socket(tmp_path, cluster) as (_, relay, client):
        views = client.subscribe(WEB)
        await anext(views)
        for program in relay.programs:
            relay.gone(program)
        assert not relay._subscriptions
        cluster.push(WEB, health("web", "10.0.0.2"))
        async with asyncio.timeout(60):
            assert (await anext(views)).value == health("web", "10.0.0.2")


@pytest.mark.parametrize("sign", ["credit", "keepalive"])
@pytest.mark.parametrize("last", ["view", "error"])
async def test_view_that_did_not_fit_is_resent_after_the_next_keepalive(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sign: str, last: str
) -> None:
    """Another subscription lives on, so that the program has no other reason to subscribe anew."""
    async with local_socket(tmp_path, cluster) as (_, relay, client):
        views, others = client.subscribe(WEB), client.subscribe(OTHER)
        await anext(views)
        await anext(others)
        waiting = asyncio.ensure_future(anext(views))
        dropped: list[bytes] = []

        def drop(socket: ClientSocket, connection: bytes, frame: bytes) -> bool:
            dropped.append(frame)
            return False

        with monkeypatch.context() as full:
            full.setattr(ClientSocket, "send", drop)
            if last == "view":
                cluster.push(WEB, health("web", "10.0.0.2"))
            else:
                cluster.watchers[WEB][0].put_nowait(DeniedError("service:read is needed"))
            await eventually(lambda: bool(dropped))
        if sign == "credit":
            connection, number = next(iter(relay._subscriptions))
            relay.credit(connection, Credit(number))
        else:
            await client.request(Keepalive())
        if last == "view":
            assert (await asyncio.wait_for(waiting, 30)).value == health("web", "10.0.0.2")
            assert len(relay._subscriptions) == 2
        else:
            with pytest.raises(DeniedError, match="service:read"):
                await asyncio.wait_for(waiting, 30)
            await eventually(lambda: len(relay._subscriptions) == 1)


async def test_an_agent_shows_no_older_state_after_a_newer_one(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have found a server that was cut off long ago, and must not vouch for what that has."""
    for setting, seconds in (
        ("_PROBE_IDLE_SECONDS", 0.1),
        ("_KEEPALIVE_TIMEOUT_SECONDS", 0.05),
        ("_CURRENT_SECONDS", 0.0),
    ):
        monkeypatch.setattr(core, setting, seconds)
    cluster.values.clear()
    async with local_socket(tmp_path, cluster) as (_, relay, client), running() as group:
        seen: list[int] = []

        async def follow() -> None:
            async for view in client.subscribe(WEB):
                seen.append(view.index)

        group.create_task(follow())
        await eventually(lambda: WEB in cluster.watched())
        cluster._index = 100
        cluster.push(WEB, health("web", "10.0.0.2"))
        await eventually(lambda: seen == [101])
        cluster._index = 50
        cluster.values[WEB] = health("web", "10.0.0.1")
        relay.close()  # as if it had restarted
        cluster.down()
        cluster.fault = lambda thing: None
        relay._cluster = Subscriptions(cluster, group.create_task)
        await eventually(lambda: bool(relay.programs))
        reports = []
        keepalive = relay.keepalive
        monkeypatch.setattr(relay, "keepalive", lambda *request: reports.append(request) or keepalive(*request))
        await eventually(lambda: len(reports) > 10 or len(seen) > 1)
        assert seen == [101]
        assert len({relayed.request for relayed in relay._subscriptions.values()}) == 1
        cluster.up()
        await eventually(lambda: seen == [101, 51])  # current, so the cluster was bootstrapped again


async def test_many_requests_at_once(cluster: FakeCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, _, client):
        replies = await asyncio.gather(*(client.request(Read(KvGet(f"k{n}"))) for n in range(500)))
        assert replies == [cluster.reply] * 500


async def test_the_socket_of_a_running_agent_is_in_use(tmp_path: Path) -> None:
    async with local_socket(tmp_path, FakeCluster()), running() as group:
        relay = Relay(FakeCluster(), group.create_task)
        with pytest.raises(InUseError, match="in use"):
            LocalSocket(tmp_path / "agent.sock", None, agent_info, relay, group.create_task)
