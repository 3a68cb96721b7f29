"""Followers apply in batches unless a client waits: three real servers with a stopped clock."""

from collections.abc import Iterator
from contextlib import closing
from unittest.mock import Mock, patch

import pytest

from coordd.messages.client import PROTOCOL_VERSION, Body, Read, ReadResult, ReplyBody, Request, Subscribe, View
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.query import KvList
from coordd.server.consensus.apply_schedule import DELAY_S, MAX_DELAYED_ENTRIES
from coordd.transport.clients import Connection
from coordd.transport.security import generate
from tests.bench import calls
from tests.bench.load import Writer
from tests.support.waiting import wait_for
from tests.unit.transport.support import collect, zmq_context

KEYS = KvList("bench/")


class FollowerClient:
    """A cluster, and a connection to one of its followers."""

    def __init__(self, cluster: calls.SteppedCluster, writers: list[Writer], connection: Connection) -> None:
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
        wait_for(lambda: self._run_once() or self.node.committed >= committed - 1)

    def request(self, body: Body) -> ReplyBody:
        """Return the follower's reply, without moving the clock."""
        wait_for(lambda: self._connection.up)
        assert self._connection.send(encode_request(Request(PROTOCOL_VERSION, 1, calls.SECRET, 60_000, body)))
        return decode_reply(collect(lambda: self._run_once() or self._connection.receive(1))[0]).body

    def _run_once(self) -> list[bytes]:
        for server in self.cluster.servers:
            server.run_once(0.0)
        return []


@pytest.fixture
def client() -> Iterator[FollowerClient]:
    with calls.cluster_in_memory(1) as (cluster, writers), zmq_context() as context:
        follower = cluster.servers[1].daemon
        address, key = follower._client_socket.address, follower._pair.public
        with closing(Connection.to_server(context, address, key, generate())) as connection:
            client = FollowerClient(cluster, writers, connection)
            client.write(5)
            assert client.delayed >= 3
            yield client


@pytest.mark.slow
def test_follower_applies_after_a_delay_or_when_many_entries_wait(client: FollowerClient) -> None:
    assert client.follower.daemon._sleep() <= DELAY_S + 1e-6
    client.cluster._clock.advance(DELAY_S)
    client.follower.run_once(0.0, time_passed=True)
    assert client.delayed == 0
    applied = client.node.machine.applied
    client.write(MAX_DELAYED_ENTRIES + 2)
    assert client.node.machine.applied >= applied + MAX_DELAYED_ENTRIES


def test_reads_and_subscriptions_see_no_delay(client: FollowerClient) -> None:
    committed = client.node.committed
    stale = client.request(Read(KEYS, "stale"))
    assert isinstance(stale, ReadResult)
    assert stale.index >= committed
    client.write(3)
    consistent = client.request(Read(KEYS, "consistent"))
    assert isinstance(consistent, ReadResult)
    assert consistent.index == client.cluster.servers[0].daemon._node.committed
    assert isinstance(client.request(Subscribe(1, KEYS)), View)
    client.write(3)
    assert client.delayed == 0


def test_gateway_is_flushed_even_if_work_is_due(client: FollowerClient) -> None:
    client.cluster._clock.advance(DELAY_S)
    with patch.object(client.follower.daemon, "_gateway", Mock(unsent=True)) as gateway:
        assert client.follower.daemon._sleep() == 0
    gateway.flush.assert_called_once()
