"""Tests that a client which follows the watch history misses no change while leaders are killed and partitioned."""

from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace

from coordd.client.recipes.changes import Changes, Following
from coordd.messages.client import PROTOCOL_VERSION, Body, Read, ReadResult, Request, Write, Written
from coordd.messages.command import Done, encode
from coordd.messages.keyspace import KvPair, SetHistory
from tests.correctness.sim.simulation import Simulation
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.server import ClientReply, ClientRequest

NAME = "f0"


class HistoryFollower:
    """Sends each request to a random server, and retries after a timeout."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.targets = sim._targets
        self.following: Following | None = None
        self.changes: list[Changes] = []
        self.last_request = 0

    def begin(self) -> None:
        body: Body = Write(Raw(encode(SetHistory())))
        if self.following is not None:
            read = self.following.next().body
            assert isinstance(read, Read)
            body = replace(read, wait_ms=300)
        self.last_request += 1
        server = self.sim.env.rng.branch(f"{NAME}/{self.last_request}").choice(self.targets())
        request = Request(PROTOCOL_VERSION, self.last_request, "", 1000, body)
        self.sim.env.network.send(NAME, server, ClientRequest(NAME, request), once=True)
        self.sim.env.schedule.after(0.6, self.retry, self.last_request)

    def retry(self, request_id: int) -> None:
        if request_id == self.last_request:
            self.begin()

    def finish(self, servers: list[str]) -> None:
        self.targets = lambda: servers

    def deliver(self, reply: ClientReply) -> None:
        if reply.request != self.last_request:
            return
        match reply.body:
            case Written(result=Done(index=index)) if self.following is None:
                self.following = Following("", index, previous=True)
            case ReadResult() if self.following is not None:
                self.changes += self.following.take(reply.body)
            case _:
                return
        self.begin()

    def has_all(self, *_: object) -> bool:
        """Return whether the client has seen every change that a server has applied."""
        tables = [server.node.machine._rows.key_history for server in self.sim.servers.values() if server.up]
        last = max((at.revision for table in tables if (at := table.get("keys")) is not None), default=1 << 63)
        return self.following is not None and self.following._query.revision >= last


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4])
def test_every_change_is_seen_once_and_in_order(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    sim: Any = Simulation(Options(seed, seconds=12), tmp_path)
    follower = HistoryFollower(sim)
    sim.watchers = {NAME: follower}
    monkeypatch.setattr(sim, "_shows", follower.has_all)
    try:
        sim.run()
    finally:
        sim.close()
    known: dict[str, KvPair] = {}
    for batch in follower.changes:
        for event in batch.events:
            if (before := known.get(event.pair.key)) is not None:
                previous = event.previous.modify_index if event.previous is not None else 0
                assert previous == (0 if before.create_index == 0 else before.modify_index), (seed, event)
            known[event.pair.key] = event.pair
    indexes = [batch.index for batch in follower.changes]
    assert indexes == sorted(set(indexes))
    assert len(indexes) > 10
