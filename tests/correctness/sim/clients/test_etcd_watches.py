"""A watch of etcd's API, as an agent answers it, while leaders are killed, cut off and replaced, and the agent begins anew."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec import Raw
from msgspec.structs import replace

from coordd.messages.client import (
    PROTOCOL_VERSION,
    Body,
    Error,
    Read,
    ReplyBody,
    Request,
    Servers,
    ServersRequest,
    Write,
    Written,
)
from coordd.messages.command import Done, encode
from coordd.messages.keyspace import SetHistory
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.keys import ALL
from coordd_agent.etcd.watch import METHODS
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.server import Answered, Asked
from tests.correctness.sim.world import World
from tests.unit.agent.etcd.grpc_client import NoAuthorizers

NAME = "e0"
TURN_S, PATIENCE_S = 0.02, 0.6
OF_A_LIFE = 15
"""Events that an agent tells before it is killed."""
(WATCH,) = METHODS


class Agent:
    """Its loop has the time of the simulation. Asks whichever server, and asks again where no answer comes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.targets = world._targets
        self.events: list[Any] = []
        self.lives = 0
        self._asked = 0
        self._open: dict[int, asyncio.Future[ReplyBody]] = {}
        self._loop = asyncio.new_event_loop()
        self._loop.time = lambda: world.around.schedule.now  # type: ignore[method-assign]
        self._following = self._loop.create_task(self._follow())

    def begin(self) -> None:
        self._turn()
        self.world.around.schedule.after(TURN_S, self.begin)

    def finish(self, servers: list[str]) -> None:
        self.targets = lambda: servers

    def deliver(self, reply: Answered) -> None:
        if (waiting := self._open.pop(reply.request, None)) is not None and not waiting.done():
            waiting.set_result(reply.body)

    def close(self) -> None:
        self._following.cancel()
        self._turn()
        self._loop.close()

    def has_all(self, *_: object) -> bool:
        """Of what the servers have applied."""
        tables = [server.node.machine._rows.key_history for server in self.world.servers.values() if server.up]
        last = max((at.revision for table in tables if (at := table.get("keys")) is not None), default=1 << 63)
        return bool(self.events) and self.events[-1].kv.mod_revision >= last

    def _turn(self) -> None:
        """Until all wait."""
        for _ in range(30):
            self._loop.call_soon(self._loop.stop)
            self._loop.run_forever()
        if self._following.done() and not self._following.cancelled():
            self._following.result()

    async def _follow(self) -> None:
        reply = await self.ask(Write(Raw(encode(SetHistory(first_use=True)))))
        assert isinstance(reply, Written)
        assert isinstance(reply.result, Done)
        start = reply.result.index + 1
        while True:
            self.lives += 1
            caller, told = Caller(Backend(cast(Any, self), cast(Any, NoAuthorizers())), ""), 0
            responses = WATCH.run(caller, _requests(start))
            while told < OF_A_LIFE:
                response = await anext(responses)
                response = wire.WatchResponse.FromString(response.SerializeToString())
                assert not response.canceled, response
                self.events += response.events
                told += len(response.events)
                start = max(start, response.header.revision + 1) if response.events else start
            await responses.aclose()

    async def ask(self, body: Body, *_: object) -> ReplyBody:
        """As `Requests`."""
        if isinstance(body, ServersRequest):
            return Servers("c", "", ())
        while True:
            self._asked += 1
            waiting = self._open[self._asked] = self._loop.create_future()
            server = self.world.around.rng.branch(f"{NAME}/{self._asked}").choice(self.targets())
            request = Request(PROTOCOL_VERSION, self._asked, "", 1000, body)
            self.world.around.network.send(NAME, server, Asked(NAME, request), once=True)
            done, _pending = await asyncio.wait((waiting,), timeout=PATIENCE_S)
            if done and not isinstance(reply := waiting.result(), Error):
                return reply
            await asyncio.sleep(TURN_S)

    async def wait_at_server(self, body: Read, *_: object) -> ReplyBody:
        return await self.ask(replace(body, wait_ms=300))


async def _requests(start: int) -> AsyncIterator[Any]:
    wanted = wire.WatchCreateRequest(key=ALL, range_end=ALL, start_revision=start, prev_kv=True)
    yield wire.WatchRequest(create_request=wanted)
    await asyncio.Event().wait()


@pytest.mark.parametrize("seed", [4])
def test_every_change_arrives_once_and_in_order(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    world: Any = World(Options(seed, seconds=12), tmp_path)
    agent = Agent(world)
    world.watchers = {NAME: agent}
    monkeypatch.setattr(world, "_shows", agent.has_all)
    try:
        world.run()
    finally:
        agent.close()
        world.close()
    known: dict[bytes, int] = {}
    for event in agent.events:
        key = event.kv.key
        assert known.get(key, event.prev_kv.mod_revision) == event.prev_kv.mod_revision, (seed, event)
        known[key] = 0 if event.type else event.kv.mod_revision
    revisions = [event.kv.mod_revision for event in agent.events]
    assert revisions == sorted(revisions)
    assert agent.lives > 1
