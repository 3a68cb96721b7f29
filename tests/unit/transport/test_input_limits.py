"""The size of a frame on the client port."""

from contextlib import closing
from typing import NamedTuple

import pytest

from coordd import limits
from coordd.limits.limit import Limit
from coordd.transport.clients import ClientSocket, Connection
from coordd.transport.security import generate
from tests.support.costs import LARGE, memory_cap
from tests.support.waiting import wait_for
from tests.unit.transport.support import gated_context, zmq_context


class Case(NamedTuple):
    limit: Limit
    excess: str


CASES = (Case(limits.NATIVE_REQUEST, LARGE),)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.excess)
def test_oversized_request_closes_only_its_connection(case: Case) -> None:
    pair = generate()
    with (
        gated_context() as (inside, gate),
        zmq_context() as outside,
        closing(ClientSocket.on_network(inside, pair, "127.0.0.1:0", gate)) as clients,
        closing(Connection.to_server(outside, clients.address, pair.public, generate())) as greedy,
        closing(Connection.to_server(outside, clients.address, pair.public, generate())) as modest,
        memory_cap(),
    ):
        wait_for(lambda: greedy.up and modest.up)
        assert greedy.send(b"x" * (case.limit.size + 1))
        wait_for(lambda: not greedy.up)
        assert modest.send(b"small")
        received: list[bytes] = []

        def has_received() -> bool:
            received.extend(frame for _, frame in clients.iter_messages(10, case.limit.size))
            return bool(received)

        wait_for(has_received)
        assert received == [b"small"]
