"""A leader whose gateway processes are fakes."""

import socket
from collections.abc import Iterator

from coordd.messages import gateway as g
from coordd.messages.client import Written
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.transport.pipe import Pipe
from tests.support.server.builders import write
from tests.support.server.harness import RequestHarness

DC2 = JoinDatacenter("dc2", "c2", (ServerElsewhere("10.2.0.1:8311", "k" * 40),), "dc1", "its token")


class FakeGateway:
    """A fake gateway process, whose end of the pipe the test uses."""

    def __init__(self) -> None:
        ours, theirs = map(Pipe, socket.socketpair())
        self.server_end, self.pipe = ours, theirs
        self.status: int | None = None
        self.killed = False

    def poll(self) -> int | None:
        return self.status

    def kill(self) -> None:
        self.killed = True

    def receive(self) -> list[g.ToGateway]:
        return [g.to_gateway.decode(frame) for frame in self.pipe.receive()]

    def send(self, message: g.FromGateway) -> None:
        assert self.pipe.send(g.encode_gateway(message))


class GatewayFixture:
    """A leader and the gateway processes that it has started."""

    def __init__(self, server: RequestHarness) -> None:
        self.server = server
        self.children: list[FakeGateway] = []
        self.watched, self.logged = server.watched, server.log.events
        server.start_gateway = self._start
        self.gateway = server.clients.gateway

    def _start(self) -> tuple[Pipe, FakeGateway]:
        self.children.append(FakeGateway())
        return self.children[-1].server_end, self.children[-1]

    def tick(self, seconds: float = 0.0) -> None:
        self.server.now += seconds
        self.gateway.receive(self.server.now)
        self.gateway.tick(self.server.now)
        self.server.run()

    def join_dc2(self, *, up: bool = True, token: str = "") -> FakeGateway:
        """Join dc2, and return the gateway process after it has reported the link."""
        assert isinstance(self.server.request(write(DC2), token=token), Written)
        self.tick()
        child = self.children[-1]
        child.send(g.StatusReport((link_status(up=up),)))
        self.tick()
        return child


def link_status(*, up: bool = True, key: str = "k" * 40) -> g.LinkStatus:
    return g.LinkStatus("dc2", up, 80_000, 10, "" if up else "cut", (ServerElsewhere("10.2.0.1:8311", key),))


def gateway_fixture(server: RequestHarness) -> Iterator[GatewayFixture]:
    fixture = GatewayFixture(server)
    yield fixture
    fixture.gateway.close()
    for child in fixture.children:
        child.pipe.close()
