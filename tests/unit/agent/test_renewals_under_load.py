"""Renewals reach a busy leader in time: the agent's handlers and a real server, in virtual time."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from coordd.messages.client import Body, Read, RenewSession, ReplyBody, ServersRequest
from coordd.messages.codec import decode_request
from coordd.messages.command import CreateSession, KvDeleteTree, KvPut, Register, Step, Transaction
from coordd.messages.query import KvList
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.keys import session_of
from coordd_agent.etcd.lease import METHODS
from tests.support.server.builders import write
from tests.support.server.harness import RequestHarness
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import Forward

pytestmark = pytest.mark.slow

KEEP_ALIVE = next(method for method in METHODS if method.name.endswith("KeepAlive"))
LEASES = range(1, 201)
SESSION = "00000000-0000-4000-8000-000000000001"


class BusyLeader:
    """The leader of three servers, on which reads and writes take virtual time."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.server = server = RequestHarness(directory, 3)
        server.become_leader()
        self.cost_s: dict[type, float] = {}
        self._replies: dict[int, asyncio.Future[ReplyBody]] = {}
        self._load: dict[int, Body] = {}
        handle = server.clients.api.handle

        def handle_slowly(connection: bytes, frame: bytes, now: float) -> int:
            count = handle(connection, frame, now)
            server.now += self.cost_s.get(type(decode_request(frame).body), 0.0)
            return count

        monkeypatch.setattr(server.clients.api, "handle", handle_slowly)

    def serve(self, cluster: UnitCluster) -> None:
        """Send an agent's reads and renewals to this server."""

        async def ask(body: Body, forward: Forward) -> ReplyBody:
            reply = self._replies[self.server.enqueue(body)] = asyncio.get_running_loop().create_future()
            return await reply

        for kind in (Read, RenewSession, ServersRequest):
            cluster.proxy.intercept(kind, ask)

    def repeat(self, body: Body, clients: int, cost_s: float) -> None:
        """Let clients repeat a request on the agent's connection."""
        self.cost_s[type(body)] = cost_s
        self._load |= {self.server.enqueue(body): body for _ in range(clients)}

    async def run_once(self) -> None:
        server = self.server
        await asyncio.sleep(0.001)
        server.run_once()
        server.persist()
        server.deliver_peer_responses()
        server.clients.tick(server.now)
        replies, server.replies.bodies = server.replies.bodies, []
        for waiter, body in replies:
            if (load := self._load.pop(waiter.request, None)) is not None:
                self._load[server.enqueue(load)] = load
            elif (reply := self._replies.pop(waiter.request, None)) is not None and not reply.done():
                reply.set_result(body)

    async def run_until(self, condition: Callable[[], bool], turns: int = 2_000) -> None:
        for _ in range(turns):
            if condition():
                return
            await self.run_once()
        raise AssertionError("the condition was not met")


@pytest.fixture
def leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[BusyLeader]:
    leader = BusyLeader(tmp_path, monkeypatch)
    yield leader
    leader.server.close()


async def _keepalives() -> AsyncIterator[wire.Message]:
    for lease in LEASES:
        yield wire.LeaseKeepAliveRequest(ID=lease)


@pytest.mark.parametrize(
    ("load", "clients", "cost_s"),
    [(Read(KvList("data/"), "stale"), 2, 0.06), (write(KvPut("a", b"v")), 64, 0.001)],
    ids=["listers", "writers"],
)
async def test_leases_of_one_stream_outlive_other_clients_load(
    cluster: UnitCluster, leader: BusyLeader, load: Body, clients: int, cost_s: float
) -> None:
    server, etcd = leader.server, EtcdApi(cluster)
    await etcd.backend.refresh()
    leader.serve(cluster)
    for lease in LEASES:
        server.enqueue(write(CreateSession(session_of(lease), "", "etcd", 10_000, 0, "delete", ())))
    server.run()
    server.advance(7.0)
    leader.repeat(load, clients, cost_s)

    async def renew_all() -> list[tuple[int, int]]:
        responses = KEEP_ALIVE.run(Caller(etcd.backend, ""), _keepalives())
        return [(response.ID, response.TTL) for response in [KEEP_ALIVE.decoded(raw) async for raw in responses]]

    stream, began = asyncio.create_task(renew_all()), server.now
    await leader.run_until(lambda: stream.done() or server.now > began + 3.0)
    assert stream.done(), "the client's deadline for its leases has passed"
    assert stream.result() == [(lease, 10) for lease in LEASES]


async def _begin_long_entry(leader: BusyLeader) -> None:
    server = leader.server
    for first in range(0, 1_000, 50):
        server.write(Transaction(tuple(Step(change=KvPut(f"big/{first + n}", b"v")) for n in range(50))))
    server.budget.entry, server.budget.slice = 100, 1
    server.enqueue(write(KvDeleteTree("big/")))
    await leader.run_until(lambda: server.node.is_applying_long_entry)


@pytest.mark.parametrize("has_lease", [True, False])
async def test_consul_session_is_renewed_during_a_long_entry(
    cluster: UnitCluster, leader: BusyLeader, monkeypatch: pytest.MonkeyPatch, has_lease: bool
) -> None:
    server, consul = leader.server, ConsulApi(cluster)
    leader.serve(consul.cluster)
    server.write(Register("here", "10.0.0.1"))
    server.write(CreateSession(SESSION, "here", "job", 10_000, 0, node_checks=()))
    await _begin_long_entry(leader)
    monkeypatch.setattr(server, "apply", lambda: None)  # the entry lasts as long as the test
    if not has_lease:
        monkeypatch.setattr(server.node.raft, "lease_valid", lambda now: False)
    renewal = asyncio.create_task(consul.put(f"/v1/session/renew/{SESSION}"))
    await leader.run_until(renewal.done, turns=10)
    assert [(session["ID"], session["Name"], session["TTL"]) for session in cast(Any, renewal.result().json)] == [
        (SESSION, "job", "10s")
    ]


async def test_leader_probe_succeeds_during_a_long_entry(
    cluster: UnitCluster, leader: BusyLeader, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd's Go client requires a leader for its keepalive stream."""
    etcd = EtcdApi(cluster)
    leader.serve(cluster)
    await _begin_long_entry(leader)
    monkeypatch.setattr(leader.server, "apply", lambda: None)
    probe = asyncio.create_task(etcd.backend.health.has_leader())
    await leader.run_until(probe.done, turns=10)
    assert probe.result()
