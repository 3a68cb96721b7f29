"""A client's batch on three real servers: each request keeps its own permissions, index and result."""

import random
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from coordd.client.connections.links import Links
from coordd.client.protocol.core import ClientCore, Result
from coordd.errors import DeniedError
from coordd.messages.client import Write, Written
from coordd.messages.command import AclDeleteToken, Command, Done, KvPut, encode
from coordd.transport.clients import ClientSocket, Connection, close_context, open_context
from coordd.transport.security import generate
from tests.bench import calls
from tests.unit.transport.support import collect


class BatchingClient:
    """A client of three real servers. The test runs all event loops."""

    def __init__(self, cluster: calls.SteppedCluster) -> None:
        self._cluster, self.leader = cluster, cluster.servers[0].daemon
        self._now = cluster._clock.read
        seeds = {self.leader._client_socket.address: self.leader._pair.public}
        self._core = ClientCore(seeds, self._now(), rng=random.Random(1), token="management")
        self._context, self._connections = open_context(), list[Connection]()
        self._links = Links(self._core, self._context, generate(), self._connections.append, self._connections.remove)

    def write(self, *writes: tuple[str, Command]) -> list[Result]:
        """Start all writes in one iteration of the client, and return their results in order."""
        now = self._now()
        started = [
            self._core.new_call(Write(msgspec.Raw(encode(command))), now, timeout=60, numbered=True, token=token)
            for token, command in writes
        ]
        for call in started:
            self._core.start(call, now)
        results = dict(collect(self._run_once, len(started)))
        return [results[call] for call in started]

    def _run_once(self) -> list[Any]:
        self._links.run_once(self._now(), self._connections)
        for server in self._cluster.servers:
            server.run_once(0.0)
        return self._core.take_completed()

    def close(self) -> None:
        self._links.close()
        close_context(self._context)


@pytest.fixture
def client() -> Iterator[BatchingClient]:
    with calls.cluster_in_memory(1) as (cluster, _):
        client = BatchingClient(cluster)
        client.write(*[(calls.SECRET, KvPut("bench/offer", b""))] * 2)
        yield client
        client.close()


@pytest.mark.slow
def test_batch_takes_one_frame_each_way_and_resolves_its_token_once(client: BatchingClient) -> None:
    machine = client.leader._node.machine
    with (
        patch.object(Connection, "send", autospec=True, side_effect=Connection.send) as requests,
        patch.object(ClientSocket, "send", autospec=True, side_effect=ClientSocket.send) as replies,
        patch.object(machine, "authorizer", side_effect=machine.authorizer) as resolutions,
    ):
        first = machine.applied + 1
        results = client.write(*[(calls.SECRET, KvPut("bench/key", b"%d" % number)) for number in range(40)])
    assert results == [Written(Done(first + number, version=number + 1)) for number in range(40)]
    assert (requests.call_count, replies.call_count, resolutions.call_count) == (1, 1, 1)


@pytest.mark.slow
def test_each_request_of_a_batch_is_authorized(client: BatchingClient) -> None:
    allowed, outside = KvPut("bench/key", b""), KvPut("other", b"")
    results = client.write(
        ("management", outside), (calls.SECRET, allowed), (calls.SECRET, outside), ("wrong", allowed)
    )
    assert [type(result) for result in results] == [Written, Written, DeniedError, DeniedError]
    client.write((calls.SECRET, allowed), ("management", AclDeleteToken("bench")))
    assert isinstance(client.write((calls.SECRET, allowed))[0], DeniedError)
