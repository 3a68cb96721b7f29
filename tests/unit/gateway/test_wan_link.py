"""Tests the WAN link to one datacenter: its health, requests during a partition, and which requests it forwards."""

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
import pytest_asyncio

from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError, InvalidError, NoAnswerError, NoPathError, OutcomeUnknownError
from coordd.gateway import wan_link as module
from coordd.gateway.main import Gateway
from coordd.gateway.mirror import BYTES_PER_SECOND, throttle_delay
from coordd.gateway.stale_cache import StaleCache
from coordd.gateway.wan_link import WanLink
from coordd.messages import gateway as g
from coordd.messages.archive import SaveRequest
from coordd.messages.client import (
    AgentBeat,
    Body,
    Keepalive,
    Ok,
    Read,
    ReplyBody,
    ServerInfo,
    Servers,
    ServersRequest,
    Subscribe,
    Write,
)
from coordd.messages.command import KvPut, RegisterClient, encode
from coordd.messages.datacenter import ServerElsewhere
from coordd.messages.query import KvGet
from coordd.transport.pipe import Pipe
from coordd.types import ServerId
from tests.support.waiting import eventually

JOINED = g.Joined("dc2", "c2", (ServerElsewhere("10.2.0.1:8311", "k" * 40),), "t")
READ, WRITE = Read(KvGet("a")), Write(msgspec.Raw(encode(KvPut("a", b""))))


class FakeRemote:
    """A `ClusterConnection` whose connections and replies the test controls."""

    def __init__(self) -> None:
        self.connected = frozenset({"10.2.0.1:8311"})
        self.cluster = "c2"
        self.silent = False
        self.deduplicated: list[Body] = []
        self.relayed: list[Body] = []
        self.open: list[asyncio.Future[ReplyBody]] = []

    def __call__(self, servers: Any, **options: Any) -> FakeRemote:
        return self

    async def ask(self, request: ClientRequest[Any]) -> ReplyBody:
        assert isinstance(request.body, ServersRequest)
        if self.silent or not self.connected:
            raise NoAnswerError("silence")
        server = ServerInfo(ServerId("n1"), "", "10.2.0.9:8311", "n" * 40, True, True, client_name="s1.lan:8311")
        return Servers(self.cluster, "dc2", (server,))

    def send(self, body: Body, **options: Any) -> asyncio.Future[ReplyBody]:
        self.deduplicated.append(body)
        return self._begin()

    def start(self, request: ClientRequest[Any]) -> asyncio.Future[ReplyBody]:
        self.relayed.append(request.body)
        return self._begin()

    def _begin(self) -> asyncio.Future[ReplyBody]:
        self.open.append(asyncio.get_running_loop().create_future())
        return self.open[-1]

    def close(self) -> None:
        pass


@pytest_asyncio.fixture
async def remote(monkeypatch: pytest.MonkeyPatch) -> FakeRemote:
    remote = FakeRemote()
    monkeypatch.setattr(module, "ClusterConnection", remote)
    monkeypatch.setattr(module, "_PROBE_S", 0.05)
    return remote


@pytest_asyncio.fixture
async def link(remote: FakeRemote) -> AsyncIterator[WanLink]:
    link = WanLink(JOINED)
    await eventually(lambda: link.up)
    yield link
    link.close()


async def failure(work: asyncio.Future[Any]) -> type[CoorddError]:
    with pytest.raises(CoorddError) as raised:
        await asyncio.wait_for(work, 60)
    return type(raised.value)


async def test_link_reports_its_round_trip_and_current_servers(link: WanLink) -> None:
    await eventually(lambda: link.state.round_trip_us)
    expected = tuple(ServerElsewhere(address, "n" * 40) for address in ("10.2.0.9:8311", "s1.lan:8311"))
    assert link.state.servers == expected  # a name outlives its address
    assert link.state.contact_ms >= 0


