"""Messages between a process and its child, over a pair of connected sockets.

    ours, theirs = socket.socketpair()
    pipe = Pipe(ours)
    pipe.send(frame)              # never blocks; False if the other side reads too slowly
    frames = pipe.receive()       # once `poll_target` is readable
    pipe.flush()                  # once `poll_target` is writable, or a little later, while `unsent`

Each side sees at once when the other one ends, however that happens. Each message is preceded by
its length in four bytes.
"""

import select
import socket
import struct

_LENGTH = struct.Struct(">I")
_READ_BYTES = 1024 * 1024
MAX_UNSENT_BYTES = 32 * 1024 * 1024
"""Maximum size of the send buffer. The largest message has 8 MiB."""


class Pipe:
    """One end. Only one thread may use it."""

    def __init__(self, end: socket.socket) -> None:
        end.setblocking(False)
        self._end = end
        self._in = bytearray()
        self._out = bytearray()
        self.ended = False
        """Whether the other side is gone."""

    @property
    def poll_target(self) -> int:
        return self._end.fileno()

    @property
    def unsent(self) -> bool:
        return bool(self._out) and not self.ended

    def send(self, frame: bytes) -> bool:
        """Send a message. Returns False if it was dropped."""
        if self.ended or len(self._out) + len(frame) > MAX_UNSENT_BYTES:
            return False
        self._out += _LENGTH.pack(len(frame))
        self._out += frame
        self.flush()
        return True

    def flush(self) -> None:
        """Send as much of the buffer as the other side accepts now."""
        sent = 0
        try:
            with memoryview(self._out) as out:
                while sent < len(out):
                    sent += self._end.send(out[sent : sent + _READ_BYTES])
        except BlockingIOError, InterruptedError:
            pass
        except OSError:
            self.ended = True
        del self._out[:sent]

    def receive(self) -> list[bytes]:
        """Return the messages that have arrived. Data beyond one read stays in the socket, which
        remains readable."""
        try:
            data = self._end.recv(_READ_BYTES)
            self.ended = self.ended or not data
            self._in += data
        except BlockingIOError, InterruptedError:
            return []
        except OSError:
            self.ended = True
        frames, offset = [], 0
        while offset + _LENGTH.size <= len(self._in):
            (length,) = _LENGTH.unpack_from(self._in, offset)
            end = offset + _LENGTH.size + length
            if end > len(self._in):
                break
            frames.append(bytes(self._in[offset + _LENGTH.size : end]))
            offset = end
        del self._in[:offset]
        return frames

    def close(self) -> None:
        self.ended = True
        self._end.close()


def wait_for_hangup(descriptor: int) -> None:
    """Block until the other side of a socket is gone."""
    hung_up = select.poll()
    hung_up.register(descriptor, 0)
    hung_up.poll()
