"""A Raft group's server that delegates ACL resolution to a server of the root cluster."""

import socket
from functools import partial

from coordd.messages.client import Body, Error, Reply, ReplyBody, Written
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.server.rpc.delegated_acl import DelegatedAcl
from coordd.transport.pipe import Pipe
from tests.unit.server.builders import write
from tests.unit.server.support import RequestHarness, raise_level


class Host:
    """A server of the first cluster, and the group's server beside it."""

    def __init__(self, parent: RequestHarness, group: RequestHarness) -> None:
        self.parent, self.group = parent, group
        raise_level(group)
        first = JoinDatacenter("main", "c2", (ServerElsewhere("10.0.0.1:8311", "k" * 40),), "metrics", "s" * 64)
        assert isinstance(group.request(write(first)), Written)
        self.pipe, theirs = map(Pipe, socket.socketpair())
        self.told = group.clients.reads.authority.delegated_acl = DelegatedAcl(theirs, group.clock)
        self.answers = True
        """Whether the first cluster's server does."""
        self.asked: list[str] = []
        """The tokens that it was asked for."""

    def run(self) -> None:
        for _ in range(6):
            for frame in self.pipe.receive() if self.answers else ():
                request = decode_request(frame)
                self.asked.append(request.token)
                self.parent.clients.send_permissions(request, partial(self._say, request.id), self.parent.now)
            self.parent.run()
            self.told.take_in()
            self.group.run()

    def _say(self, number: int, body: ReplyBody) -> None:
        self.pipe.send(encode_reply(Reply(number, body)))

    def advance(self, seconds: float) -> None:
        for _ in range(round(10 * seconds)):
            for server in (self.parent, self.group):
                server.advance(0.1)
            self.told.tick()
            self.run()

    def begin(self, body: Body, token: str = "", connection: bytes = b"c") -> int:
        return self.group.send(body, token=token, connection=connection)

    def codes(self, number: int) -> list[str]:
        return [one.code if isinstance(one, Error) else type(one).__name__ for one in self.group.replies.to(number)]

    def ask(self, body: Body, token: str = "", connection: bytes = b"c") -> int:
        """As `begin`, until nothing moves."""
        number = self.begin(body, token, connection)
        self.run()
        return number

    def code(self, body: Body, token: str = "", connection: bytes = b"c") -> str:
        (found,) = self.codes(self.ask(body, token, connection))
        return found
