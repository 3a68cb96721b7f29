"""A one-server cluster on a real socket, for the tests of coordctl.

It replaces a server on the network, or an agent on a Unix socket.
"""

import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path

from coordd.messages import write_batch
from coordd.messages.client import (
    Body,
    Error,
    ReadResult,
    ReplyBody,
    ServersRequest,
    Write,
)
from coordd.messages.codec import encode_request
from coordd.messages.command import Command, command_decoder
from coordd.messages.local import ListLocalServices, LocalBody, decode_local_request
from coordd.messages.results import Registered
from tests.support import fork_server
from tests.support.server.one_server import OneServer
from tests.support.waiting import wait_for
from tests.unit.cli import in_process
from tests.unit.client.fake_server import PING, Listening

TERM = 2
"""The term of a new cluster's first leader."""
PATIENT = "".join(f"import {name.rpartition('.')[0]}; {name} = 60.0\n" for name in in_process.TIMEOUTS)
"""Code that runs before coordctl and lengthens its timeouts."""


class SmallCluster(Listening):
    """Serves a `OneServer`, and injects faults.

    `errors` and `replies` replace the reply to a request body or command of a type. `hold_replies` drops all
    replies, but keeps the connections. `seen` and `tokens` record every request except those for the server list.
    """

    POLL_TIMEOUT_S = 0.02

    def __init__(self, path: Path | None = None) -> None:
        self.seen: list[Body | LocalBody] = []
        self.tokens: list[str] = []
        self.errors: dict[type, Error] = {}
        self.replies: dict[type, ReplyBody] = {}
        self.hold_replies = False
        self.cluster_id = "c1"
        """Both can be changed until the first request or seed."""
        self._seeds: list[Command] = []
        super().__init__(path=path)

    @property
    def option(self) -> list[str]:
        """Return the arguments that connect coordctl to this cluster."""
        if self.address.startswith("ipc://"):
            return ["--agent", self.address.removeprefix("ipc://")]
        return ["--server", f"{self.address}@{self.pair.public}"]

    @cached_property
    def state(self) -> OneServer:
        """Start the server at its first use. Only the listener's thread may use its database."""
        return OneServer(self.cluster_id, self.address, self.pair.public)

    def seed(self, command: Command) -> None:
        """Apply a command without authorization, and wait until that is done."""
        self._seeds.append(command)
        self.wakeup.wake()
        wait_for(lambda: not self._seeds)

    def _run(self) -> None:
        super()._run()
        if "state" in vars(self):
            self.state.close()

    def receive(self, connection: bytes, frame: bytes) -> None:
        if frame[1:4] == write_batch.TAG:
            batch = write_batch.decode_batch(frame)
            for write in batch.writes:
                self.receive(connection, encode_request(batch.request(write)))
            return None
        request = decode_local_request(frame)
        body = request.body
        if not isinstance(body, ServersRequest) and body != PING:
            self.seen.append(body)
            self.tokens.append(request.token)
        command = command_decoder.decode(body.command) if isinstance(body, Write) else body
        for kind in (type(body), type(command)):
            if injected := self.errors.get(kind) or self.replies.get(kind):
                return self.send(connection, request.id, injected)
        if isinstance(body, ListLocalServices) and body.with_owners:
            return self.send(connection, request.id, ReadResult(1, Registered(())))
        if not isinstance(body, Body):
            return self.send(
                connection, request.id, Error("invalid", f"the test has no reply to {type(body).__name__}")
            )
        return self.state.inbox.frames.append((connection, frame))

    def send(self, connection: bytes, request: int, body: ReplyBody) -> None:
        if not self.hold_replies:
            super().send(connection, request, body)

    def run_once(self) -> None:
        while self._seeds:
            self.state.seed(self._seeds[0])
            self._seeds.pop(0)
        if "state" in vars(self):
            self.state.poll()
            for waiter, body in self.state.take_replies():
                self.send(waiter.connection, waiter.request, body)


@contextmanager
def small_cluster(path: Path | None = None) -> Iterator[SmallCluster]:
    cluster = SmallCluster(path)
    try:
        yield cluster
    finally:
        cluster.stop()


def coordctl(*arguments: str, environment: Mapping[str, str], stdin: bytes = b"") -> subprocess.CompletedProcess[str]:
    """Run coordctl until it exits. Output that is not valid UTF-8 keeps its bytes as surrogates."""
    if in_process.is_possible(arguments, environment):
        return in_process.run(arguments, environment, stdin)
    return fork_server.run("coordctl", arguments, environment, stdin, first=PATIENT)
