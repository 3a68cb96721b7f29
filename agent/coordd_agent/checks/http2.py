"""The gRPC and HTTP/2 ping checks.

h2 rejects all frames after GOAWAY, but a server that is closing a connection still responds to the
requests it has accepted. So `events` intercepts that frame and handles it itself.

The gRPC health messages have one field each, and are encoded by hand. grpcio would add 30 MB, and
brings its own name resolution and threads.
"""

from collections.abc import AsyncIterator
from typing import NamedTuple
from urllib.parse import unquote

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, Event, PingAckReceived, ResponseReceived, StreamEnded, StreamReset, TrailersReceived

from coordd.messages.check import CheckSpec
from coordd_agent.checks.network import Network, Stream
from coordd_agent.checks.schedule import Outcome

SERVING = 1
STATUSES = ("UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN")
_CODES = {"5": "NotFound", "7": "PermissionDenied", "12": "Unimplemented", "14": "Unavailable", "16": "Unauthenticated"}
_ALPN = "h2"
_HEADER_BYTES = 9
_MAX_BYTES = 16_384
"""Largest frame that the server may send, without its header."""
_MAX_FRAMES, _MAX_TOTAL_BYTES = 256, 128 * 1024
"""Limits for all that a server sends during one check. A response needs about six frames."""
_GOAWAY, _CONTINUATION = 7, 9


async def h2ping(spec: CheckSpec, network: Network) -> Outcome:
    """Send a PING frame, which the server must answer."""
    async with network.connect_to(spec.h2ping, spec, _ALPN) as stream:
        connection = _open_http2()
        connection.ping(b"checking")
        async for event in events(connection, stream):
            if isinstance(event, PingAckReceived):
                break
    return Outcome("passing", "HTTP2 ping was successful")


class _Http2Response(NamedTuple):
    headers: dict[str, str]
    """The headers and trailers."""
    data: bytes


async def grpc(spec: CheckSpec, network: Network) -> Outcome:
    """Call the standard gRPC health service, which must report SERVING."""
    target, _, service = spec.grpc.partition("/")
    async with network.connect_to(target, spec, _ALPN) as stream:
        response = await _call(stream, target, "https" if spec.tls else "http", service)
    if response.headers.get(":status") != "200":
        return Outcome("critical", f"gRPC check {spec.grpc}: HTTP status {response.headers.get(':status')}")
    code = response.headers.get("grpc-status", "2")
    if code != "0":
        reason = unquote(response.headers.get("grpc-message", ""))
        text = f"gRPC check {spec.grpc}: rpc error: code = {_CODES.get(code, code)} desc = {reason}"
        return Outcome("critical", text)
    status = _status(response.data)
    if status == SERVING:
        return Outcome("passing", f"gRPC check {spec.grpc}: success")
    return Outcome("critical", f"gRPC check {spec.grpc}: {STATUSES[status] if status < len(STATUSES) else status}")


async def _call(stream: Stream, authority: str, scheme: str, service: str) -> _Http2Response:
    connection = _open_http2()
    call = connection.get_next_available_stream_id()
    request = {
        ":method": "POST",
        ":scheme": scheme,
        ":authority": authority,
        ":path": "/grpc.health.v1.Health/Check",
        "content-type": "application/grpc",
        "te": "trailers",
        "user-agent": "coordd-agent health check",
    }
    connection.send_headers(call, list(request.items()))
    connection.send_data(call, _framed(_request(service)), end_stream=True)
    headers: dict[str, str] = {}
    data = b""
    async for event in events(connection, stream, call):
        if isinstance(event, ResponseReceived | TrailersReceived):
            headers |= {str(name): str(value) for name, value in event.headers}
        elif isinstance(event, DataReceived):
            # The size is limited: this side never allows more than HTTP/2's first flow-control window.
            data += event.data
        elif isinstance(event, StreamReset):
            raise ConnectionError(f"the server reset the call: error {event.error_code}")
        elif isinstance(event, StreamEnded):
            break
    return _Http2Response(headers, data)


def _framed(message: bytes) -> bytes:
    """Add gRPC's length prefix to an uncompressed message."""
    return b"\0" + len(message).to_bytes(4, "big") + message


def _request(service: str) -> bytes:
    """Encode a HealthCheckRequest. Its field 1 is the name of the service."""
    name = service.encode()
    return b"\x0a" + _varint(len(name)) + name if name else b""


def _varint(number: int) -> bytes:
    low, high = number & 0x7F, number >> 7
    return bytes([low | 0x80]) + _varint(high) if high else bytes([low])


def _status(data: bytes) -> int:
    """Decode a HealthCheckResponse: its field 1, or 0 if that is missing. Raises: ValueError."""
    message = data[5:]
    if not message:
        return 0
    if len(message) != 2 or message[0] != 0x08:
        raise ValueError(f"invalid gRPC health response: {data[:100]!r}")
    return message[1]


def _open_http2() -> H2Connection:
    connection = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
    connection.initiate_connection()
    return connection


async def events(connection: H2Connection, stream: Stream, call: int = 0) -> AsyncIterator[Event]:
    """Send pending data, and yield incoming events. `call` is the HTTP/2 stream on which a response
    is expected, or 0. Raises: OSError, h2.exceptions.H2Error."""
    buffer, closed = b"", "the connection was closed"
    frames = total = 0
    while True:
        stream.writer.write(connection.data_to_send())
        received = await stream.reader.read(65536)
        if not received:
            raise ConnectionError(closed)
        buffer += received
        while len(buffer) >= (size := _size_of_first(buffer)):
            frame, buffer = buffer[:size], buffer[size:]
            frames, total = frames + 1, total + size
            if frames > _MAX_FRAMES or total > _MAX_TOTAL_BYTES:
                raise ConnectionError(f"the response exceeds {_MAX_FRAMES} frames or {_MAX_TOTAL_BYTES // 1024} KiB")
            if frame[3] != _GOAWAY:
                for event in connection.receive_data(_as_unknown(frame) if frame[3] > _CONTINUATION else frame):
                    yield event
                continue
            last, error = (int.from_bytes(frame[at : at + 4]) for at in (_HEADER_BYTES, _HEADER_BYTES + 4))
            closed = f"the server ended the connection: error {error}"
            if last & 0x7FFF_FFFF < call:
                raise ConnectionError(closed)


def _as_unknown(frame: bytes) -> bytes:
    """Change the type of an extension frame, so that h2 ignores it. h2 raises KeyError for ORIGIN (RFC 8336)."""
    return frame[:3] + b"\xff" + frame[4:]


def _size_of_first(data: bytes) -> int:
    """Return the size of the first frame. Raises: ConnectionError if it is too large."""
    if len(data) < _HEADER_BYTES:
        return _HEADER_BYTES
    length = int.from_bytes(data[:3])
    if length > _MAX_BYTES:
        raise ConnectionError(f"the server sent a frame of {length} bytes: not HTTP/2, or above the size limit")
    return _HEADER_BYTES + length
