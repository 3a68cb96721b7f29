"""A cluster of one process without consensus: real sockets, the real replicated state, and a clock for sessions.

It stands in for a server (on the network) or an agent (on a path) where a test is about coordctl. Every write is applied
at once. A subscription gets its first view alone. `hold_replies` makes it fall silent without ending a connection; `errors`
and `replies` are what it answers to bodies or commands of a type.
"""

import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import cast

from coordd.errors import RequestError
from coordd.messages.client import (
    Body,
    Error,
    Read,
    RenewSession,
    ReplyBody,
    ServerInfo,
    ServersRequest,
    Write,
)
from coordd.messages.command import Command, ExpireSessions, command_decoder
from coordd.messages.local import LocalBody, LocalRequest, decode_local_request
from coordd.types import ServerId
from tests.support import fork_server
from tests.support.one_server import OneServer
from tests.unit.client.fake_server import Listening

TERM = 1
PATIENT = """
from coordd.client import request_types
from coordd_cli import connect
from coordd_cli.parsing import completion
completion.SECONDS = connect.SERVER_TIMEOUT_SECONDS = request_types._LEAVE_SECONDS = 60.0
"""
"""Python code that runs before coordctl: on a busy machine an answer may take longer than a person would wait for it."""


class SmallCluster(Listening):
    """`seen`: bodies of all requests in order, but those for the list of servers."""

    POLL_TIMEOUT_S = 0.02

    def __init__(self, path: Path | None = None) -> None:
        self.seen: list[Body | LocalBody] = []
        self.tokens: list[str] = []
        self.errors: dict[type, Error] = {}
        self.replies: dict[type, ReplyBody] = {}
        self.hold_replies = False
        self.cluster_id = "c1"
        self._waiting: list[tuple[bytes, LocalRequest, float]] = []
        self._renewed: dict[str, float] = {}
        self._seeds: list[Command] = []
        super().__init__(path=path)

    @property
    def option(self) -> list[str]:
        """What tells coordctl to talk to this."""
        if self.address.startswith("ipc://"):
            return ["--agent", self.address.removeprefix("ipc://")]
        return ["--server", f"{self.address}@{self.pair.public}"]

    def seed(self, command: Command) -> None:
        """Have this applied before anything else is answered."""
        self._seeds.append(command)
        self.wakeup.wake()
        while self._seeds:
            time.sleep(0.005)

    def _run(self) -> None:
        self.state = OneServer()  # its file belongs to this thread
        self.state.cluster_name = "test"
        address, key = self.address, self.pair.public
        self.state.server = ServerInfo(ServerId("s1#0"), "127.0.0.1:1", address, key, voter=True, leader=True)
        super()._run()
        self.state.world.close()

    def receive(self, connection: bytes, frame: bytes) -> None:
        request = decode_local_request(frame)
        if not isinstance(request.body, ServersRequest):
            self.seen.append(request.body)
            self.tokens.append(request.token)
        wait_ms = request.body.wait_ms if isinstance(request.body, Read) and request.body.index else 0
        self._waiting.append((connection, request, time.monotonic() + wait_ms / 1000))

    def run_once(self) -> None:
        while self._seeds:
            self.state.run(self._seeds[0])
            self._seeds.pop(0)
        self._reply()
        self._expire()

    def _reply(self) -> None:
        """To those whose answer is here, or whose time is over."""
        for item in list(self._waiting):
            connection, request, until = item
            if time.monotonic() >= until or self.state.is_due(cast(Body, request.body)):
                self._waiting.remove(item)
                reply = self._answer(request)
                if not self.hold_replies:
                    self.send(connection, request.id, reply)

    def _answer(self, request: LocalRequest) -> ReplyBody:
        body = cast(Body, request.body)
        meant = command_decoder.decode(body.command) if isinstance(body, Write) else body
        for kind in (type(body), type(meant)):
            if planned := self.errors.get(kind) or self.replies.get(kind):
                return planned
        self.state.cluster_id = self.cluster_id
        if isinstance(body, RenewSession):
            self._renewed[body.session] = time.monotonic()
        try:
            return self.state.answer(body, request.token)
        except RequestError as error:
            return Error(error.code, error.text)

    def _expire(self) -> None:
        now = time.monotonic()
        late = [
            (one.id, one.create_index)
            for one in self.state.world.machine.sessions_alive()
            if now >= self._renewed.setdefault(one.id, now) + one.ttl_ms / 1000
        ]
        if late:
            self.state.run(ExpireSessions(TERM, tuple(late)))


@contextmanager
def small_cluster(path: Path | None = None) -> Iterator[SmallCluster]:
    cluster = SmallCluster(path)
    try:
        yield cluster
    finally:
        cluster.stop()


def coordctl(*arguments: str, environment: Mapping[str, str], stdin: bytes = b"") -> "subprocess.CompletedProcess[str]":
    """Run coordctl to its end. Output that is no UTF-8 keeps its bytes as surrogates."""
    return fork_server.run("coordctl", arguments, environment, stdin, first=PATIENT)
