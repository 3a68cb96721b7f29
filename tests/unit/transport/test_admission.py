"""The gate admits clients at a limited rate."""

from contextlib import ExitStack, closing

import pytest

from coordd.transport import security
from coordd.transport.clients import ClientSocket, Connection
from coordd.transport.security import generate
from tests.support.waiting import wait_for
from tests.unit.transport.support import gated_context, own_address


def test_clients_beyond_the_burst_wait_and_are_admitted_later(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [1000.0]
    monkeypatch.setattr(security, "time", type("Clock", (), {"monotonic": staticmethod(lambda: now[0])}))
    monkeypatch.setattr(security, "_CLIENTS_PER_SECOND", 8)
    monkeypatch.setattr(security, "_CLIENT_BURST", 1)
    pair = generate()
    with gated_context() as (context, gate), ExitStack() as stack:
        server = stack.enter_context(closing(ClientSocket.on_network(context, pair, own_address(), gate)))
        clients = [
            stack.enter_context(closing(Connection.to_server(context, server.address, pair.public, generate())))
            for _ in range(5)
        ]
        wait_for(lambda: len(gate._waiting) == 3 and sum(client.up for client in clients) == 2)

        def all_admitted() -> bool:
            now[0] += 0.125
            return all(client.up for client in clients)

        wait_for(all_admitted)
        assert gate.admitted == 5
