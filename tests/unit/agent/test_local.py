"""The agent's local socket: requests that it answers or forwards, and relayed subscriptions."""

import asyncio
import contextlib
import stat
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import Authorizer
from coordd.client.aio import AsyncClient
from coordd.errors import ConflictError, DeniedError, InUseError, InvalidError, NoLeaderError
from coordd.messages import command as c
from coordd.messages.client import (
    Credit,
    Error,
    Info,
    InfoRequest,
    Keepalive,
    Ok,
    Read,
    ReplyBody,
    Request,
    ServersRequest,
    Subscribe,
    View,
)
from coordd.messages.local import DeregisterService, ListLocalServices, LocalBody
from coordd.messages.query import Health, KvGet, KvList, ServiceHealth
from coordd.messages.stream import Delta
from coordd.transport.clients import ClientSocket, Connection
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.requests import local as module
from coordd_agent.requests.dispatch import Requests
from coordd_agent.requests.local import LocalSocket
from coordd_agent.views.relay import Relay
from coordd_agent.views.table import Subscriptions
from tests.correctness.sim.agents.connections import VirtualClientSocket, VirtualConnector
from tests.support.waiting import TIMEOUT_S, eventually
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster, secret_hash
from tests.unit.agent.support.socket_loop import SocketLoop
from tests.unit.agent.support.tasks import running

WEB, OTHER = ServiceHealth("web"), ServiceHealth("other")


class FakeLocalRequests:
    def __init__(self) -> None:
        self.bodies: list[tuple[LocalBody, float]] = []
        self.waiting: Callable[[], int] = lambda: 0

    async def answer(self, body: LocalBody, authorizer: Authorizer, budget_s: float, token: str = "") -> ReplyBody:
        self.bodies.append((body, budget_s))
        if isinstance(body, DeregisterService):
            raise ConflictError("it is in a file")
        return Ok(7)


def agent_info() -> Info:
    return Info({"kind": "agent"})


@pytest.fixture(autouse=True)
async def _services(cluster: UnitCluster) -> None:
    cluster.register("web")
    cluster.register("other")


def subscribed(cluster: UnitCluster) -> list[object]:
    return [query for query, _ in cluster.proxy.subscriptions]


async def missing_key(cluster: UnitCluster) -> ReplyBody:
    """Return the server's reply to a read of a key that does not exist."""
    return await cluster.client().request(Read(KvGet("k")))


def connect(cluster: UnitCluster, path: Path, token: str = "") -> AsyncClient:
    connector = Connection if isinstance(cluster.loop, SocketLoop) else VirtualConnector(cluster.switch, "h1")
    return AsyncClient(agent=f"ipc://{path}", token=token, timeout=60, connector=connector)


@contextlib.asynccontextmanager
async def local_socket(
    directory: Path, cluster: UnitCluster
) -> AsyncIterator[tuple[FakeLocalRequests, Relay, AsyncClient]]:
    """Open the socket. It is a real one only with the fixture `real_io`."""
    own, is_real = FakeLocalRequests(), isinstance(cluster.loop, SocketLoop)
    bind = ClientSocket.on_path if is_real else partial(VirtualClientSocket.on_path, cluster.switch, "h1")
    with contextlib.ExitStack() as after:
        async with running() as group:
            relay = Relay(Subscriptions(cluster.agent_client, group.create_task), group.create_task)
            requests = Requests(
                cluster.agent_client,
                Subscriptions(cluster.agent_client, group.create_task),
                Authorizers(cluster.agent_client),
                own,
                group.create_task,
            )
            own.waiting = lambda: requests.waiting
            local = LocalSocket(directory / "agent.sock", requests, agent_info, relay, group.create_task, bind)
            after.callback(local.close)
            group.create_task(local.run())
            async with connect(cluster, directory / "agent.sock", "secret") as client:
                yield own, relay, client


