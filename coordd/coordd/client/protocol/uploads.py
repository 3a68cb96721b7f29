"""Flow control for large writes, so that they can't fill a connection. No I/O.

Nothing overtakes a frame that a socket has accepted, and ZeroMQ can't say which frames have left.
So a client keeps about `WINDOW_BYTES` of large writes in flight to a server, and the others wait in
its own queue, where an expired call is dropped unsent. A connection is FIFO, so the reply to any
request acknowledges all earlier ones. That needs nothing from the server.

Medium writes, such as registrations, have a window and a queue of their own, and so don't wait for
large values. Small ones are never held: their number bounds their bytes.
"""

import math
from collections import deque
from typing import NamedTuple

MEDIUM_BYTES, LARGE_BYTES = 1024, 32 * 1024
WINDOW_BYTES = 1024 * 1024
BULK_BYTES = 64 * 1024
"""A reply of this size, or as much in unacknowledged writes, can hold up urgent requests (`lanes.py`)."""
_MIN_BYTES_PER_S = 32 * 1024
"""An upload that would be slower than this has stalled."""


def size_class(size: int) -> int:
    """Return 0 for a medium write and 1 for a large one."""
    return int(size >= LARGE_BYTES)


class _Upload(NamedTuple):
    request: int
    size: int
    sent_at: float


class Uploads:
    """The unacknowledged medium and large writes on one connection."""

    __slots__ = ("_bytes", "sent")

    def __init__(self) -> None:
        self.sent: deque[_Upload] = deque()
        self._bytes = [0, 0]

    @property
    def bytes(self) -> int:
        return sum(self._bytes)

    @property
    def since(self) -> float:
        """Return when the oldest write was sent, or infinity if there is none."""
        return self.sent[0].sent_at if self.sent else math.inf

    def has_room(self, size: int) -> bool:
        return self._bytes[size_class(size)] < WINDOW_BYTES

    def add(self, request: int, size: int, now: float) -> None:
        self.sent.append(_Upload(request, size, now))
        self._bytes[size_class(size)] += size

    def acknowledge(self, request: int) -> None:
        """Remove the writes up to this request."""
        while self.sent and self.sent[0].request <= request:
            size = self.sent.popleft().size
            self._bytes[size_class(size)] -= size

    def discard(self, request: int) -> None:
        """Remove a write that was not sent after all."""
        for upload in [upload for upload in self.sent if upload.request == request]:
            self.sent.remove(upload)
            self._bytes[size_class(upload.size)] -= upload.size

    def explains_silence(self, heard_at: float, now: float) -> bool:
        """Return whether the oldest write may still be on its way, so that no reply is due yet."""
        return bool(self.sent) and now < max(heard_at, self.since) + self.sent[0].size / _MIN_BYTES_PER_S