async def test_partition_fails_pending_requests_and_refuses_new_ones(link: WanLink, remote: FakeRemote) -> None:
    requests = [asyncio.ensure_future(link.forward(body, "", 50)) for body in (READ, WRITE)]
    await eventually(lambda: len(remote.open) == 2)
    remote.connected = frozenset()
    assert [await failure(request) for request in requests] == [NoPathError, OutcomeUnknownError]
    assert await failure(asyncio.ensure_future(link.forward(READ, "", 50))) is NoPathError
    assert len(remote.open) == 2
    remote.connected = frozenset({"another"})
    await eventually(lambda: link.up)


async def test_hanging_or_foreign_servers_are_not_a_path(link: WanLink, remote: FakeRemote) -> None:
    remote.silent = True
    await eventually(lambda: not link.up)
    assert link.state.fault == "silence"
    remote.silent = False
    await eventually(lambda: link.up)
    remote.cluster = "bootstrapped again"
    await eventually(lambda: not link.up)
    assert "another cluster" in link.state.fault


async def test_writes_are_deduplicated_except_registrations(link: WanLink, remote: FakeRemote) -> None:
    register = Write(msgspec.Raw(encode(RegisterClient("x", 7))))
    for body in (WRITE, register):
        request = asyncio.ensure_future(link.forward(body, "", 50))
        await eventually(lambda: len(remote.open))
        remote.open.pop().set_result(Ok())
        assert await request == Ok()
    assert (remote.deduplicated, remote.relayed) == ([WRITE], [register])


async def test_connection_bound_requests_are_not_forwarded(link: WanLink) -> None:
    for body in (Subscribe(1, KvGet("a")), Keepalive(), AgentBeat("n1"), SaveRequest()):
        assert await failure(asyncio.ensure_future(link.forward(body, "", 50))) is InvalidError


async def test_new_groups_id_is_learned_from_its_first_response(remote: FakeRemote) -> None:
    remote.cluster = ""
    link = WanLink(msgspec.structs.replace(JOINED, cluster_id=""))
    await eventually(lambda: "no cluster yet" in link.state.fault)
    remote.cluster = "c9"
    await eventually(lambda: link.up)
    assert link.state.cluster_id == "c9"
    remote.cluster = "c10"
    await eventually(lambda: not link.up)
    assert (link.cluster_id, link.state.cluster_id) == ("c9", "c10")
    link.close()


# --- the gateway process ---


async def test_invalid_datacenter_entry_stops_no_other_link(tmp_path: Path) -> None:
    server, end = map(Pipe, socket.socketpair())
    names = {"aaa": "no address", "dc2": "127.0.0.1:1"}
    joined = (g.Joined(name, name, (ServerElsewhere(address, "k" * 40),), "") for name, address in names.items())
    server.send(g.encode_gateway(g.Configure(tuple(joined), leads=False)))
    running = asyncio.create_task(Gateway(end, StaleCache(tmp_path / "copies")).run())

    async def link_errors(expected: set[str]) -> dict[str, str]:
        """Return each link's error, from the first report with exactly these datacenters."""
        while True:
            await asyncio.sleep(0.01)
            for message in map(g.from_gateway.decode, server.receive()):
                if isinstance(message, g.StatusReport) and {link.name for link in message.lines} == expected:
                    return {link.name: link.fault for link in message.lines}

    async with asyncio.timeout(60):
        assert "'no address' has no host" in (await link_errors({*names}))["aaa"]
        server.send(g.encode_gateway(g.Configure((), leads=False)))
        await link_errors(set())
        server.close()
        await running
    end.close()


# --- mirror throttling ---


@pytest.mark.parametrize(
    ("size", "worked", "rest"),
    [
        (BYTES_PER_SECOND, 0.0, 1.0),  # bandwidth is the limit
        (1_000, 0.08, 0.08),  # the remote gets as much idle time as it has worked
        (0, -0.01, 0.0),  # a response faster than the known round trip
        (0, 600.0, 8.0),
    ],
)
def test_mirroring_leaves_half_of_the_time_to_others(size: int, worked: float, rest: float) -> None:
    assert throttle_delay(size, worked) == rest