@pytest.mark.usefixtures("real_io")
async def test_local_requests_are_answered_by_the_agent(cluster: UnitCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (own, _, client):
        assert await client.request(ListLocalServices()) == Ok(7)
        assert await client.request(InfoRequest()) == Info({"kind": "agent"})
        with pytest.raises(ConflictError, match="it is in a file"):
            await client.request(DeregisterService("web"))
        assert 5 < own.bodies[0][1] <= 60
        assert stat.S_IMODE((tmp_path / "agent.sock").stat().st_mode) == 0o600
    assert not (tmp_path / "agent.sock").exists()


async def test_other_requests_are_forwarded_with_token_and_deadline(cluster: UnitCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, _, client):
        assert await client.request(Read(KvGet("k")), timeout=60) == await missing_key(cluster)
        assert cluster.proxy.requests[-1].token == "secret"
        assert (
            1_000 < cluster.proxy.requests[-1].budget_ms <= 59_750
        )  # below the program's timeout, so that the program gets the reason


@pytest.mark.usefixtures("real_io")
async def test_filtered_list_may_exceed_one_frame(cluster: UnitCluster, tmp_path: Path) -> None:
    keys = [f"big/{number:02}" for number in range(20)]
    for key in keys:
        cluster.state.done(c.KvPut(key, bytes(480_000)))
    cluster.state.done(c.KvPut("big/secret/a", b""))
    cluster.state.done(c.AclBootstrap("root", secret_hash("root")))
    cluster.state.done(c.AclPutPolicy("p", '{"key_prefix": {"big/": "read", "big/secret/": "deny"}}'))
    cluster.state.done(c.AclPutToken("id", secret_hash("secret"), ("p",)))
    async with local_socket(tmp_path, cluster) as (_, _, client):
        result = await client.read(KvList("big/"), timeout=TIMEOUT_S / 4)
    assert [pair.key for pair in result.value.pairs] == keys


@pytest.mark.usefixtures("real_io")
async def test_any_oversized_reply_on_the_socket_is_an_error(
    cluster: UnitCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "agent_info", lambda: Info({"problem": "x" * 9 * 2**20}))
    async with local_socket(tmp_path, cluster) as (_, _, client):
        with pytest.raises(InvalidError, match="request less data"):
            await client.request(InfoRequest(), timeout=TIMEOUT_S / 4)


@pytest.mark.usefixtures("real_io")
async def test_replies_to_a_batch_share_a_frame(cluster: UnitCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, _, client):
        await client.request(InfoRequest())
        await asyncio.gather(client.request(InfoRequest()), client.request(InfoRequest()))  # negotiates batches
        with patch.object(ClientSocket, "send", autospec=True, side_effect=ClientSocket.send) as frames:
            replies = await asyncio.gather(*(client.request(Read(KvGet("k"))) for _ in range(20)))
        assert replies == [await missing_key(cluster)] * 20
        assert frames.call_count < 10


@pytest.mark.usefixtures("real_io")
async def test_blocking_query_ends_when_its_program_cancels_or_disconnects(
    cluster: UnitCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SWEEP_S", 0.05)
    async with local_socket(tmp_path, cluster) as (own, _, client):
        for gives_up in (True, False):
            program = client if gives_up else connect(cluster, tmp_path / "agent.sock")
            read = asyncio.ensure_future(program.read(KvGet("k"), index=cluster.state.index, wait=60))
            await eventually(lambda: own.waiting() == 1)
            read.cancel() if gives_up else program.close()
            await eventually(lambda: own.waiting() == 0)
            await asyncio.wait((read,))


async def test_server_errors_are_relayed_unchanged(cluster: UnitCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, _, client):
        cluster.proxy.error = DeniedError("key:read is needed")
        with pytest.raises(DeniedError, match="key:read is needed"):
            await client.request(Read(KvGet("k")))
        cluster.proxy.error = NoLeaderError("no quorum")
        with pytest.raises(NoLeaderError):
            await client.request(Read(KvGet("k")), timeout=3)


async def test_client_stays_with_its_agent_after_listing_the_servers(cluster: UnitCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, _, client):
        assert await client.request(ServersRequest()) == await cluster.client().request(ServersRequest())
        for _ in range(20):
            assert await client.request(ListLocalServices()) == Ok(7)


async def test_subscriptions_are_relayed_in_order_with_their_own_credits(cluster: UnitCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, relay, client):
        views = client.subscribe(WEB)
        assert (await anext(views)).value == cluster.state.value(WEB)
        # Without a reader, changes beyond the credit are coalesced into the newest view.
        for number in range(2, 100):
            last = cluster.register("web", f"10.0.0.{number}")
            await asyncio.sleep(SETTLE_S)
        seen: list[object] = []
        async with asyncio.timeout(60):
            while not seen or seen[-1] != last:
                seen.append((await anext(views)).value)
        assert len(seen) < 30
        assert all(isinstance(value, Health) for value in seen)
        await views.aclose()
        await eventually(lambda: not subscribed(cluster))
        assert not relay._subscriptions


async def test_identical_subscriptions_of_programs_are_shared(cluster: UnitCluster) -> None:
    seen: list[ReplyBody] = []

    def take(reply: ReplyBody) -> bool:
        seen.append(reply)
        return True

    async with running() as group:
        relay = Relay(Subscriptions(cluster.agent_client, group.create_task), group.create_task)
        for program, token in ((b"one", "same"), (b"two", "same"), (b"three", "other")):
            relay.subscribe(program, Subscribe(1, WEB), token, take)
        await eventually(lambda: len(seen) == 3)
        assert subscribed(cluster) == [WEB, WEB]
        cluster.register("web", "10.0.0.2")
        await eventually(lambda: len(seen) == 6)


async def test_subscriptions_per_program_are_limited(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.views.relay.MAX_SUBSCRIPTIONS", 4)
    refused: list[ReplyBody] = []

    def take(reply: ReplyBody) -> bool:
        refused.append(reply)
        return True

    async with running() as group:
        relay = Relay(Subscriptions(cluster.agent_client, group.create_task), group.create_task)
        for number in range(3):
            relay.subscribe(b"greedy", Subscribe(number, WEB), "", take)
        assert refused == [Error("busy", "too many subscriptions of this program (at most 2); try again after a pause")]
        relay.subscribe(b"modest", Subscribe(1, WEB), "", take)
        assert len(refused) == 1


async def test_subscriptions_end_with_their_program(
    cluster: UnitCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "SWEEP_S", 0.05)
    monkeypatch.setattr("coordd_agent.views.table.LINGER_S", 0.05)
    async with local_socket(tmp_path, cluster) as (_, _, client):
        views = client.subscribe(WEB)
        await anext(views)
        async with connect(cluster, tmp_path / "agent.sock") as program:
            await anext(program.subscribe(OTHER.__class__("web")))
            await anext(program.subscribe(WEB))
        await eventually(lambda: len(subscribed(cluster)) == 1)
        cluster.register("web", "10.0.0.2")
        assert (await anext(views)).value == cluster.state.value(WEB)


async def test_stalled_program_subscribes_again(cluster: UnitCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, relay, client):
        views = client.subscribe(WEB)
        await anext(views)
        for program in relay.programs:
            relay.gone(program)
        assert not relay._subscriptions
        cluster.register("web", "10.0.0.2")
        async with asyncio.timeout(60):
            assert (await anext(views)).value == cluster.state.value(WEB)


@pytest.mark.parametrize("sign", ["credit", "keepalive"])
@pytest.mark.parametrize("last", ["view", "error"])
async def test_view_that_did_not_fit_is_resent_after_the_next_keepalive(
    cluster: UnitCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sign: str, last: str
) -> None:
    """A second subscription stays healthy, so the program has no other reason to resubscribe."""
    async with local_socket(tmp_path, cluster) as (_, relay, client):
        views, others = client.subscribe(WEB), client.subscribe(OTHER)
        await anext(views)
        await anext(others)
        waiting = asyncio.ensure_future(anext(views))
        dropped: list[bytes] = []

        def drop(connection: bytes, frame: bytes) -> bool:
            dropped.append(frame)
            return False

        with monkeypatch.context() as full:
            full.setattr(cluster.switch.listeners[client.agent], "send", drop)
            if last == "view":
                cluster.register("web", "10.0.0.2")
            else:
                cluster.proxy.fail_subscription(WEB, DeniedError("service:read is needed"))
            await eventually(lambda: bool(dropped))
        if sign == "credit":
            connection, number = next(iter(relay._subscriptions))
            relay.credit(connection, Credit(number))
        else:
            await client.request(Keepalive())
        if last == "view":
            assert (await asyncio.wait_for(waiting, 30)).value == cluster.state.value(WEB)
            assert len(relay._subscriptions) == 2
        else:
            with pytest.raises(DeniedError, match="service:read"):
                await asyncio.wait_for(waiting, 30)
            await eventually(lambda: len(relay._subscriptions) == 1)


async def test_agent_shows_no_older_state_after_a_newer_one(cluster: UnitCluster, tmp_path: Path) -> None:
    """A restarted agent may find a server that was partitioned long ago, and must not confirm its state."""

    def lag_behind(request: Request, reply: ReplyBody) -> ReplyBody | NoLeaderError:
        if isinstance(request.body, Keepalive) and is_partitioned:
            return NoLeaderError("this server is cut off from the leader")
        return replace(reply, index=1, changed=1) if isinstance(reply, View | Delta) else reply

    async with local_socket(tmp_path, cluster) as (_, relay, client), running() as group:
        seen: list[int] = []

        async def follow() -> None:
            async for view in client.subscribe(WEB):
                seen.append(view.index)

        group.create_task(follow())
        await eventually(lambda: seen)
        (newest,), is_partitioned = seen, True
        relay.close()  # as if it had restarted
        relay._cluster = Subscriptions(cluster.agent_client, group.create_task)
        cluster.proxy.on_reply = lag_behind
        await eventually(lambda: relay.programs)
        await asyncio.sleep(20)
        assert seen == [newest]
        assert len({relayed.request for relayed in relay._subscriptions.values()}) == 1
        is_partitioned = False
        await eventually(lambda: seen == [newest, 1])  # current, so the cluster was bootstrapped again


@pytest.mark.usefixtures("real_io")
async def test_concurrent_requests_are_all_answered(cluster: UnitCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster) as (_, _, client):
        replies = await asyncio.gather(*(client.request(Read(KvGet(f"k{n}"))) for n in range(500)))
        assert replies == [await missing_key(cluster)] * 500


@pytest.mark.usefixtures("real_io")
async def test_socket_of_a_running_agent_is_reported_as_in_use(cluster: UnitCluster, tmp_path: Path) -> None:
    async with local_socket(tmp_path, cluster), running() as group:
        relay = Relay(Subscriptions(cluster.agent_client, group.create_task), group.create_task)
        with pytest.raises(InUseError, match="in use"):
            LocalSocket(tmp_path / "agent.sock", None, agent_info, relay, group.create_task)
