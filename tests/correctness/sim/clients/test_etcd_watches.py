"""Tests that an etcd watch misses no event while leaders are killed and partitioned, and the agent restarts."""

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
from tests.correctness.sim.virtual.server import ClientReply, ClientRequest
from tests.correctness.sim.world import Simulation
from tests.unit.agent.etcd.grpc_client import NoAuthorizers

NAME = "e0"
TICK_S, RETRY_AFTER_S = 0.02, 0.6
EVENTS_PER_START = 15
"""The number of events that the agent delivers before it is restarted."""
(WATCH,) = METHODS


class WatchingAgent:
    """Runs the agent's watch handler on simulated time. Requests go to random servers, and are retried."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.targets = sim._targets
        self.events: list[Any] = []
        self.starts = 0
        self._last_request = 0
        self._open: dict[int, asyncio.Future[ReplyBody]] = {}
        self._loop = asyncio.new_event_loop()
        self._loop.time = lambda: sim.env.schedule.now  # type: ignore[method-assign]
        self._following = self._loop.create_task(self._follow())

    def begin(self) -> None:
        self._run_loop()
        self.sim.env.schedule.after(TICK_S, self.begin)

    def finish(self, servers: list[str]) -> None:
        self.targets = lambda: servers

    def deliver(self, reply: ClientReply) -> None:
        if (waiting := self._open.pop(reply.request, None)) is not None and not waiting.done():
            waiting.set_result(reply.body)

    def close(self) -> None:
        self._following.cancel()
        self._run_loop()
        self._loop.close()

    def has_all(self, *_: object) -> bool:
        """Return whether the watch has delivered every change that a server has applied."""
        tables = [server.node.machine._rows.key_history for server in self.sim.servers.values() if server.up]
        last = max((at.revision for table in tables if (at := table.get("keys")) is not None), default=1 << 63)
        return bool(self.events) and self.events[-1].kv.mod_revision >= last

    def _run_loop(self) -> None:
        """Run the event loop until all tasks wait."""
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
            self.starts += 1
            caller, delivered = Caller(Backend(cast(Any, self), cast(Any, NoAuthorizers())), ""), 0
            responses = WATCH.run(caller, _requests(start))
            while delivered < EVENTS_PER_START:
                response = await anext(responses)
                response = wire.WatchResponse.FromString(response.SerializeToString())
                assert not response.canceled, response
                self.events += response.events
                delivered += len(response.events)
                start = max(start, response.header.revision + 1) if response.events else start
            await responses.aclose()

    async def ask(self, body: Body, *_: object) -> ReplyBody:
        """Send a request until it succeeds. This replaces the agent's `Requests.ask`."""
        if isinstance(body, ServersRequest):
            return Servers("c", "", ())
        while True:
            self._last_request += 1
            waiting = self._open[self._last_request] = self._loop.create_future()
            server = self.sim.env.rng.branch(f"{NAME}/{self._last_request}").choice(self.targets())
            request = Request(PROTOCOL_VERSION, self._last_request, "", 1000, body)
            self.sim.env.network.send(NAME, server, ClientRequest(NAME, request), once=True)
            done, _pending = await asyncio.wait((waiting,), timeout=RETRY_AFTER_S)
            if done and not isinstance(reply := waiting.result(), Error):
                return reply
            await asyncio.sleep(TICK_S)

    async def wait_at_server(self, body: Read, *_: object) -> ReplyBody:
        return await self.ask(replace(body, wait_ms=300))


async def _requests(start: int) -> AsyncIterator[Any]:
    wanted = wire.WatchCreateRequest(key=ALL, range_end=ALL, start_revision=start, prev_kv=True)
    yield wire.WatchRequest(create_request=wanted)
    await asyncio.Event().wait()


@pytest.mark.parametrize("seed", [4])
def test_every_change_arrives_once_and_in_order(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    sim: Any = Simulation(Options(seed, seconds=12), tmp_path)
    agent = WatchingAgent(sim)
    sim.watchers = {NAME: agent}
    monkeypatch.setattr(sim, "_shows", agent.has_all)
    try:
        sim.run()
    finally:
        agent.close()
        sim.close()
    known: dict[bytes, int] = {}
    for event in agent.events:
        key = event.kv.key
        assert known.get(key, event.prev_kv.mod_revision) == event.prev_kv.mod_revision, (seed, event)
        known[key] = 0 if event.type else event.kv.mod_revision
    revisions = [event.kv.mod_revision for event in agent.events]
    assert revisions == sorted(revisions)
    assert agent.starts > 1
