"""The line to one datacenter: when it is up, how requests end when it is cut, and what does not cross."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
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

JOINED = g.Joined("dc2", "c2", (ServerElsewhere("10.2.0.1:8311", "k" * 40),), "t")
READ, WRITE = Read(KvGet("a")), Write(msgspec.Raw(encode(KvPut("a", b""))))


class There:
    """In place of `AsyncClient`: the test says who is connected and what comes back."""

    def __init__(self) -> None:
        self.connected = frozenset({"10.2.0.1:8311"})
        self.cluster = "c2"
        self.silent = False
        self.numbered: list[Body] = []
        self.relayed: list[Body] = []
        self.open: list[asyncio.Future[ReplyBody]] = []

    def __call__(self, servers: Any, **options: Any) -> "There":
        return self

    async def ask(self, asked: ClientRequest[Any]) -> ReplyBody:
        assert isinstance(asked.body, ServersRequest)
        if self.silent or not self.connected:
            raise NoAnswerError("silence")
        server = ServerInfo(ServerId("n1"), "", "10.2.0.9:8311", "n" * 40, True, True, client_name="s1.lan:8311")
        return Servers(self.cluster, "dc2", (server,))

    def send(self, body: Body, **options: Any) -> "asyncio.Future[ReplyBody]":
        self.numbered.append(body)
        return self._begin()

    def start(self, asked: ClientRequest[Any]) -> "asyncio.Future[ReplyBody]":
        self.relayed.append(asked.body)
        return self._begin()

    def _begin(self) -> "asyncio.Future[ReplyBody]":
        self.open.append(asyncio.get_running_loop().create_future())
        return self.open[-1]

    def close(self) -> None:
        pass


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        for _ in iter(lambda: bool(condition()), True):
            await asyncio.sleep(0.01)


@pytest_asyncio.fixture
async def there(monkeypatch: pytest.MonkeyPatch) -> There:
    there = There()
    monkeypatch.setattr(module, "AsyncClient", there)
    monkeypatch.setattr(module, "_PROBE_SECONDS", 0.05)
    return there


@pytest_asyncio.fixture
async def line(there: There) -> AsyncIterator[WanLink]:
    line = WanLink(JOINED)
    await until(lambda: line.up)
    yield line
    line.close()


async def failure(work: "asyncio.Future[Any]") -> type[CoorddError]:
    with pytest.raises(CoorddError) as raised:
        await asyncio.wait_for(work, 60)
    return type(raised.value)


async def test_link_reports_its_round_trip_and_current_servers(line: WanLink) -> None:
    await until(lambda: line.state.round_trip_us)
    expected = tuple(ServerElsewhere(address, "n" * 40) for address in ("10.2.0.9:8311", "s1.lan:8311"))
    assert line.state.servers == expected  # a name outlives its address
    assert line.state.contact_ms >= 0


async def test_partition_fails_pending_requests_and_refuses_new_ones(line: WanLink, there: There) -> None:
    asked = [asyncio.ensure_future(line.forward(body, "", 50)) for body in (READ, WRITE)]
    await until(lambda: len(there.open) == 2)
    there.connected = frozenset()
    assert [await failure(one) for one in asked] == [NoPathError, OutcomeUnknownError]
    assert await failure(asyncio.ensure_future(line.forward(READ, "", 50))) is NoPathError
    assert len(there.open) == 2
    there.connected = frozenset({"another"})
    await until(lambda: line.up)


async def test_hanging_or_foreign_servers_are_not_a_path(line: WanLink, there: There) -> None:
    there.silent = True
    await until(lambda: not line.up)
    assert line.state.fault == "silence"
    there.silent = False
    await until(lambda: line.up)
    there.cluster = "founded anew"
    await until(lambda: not line.up)
    assert "another cluster" in line.state.fault


async def test_writes_get_a_number_but_a_registration_does_not(line: WanLink, there: There) -> None:
    register = Write(msgspec.Raw(encode(RegisterClient("x", 7))))
    for body in (WRITE, register):
        asked = asyncio.ensure_future(line.forward(body, "", 50))
        await until(lambda: there.open)
        there.open.pop().set_result(Ok())
        assert await asked == Ok()
    assert (there.numbered, there.relayed) == ([WRITE], [register])


async def test_what_belongs_to_one_connection_does_not_cross(line: WanLink) -> None:
    for body in (Subscribe(1, KvGet("a")), Keepalive(), AgentBeat("n1"), SaveRequest()):
        assert await failure(asyncio.ensure_future(line.forward(body, "", 50))) is InvalidError


async def test_a_new_groups_id_is_learned_from_its_first_answer(there: There) -> None:
    there.cluster = ""
    line = WanLink(msgspec.structs.replace(JOINED, cluster_id=""))
    await until(lambda: "no cluster yet" in line.state.fault)
    there.cluster = "c9"
    await until(lambda: line.up)
    assert line.state.cluster_id == "c9"
    there.cluster = "c10"
    await until(lambda: not line.up)
    assert (line.cluster_id, line.state.cluster_id) == ("c9", "c10")
    line.close()


# --- the gateway's process: one line for each datacenter, whatever the others are like ---


async def test_invalid_datacenter_entry_stops_no_other_link(tmp_path: Path) -> None:
    server, end = map(Pipe, socket.socketpair())
    names = {"aaa": "no address", "dc2": "127.0.0.1:1"}
    joined = (g.Joined(name, name, (ServerElsewhere(address, "k" * 40),), "") for name, address in names.items())
    server.send(g.encode_gateway(g.Configure(tuple(joined), leads=False)))
    running = asyncio.create_task(Gateway(end, StaleCache(tmp_path / "copies")).run())

    async def told(expected: set[str]) -> dict[str, str]:
        """What is wrong with each datacenter, once these are known."""
        while True:
            await asyncio.sleep(0.01)
            for one in map(g.from_gateway.decode, server.receive()):
                if isinstance(one, g.StatusReport) and {line.name for line in one.lines} == expected:
                    return {line.name: line.fault for line in one.lines}

    async with asyncio.timeout(60):
        assert "'no address' has no host" in (await told({*names}))["aaa"]
        server.send(g.encode_gateway(g.Configure((), leads=False)))
        await told(set())
        server.close()
        await running
    end.close()


# --- how much of the other side's line and time the copying takes ---


@pytest.mark.parametrize(
    ("size", "worked", "rest"),
    [
        (BYTES_PER_SECOND, 0.0, 1.0),  # the line is the limit
        (1_000, 0.08, 0.08),  # the other side is: it has as long for others
        (0, -0.01, 0.0),  # it has answered faster than ever before
        (0, 600.0, 8.0),
    ],
)
def test_mirroring_leaves_half_of_the_time_to_others(size: int, worked: float, rest: float) -> None:
    assert throttle_delay(size, worked) == rest
