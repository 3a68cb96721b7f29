"""Reads ahead in the client socket, so that renewals and heartbeats overtake a backlog.

A connection is FIFO, and an agent usually sends everything over one connection. Without a backlog, requests
are handled straight from the socket. With one, or under backpressure, they move into two queues:

    socket ──► urgent:   session renewals, agent heartbeats, keepalives of registered clients
           └─► ordinary: everything else

Both serve connections round-robin, as the socket does, and keep each connection's order. The inbox
is bounded, and also takes the requests that followers forward. Once it is full, requests wait in
the socket, and the failure detectors slow down (`leader/detection.py`).
"""

import math
from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from coordd.errors import TransportError
from coordd.messages import client as wire
from coordd.messages.client import AgentBeat, Keepalive, RenewSession
from coordd.messages.codec import decode_request
from coordd.messages.entry import UNREADABLE
from coordd.transport.clients import ClientSocket

MAX_MESSAGES, MAX_BYTES = 8192, 16 * 1024 * 1024
_READ_MESSAGES, _READ_BYTES = 1024, 4 * 1024 * 1024
"""Maximum messages and bytes that one loop iteration reads ahead."""
_URGENT_TAGS = frozenset(kind.__struct_config__.tag for kind in (RenewSession, AgentBeat))
_KEEPALIVE_TAG = Keepalive.__struct_config__.tag


class _BodyHead(msgspec.Struct, array_like=True):
    tag: str


class _RequestHead(msgspec.Struct, array_like=True):
    """The fields of a `Request`, with only the tag of its body."""

    version: msgspec.Raw
    id: msgspec.Raw
    token: msgspec.Raw
    budget_ms: msgspec.Raw
    body: _BodyHead


_decode_head = msgspec.msgpack.Decoder(_RequestHead).decode


def is_urgent(frame: bytes) -> bool:
    """Return whether an encoded request is urgent, without decoding a large one."""
    try:
        tag = _decode_head(frame).body.tag
        if tag != _KEEPALIVE_TAG:
            return tag in _URGENT_TAGS
        return wire.is_urgent(decode_request(frame).body)
    except (*UNREADABLE, TransportError):
        return False


class _Message(NamedTuple):
    frame: bytes
    sender: str
    read_at: float


_Queues = OrderedDict[bytes, deque[_Message]]
"""A `FairQueue` would double the inbox's cost per message, just when the server is overloaded."""


class Inbox:
    """Requests that were read from the socket and not handled yet."""

    def __init__(self, socket: ClientSocket) -> None:
        self._socket = socket
        self.urgent: _Queues = OrderedDict()
        self.ordinary: _Queues = OrderedDict()
        self.count = 0
        """The number of requests in both queues. Only the inbox changes it."""
        self._bytes = 0
        self._taken: _Message | None = None

    @property
    def is_full(self) -> bool:
        return self.count >= MAX_MESSAGES or self._bytes >= MAX_BYTES

    @property
    def urgent_since(self) -> float:
        """Return when the oldest urgent request was read, or infinity if there is none."""
        return min((queue[0].read_at for queue in self.urgent.values()), default=math.inf)

    def read_ahead(self, now: float) -> bool:
        """Move requests from the socket into the queues. Return whether the socket is empty."""
        if self.is_full:
            return False
        limits = min(_READ_MESSAGES, MAX_MESSAGES - self.count), min(_READ_BYTES, MAX_BYTES - self._bytes)
        for connection, frame in self._socket.iter_messages(*limits):
            queues = self.urgent if is_urgent(frame) else self.ordinary
            if (queue := queues.get(connection)) is None:
                queue = queues[connection] = deque()
            queue.append(_Message(frame, self._socket.sender(), now))
            self.count += 1
            self._bytes += len(frame)
        return self._socket.drained

    def try_add(self, connection: bytes, frame: bytes, sender: str, now: float) -> bool:
        """Queue a forwarded request, or return False. Ordinary ones may fill only half of the inbox,
        which must keep reading the socket. Urgent ones may exceed its limits by as much."""
        queues, share = (self.urgent, 1.5) if is_urgent(frame) else (self.ordinary, 0.5)
        if self.count >= share * MAX_MESSAGES or self._bytes >= share * MAX_BYTES:
            return False
        queues.setdefault(connection, deque()).append(_Message(frame, sender, now))
        self.count += 1
        self._bytes += len(frame)
        return True

    def put_back(self, connection: bytes, frame: bytes, now: float) -> None:
        """Make the rest of the write batch that is being handled its connection's next request."""
        self.ordinary.setdefault(connection, deque()).appendleft(_Message(frame, self.sender(), now))
        self.count += 1
        self._bytes += len(frame)

    def take(self, queues: _Queues, max_messages: int, max_bytes: int) -> Iterator[tuple[bytes, bytes]]:
        """Remove and yield (connection, frame) from `urgent` or `ordinary`, up to one frame that
        exceeds `max_bytes`."""
        while queues and max_messages > 0 and max_bytes > 0:
            connection, queue = next(iter(queues.items()))
            message = self._taken = queue.popleft()
            if queue:
                queues.move_to_end(connection)
            else:
                del queues[connection]
            self.count -= 1
            self._bytes -= len(message.frame)
            max_messages, max_bytes = max_messages - 1, max_bytes - len(message.frame)
            try:
                yield connection, message.frame
            finally:
                self._taken = None

    def sender(self) -> str:
        """Return the host that sent the request which is being handled."""
        return self._socket.sender() if self._taken is None else self._taken.sender
