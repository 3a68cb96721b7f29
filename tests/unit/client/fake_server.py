"""A scripted server on real sockets, whose replies come from a function of the test."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from coordd.messages import write_batch
from coordd.messages.client import (
    Keepalive,
    Ok,
    Reply,
    ReplyBody,
    Request,
    ServerInfo,
    Servers,
    ServersRequest,
    Write,
    Written,
)
from coordd.messages.codec import decode_request, encode_reply
from coordd.messages.command import CommandResult, Done, RegisterClient, command_decoder
from coordd.transport.clients import ClientSocket, Poller, Wakeup, close_context, open_context
from coordd.transport.security import Gate, KeyPair, generate
from coordd.types import ServerId
from tests.unit.transport.support import own_address

Answer = Callable[[Request], list[ReplyBody] | ReplyBody | None]
"""Returns the replies to a request, or None for no reply."""
PING = Keepalive()


class Listening:
    """A client socket with a thread that calls `receive` for each frame, and then `run_once`."""

    POLL_TIMEOUT_S: float | None = None
    """The maximum time between two calls of `run_once`."""

    def __init__(self, address: str = "127.0.0.1:0", path: Path | None = None, pair: KeyPair | None = None) -> None:
        self.pair = pair or generate()
        self._context = open_context()
        self._gate = Gate(self._context)
        if path is None:
            self._socket = ClientSocket.on_network(self._context, self.pair, address, self._gate)
        else:
            self._socket = ClientSocket.on_path(self._context, path)
        self.address = self._socket.address
        self.wakeup = Wakeup()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="fake-server", daemon=True)
        self._thread.start()

    def receive(self, connection: bytes, frame: bytes) -> None:
        raise NotImplementedError

    def run_once(self) -> None:
        pass

    def send(self, connection: bytes, request: int, body: ReplyBody) -> None:
        self._socket.send(connection, encode_reply(Reply(request, body)))

    def stop(self) -> None:
        if not self._stopped:
            self._stopped = True
            self.wakeup.wake()
            self._thread.join()
            self.wakeup.close()
            self._socket.close()
            self._gate.close()
            close_context(self._context)

    def _run(self) -> None:
        poller = Poller()
        poller.register(self._socket)
        poller.register(self.wakeup)
        while not self._stopped:
            poller.poll(self.POLL_TIMEOUT_S)
            self.wakeup.clear()
            for connection, frame in self._socket.receive(1000, 10_000_000):
                self.receive(connection, frame)
            self.run_once()


class FakeServer(Listening):
    """Replies through `answer`, and records in `seen` every request except those for the server list."""

    def __init__(self, answer: Answer, address: str = "", pair: KeyPair | None = None) -> None:
        self.answer = answer
        self.seen: list[Request] = []
        self.connections: set[bytes] = set()
        self.list_requests = 0
        self.answers_pings = False
        """Whether pings count as requests. A client sends them whenever a reply is half a second late."""
        self.list: Servers | None = None
        self.pushes: list[tuple[int, ReplyBody]] = []
        super().__init__(address or own_address(), pair=pair)

    @property
    def target(self) -> tuple[str, str]:
        return self.address, self.pair.public

    def push(self, request: int, body: ReplyBody) -> None:
        """Send an unsolicited reply on every connection."""
        self.pushes.append((request, body))
        self.wakeup.wake()

    def run_once(self) -> None:
        while self.pushes:
            request, body = self.pushes.pop(0)
            for connection in self.connections:
                self.send(connection, request, body)

    def receive(self, connection: bytes, frame: bytes) -> None:
        self.connections.add(connection)
        for request in requests_of(frame):
            self._handle(connection, request)

    def _handle(self, connection: bytes, request: Request) -> None:
        if isinstance(request.body, ServersRequest):
            self.list_requests += 1
            replies: list[ReplyBody] | ReplyBody | None = self.list or Servers("", "", (), write_batches=True)
        elif request.body == PING and not self.answers_pings:
            return
        else:
            self.seen.append(request)
            replies = self.answer(request)
        for body in [] if replies is None else replies if isinstance(replies, list) else [replies]:
            self.send(connection, request.id, body)


def requests_of(frame: bytes) -> list[Request]:
    if frame[1:4] != write_batch.TAG:
        return [decode_request(frame)]
    batch = write_batch.decode_batch(frame)
    return [batch.request(write) for write in batch.writes]


def command_of(request: Request) -> object:
    """Return the command of a write, or the body of any other request."""
    return command_decoder.decode(request.body.command) if isinstance(request.body, Write) else request.body


class FakeWrites:
    """Applies and deduplicates writes as a server does, but without a log or keys."""

    def __init__(self) -> None:
        self.index = 100
        self.clients: dict[int, dict[int, CommandResult]] = {}
        self.applied: list[object] = []

    def write(self, request: Request) -> ReplyBody:
        body = request.body
        if not isinstance(body, Write):
            return Ok()
        command = command_decoder.decode(body.command)
        results = self.clients.get(body.client)
        if results is not None and body.number in results:
            return Written(results[body.number])
        self.index += 1
        if isinstance(command, RegisterClient):
            self.clients[self.index] = {}
        else:
            self.applied.append(command)
        result = Done(self.index)
        if results is not None:
            results[body.number] = result
        return Written(result)


def listing(*servers: FakeServer, index: int = 1, cluster: str = "c1") -> Servers:
    rows = tuple(
        ServerInfo(ServerId(f"n{number}#1"), "127.0.0.1:1", server.address, server.pair.public, True, False)
        for number, server in enumerate(servers)
    )
    return Servers(cluster, "test", rows, index, write_batches=True)


@contextmanager
def fake_server(answer: Answer, address: str = "", pair: KeyPair | None = None) -> Iterator[FakeServer]:
    server = FakeServer(answer, address, pair)
    try:
        yield server
    finally:
        server.stop()
