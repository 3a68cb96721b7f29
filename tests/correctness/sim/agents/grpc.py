"""A gRPC client for virtual sockets, with one connection for each call.

It ignores the server's flow control, so a call can send only about 64 KiB at once.
"""

from collections.abc import Iterator
from types import TracebackType
from typing import Self
from urllib.parse import unquote

import hpack

from coordd_agent.etcd.connection.http2 import PREFACE
from coordd_agent.etcd.connection.stream import END_HEADERS, END_STREAM, MAX_WINDOW, frame
from tests.correctness.sim.agents.sockets import Listener

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
_ACK = 1
_INITIAL_WINDOW_SIZE = b"\x00\x04"
_MAX_FRAME_BYTES = 16_384
_GREETING = (
    PREFACE
    + frame(_SETTINGS, 0, 0, _INITIAL_WINDOW_SIZE + MAX_WINDOW.to_bytes(4))
    + frame(_WINDOW_UPDATE, 0, 0, (MAX_WINDOW - 65_535).to_bytes(4))
)


class GrpcError(Exception):
    def __init__(self, code: int, text: str) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text


class Call:
    """A call of a method such as `etcdserverpb.Watch/Watch`. Leaving its `with` block cancels it.
    Raises: ConnectionRefusedError."""

    def __init__(self, listener: Listener, method: str, token: str = "") -> None:
        self._reader, self._stream = listener.connect()
        self._decoder = hpack.Decoder()
        self._input = self._messages = b""
        headers = {":method": "POST", ":scheme": "http", ":authority": "localhost", ":path": f"/{method}"}
        headers |= {"content-type": "application/grpc", **({"token": token} if token else {})}
        self._stream.write(_GREETING + frame(_HEADERS, END_HEADERS, 1, hpack.Encoder().encode(headers, huffman=False)))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stream.close()

    def send(self, message: bytes, *, last: bool = False) -> None:
        for _ in self.send_in_steps(message, last=last):
            pass

    def send_in_steps(self, message: bytes, *, last: bool = False) -> Iterator[None]:
        """Send one frame in each step."""
        data = b"\x00" + len(message).to_bytes(4) + message
        for start in range(0, len(data), _MAX_FRAME_BYTES):
            end = start + _MAX_FRAME_BYTES
            self.send_frame(data[start:end], last=last and end >= len(data))
            yield

    def send_frame(self, data: bytes, *, last: bool = False) -> None:
        self._stream.write(frame(_DATA, END_STREAM if last else 0, 1, data))

    async def receive(self) -> bytes | None:
        """Return the next message, or None if the call has ended without an error. This is safe to cancel.

        Raises: GrpcError, ConnectionResetError.
        """
        while len(self._messages) < (end := 5 + int.from_bytes(self._messages[1:5])):
            kind, payload = await self._next_frame()
            if kind == _DATA:
                self._messages += payload
            elif kind == _PING:
                self._stream.write(frame(_PING, _ACK, 0, payload))
            elif kind == _RESET:
                raise ConnectionResetError
            elif kind == _HEADERS and "grpc-status" in (headers := dict(self._decoder.decode(payload))):
                if code := int(headers["grpc-status"]):
                    raise GrpcError(code, unquote(headers.get("grpc-message", "")))
                return None
        message, self._messages = self._messages[5:end], self._messages[end:]
        return message

    async def _next_frame(self) -> tuple[int, bytes]:
        while len(self._input) < (end := 9 + int.from_bytes(self._input[:3])):
            if not (data := await self._reader.read(1 << 20)):
                raise ConnectionResetError
            self._input += data
        whole, self._input = self._input[:end], self._input[end:]
        return whole[3], whole[9:]
