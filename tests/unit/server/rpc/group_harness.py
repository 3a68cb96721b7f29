"""A Raft group's server that delegates ACL resolution to a server of the root cluster."""

import socket
from functools import partial

from coordd.messages.client import Body, Reply, ReplyBody, Written
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.server.rpc.delegated_acl import DelegatedAcl
from coordd.transport.pipe import Pipe
from tests.support.server.builders import write
from tests.support.server.harness import RequestHarness


class GroupAndRoot:
    """A server of the root cluster, and a Raft group's server on the same host."""

    def __init__(self, root: RequestHarness, group: RequestHarness) -> None:
        self.root, self.group = root, group
        join = JoinDatacenter("main", "c2", (ServerElsewhere("10.0.0.1:8311", "k" * 40),), "metrics", "s" * 64)
        assert isinstance(group.request(write(join)), Written)
        self.pipe, theirs = map(Pipe, socket.socketpair())
        self.delegated_acl = group.clients.reads.authority.delegated_acl = DelegatedAcl(theirs, group.clock)
        self.root_responds = True
        self.resolved_tokens: list[str] = []

    def run(self) -> None:
        for _ in range(6):
            for frame in self.pipe.receive() if self.root_responds else ():
                request = decode_request(frame)
                self.resolved_tokens.append(request.token)
                self.root.clients.send_permissions(request, partial(self._reply, request.id), self.root.now)
            self.root.run()
            self.delegated_acl.receive()
            self.group.run()

    def close(self) -> None:
        self.pipe.close()
        self.delegated_acl.pipe.close()

    def _reply(self, number: int, body: ReplyBody) -> None:
        self.pipe.send(encode_reply(Reply(number, body)))

    def advance(self, seconds: float) -> None:
        for _ in range(round(10 * seconds)):
            for server in (self.root, self.group):
                server.advance(0.1)
            self.delegated_acl.tick()
            self.run()

    def send(self, body: Body, token: str = "", connection: bytes = b"c") -> int:
        return self.group.send(body, token=token, connection=connection)

    def send_and_run(self, body: Body, token: str = "", connection: bytes = b"c") -> int:
        """Send a request to the group, and run both servers until they are idle."""
        number = self.send(body, token, connection)
        self.run()
        return number

    def code(self, body: Body, token: str = "", connection: bytes = b"c") -> str:
        (code,) = self.group.codes(self.send_and_run(body, token, connection))
        return code
