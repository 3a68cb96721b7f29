"""Followers apply in batches unless a client waits: three real servers with a stopped clock."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from coordd.messages.client import PROTOCOL_VERSION, Body, Read, ReadResult, ReplyBody, Request, Subscribe, View
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.query import KvList
from coordd.server.consensus.apply_schedule import DELAY_SECONDS, MAX_DELAYED_ENTRIES
from coordd.transport.clients import Connection
from coordd.transport.security import generate
from tests.bench import calls
from tests.bench.load import Writer
from tests.support.waiting import wait_for
from tests.unit.transport.support import collect, zmq_context

KEYS = KvList("bench/")


class World:
    """A cluster, and a connection to one of its followers."""

    def __init__(self, cluster: calls.Cluster, writers: list[Writer], connection: Connection) -> None:
        self.cluster, self._writers, self._connection = cluster, writers, connection
        self.follower = cluster.servers[1]
        self.node = self.follower.daemon._node

    @property
    def delayed(self) -> int:
        return self.node.committed - self.node.machine.applied

    def write(self, count: int) -> None:
        """Write, and wait until the follower knows that all but the last write are committed."""
        for _ in range(count):
            self.cluster.write(self._writers)
        committed = self.cluster.servers[0].daemon._node.committed
        wait_for(lambda: self._turn() or self.node.committed >= committed - 1)

    def ask(self, body: Body) -> ReplyBody:
        """Return the follower's reply, without moving the clock."""
        wait_for(lambda: self._connection.up)
        assert self._connection.send(encode_request(Request(PROTOCOL_VERSION, 1, calls.SECRET, 60_000, body)))
        return decode_reply(collect(lambda: self._turn() or self._connection.receive(1))[0]).body

    def _turn(self) -> list[bytes]:
        for server in self.cluster.servers:
            server.turn(0.0)
        return []


@pytest.fixture
def harness() -> Iterator[World]:
    with calls.cluster_in_memory(1) as (cluster, writers), zmq_context() as context:
        follower = cluster.servers[1].daemon
        address, key = follower._client_socket.address, follower._pair.public
        with closing(Connection.to_server(context, address, key, generate())) as connection:
            harness = World(cluster, writers, connection)
            harness.write(5)
            assert harness.delayed >= 3
            yield harness


def test_follower_applies_after_a_delay_or_when_many_entries_wait(harness: World) -> None:
    assert harness.follower.daemon._sleep() <= DELAY_SECONDS + 1e-6
    harness.cluster._clock.next_chunk(DELAY_SECONDS)
    harness.follower.turn(0.0, time_passed=True)
    assert harness.delayed == 0
    applied = harness.node.machine.applied
    harness.write(MAX_DELAYED_ENTRIES + 2)
    assert harness.node.machine.applied >= applied + MAX_DELAYED_ENTRIES


def test_reads_and_subscriptions_see_no_delay(harness: World) -> None:
    committed = harness.node.committed
    stale = harness.ask(Read(KEYS, "stale"))
    assert isinstance(stale, ReadResult)
    assert stale.index >= committed
    harness.write(3)
    consistent = harness.ask(Read(KEYS, "consistent"))
    assert isinstance(consistent, ReadResult)
    assert consistent.index == harness.cluster.servers[0].daemon._node.committed
    assert isinstance(harness.ask(Subscribe(1, KEYS)), View)
    harness.write(3)
    assert harness.delayed == 0
