"""A client that follows every change of the keys, while leaders are killed, cut off and replaced."""

from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace

from coordd.client.changes import Changes, Following
from coordd.messages.client import PROTOCOL_VERSION, Body, Read, ReadResult, Request, Write, Written
from coordd.messages.command import Done, encode
from coordd.messages.keyspace import KvPair, SetHistory
from tests.correctness.sim.virtual.environment import Options
from tests.correctness.sim.virtual.server import Answered, Asked
from tests.correctness.sim.world import World

NAME = "f0"


class Follower:
    """Asks whichever server, and asks again where no answer comes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.targets = world._targets
        self.following: Following | None = None
        self.changes: list[Changes] = []
        self.asked = 0

    def begin(self) -> None:
        body: Body = Write(Raw(encode(SetHistory())))
        if self.following is not None:
            read = self.following.next().body
            assert isinstance(read, Read)
            body = replace(read, wait_ms=300)
        self.asked += 1
        server = self.world.around.rng.branch(f"{NAME}/{self.asked}").choice(self.targets())
        request = Request(PROTOCOL_VERSION, self.asked, "", 1000, body)
        self.world.around.network.send(NAME, server, Asked(NAME, request), once=True)
        self.world.around.schedule.after(0.6, self.again, self.asked)

    def again(self, asked: int) -> None:
        if asked == self.asked:
            self.begin()

    def finish(self, servers: list[str]) -> None:
        self.targets = lambda: servers

    def deliver(self, reply: Answered) -> None:
        if reply.request != self.asked:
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
        """Of what the servers have applied."""
        tables = [server.node.machine._rows.key_history for server in self.world.servers.values() if server.up]
        last = max((at.revision for table in tables if (at := table.get("keys")) is not None), default=1 << 63)
        return self.following is not None and self.following._query.revision >= last


@pytest.mark.parametrize("seed", [4])
def test_every_change_is_seen_once_and_in_order(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    world: Any = World(Options(seed, seconds=12), tmp_path)
    follower = Follower(world)
    world.watchers = {NAME: follower}
    monkeypatch.setattr(world, "_shows", follower.has_all)
    try:
        world.run()
    finally:
        world.close()
    known: dict[str, KvPair] = {}
    for one in follower.changes:
        for event in one.events:
            if (before := known.get(event.pair.key)) is not None:
                previous = event.previous.modify_index if event.previous is not None else 0
                assert previous == (0 if before.create_index == 0 else before.modify_index), (seed, event)
            known[event.pair.key] = event.pair
    indexes = [one.index for one in follower.changes]
    assert indexes == sorted(set(indexes))
    assert len(indexes) > 10
