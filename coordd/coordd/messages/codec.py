"""Encodes and decodes messages, and validates all fields. Every peer must keep to the size limits."""

from typing import Protocol

import msgspec

from coordd import limits
from coordd.errors import InvalidError, TransportError
from coordd.messages import levels
from coordd.messages.client import PROTOCOL_VERSION, PUSHED, Body, Error, Reply, ReplyBody, Request
from coordd.messages.datacenter import Elsewhere
from coordd.messages.decoders import LazyDecoder
from coordd.messages.entry import UNREADABLE
from coordd.messages.query import QueryResult
from coordd.messages.reasons import UNREADABLE_REQUEST, reply_of
lazy from coordd.messages.peer import Envelope, PeerMessage

PEER_VERSION = 1
MAX_FRAME_BYTES = 8 * 1024 * 1024
"""Largest frame on any socket (ZeroMQ's MAXMSGSIZE). Appends and snapshot chunks are far smaller."""
MAX_RESPONSE_BYTES = MAX_FRAME_BYTES - (32 << 10)
"""The room for items in a response. The rest is for the cursor and the envelopes of relays."""
MAX_LARGE_VALUE_BYTES = limits.ETCD_VALUE.size
"""Largest value that may be written with etcd's semantics: the size of etcd's largest request."""
MAX_COMMAND_BYTES = limits.NATIVE_COMMAND.size
MAX_VALUE_BYTES = limits.KV_VALUE.size
"""Largest value of a key, as in Consul."""
_MAX_CAUSE = 200
"""The decoder's error may quote a string of the request."""


class _RequestHeader(msgspec.Struct, frozen=True, array_like=True):
    """The first fields of a `Request`."""

    version: int
    id: int


class _Versioned(Protocol):
    @property
    def version(self) -> int: ...


_encoder = msgspec.msgpack.Encoder()
_envelope: LazyDecoder[Envelope] = LazyDecoder(lambda: Envelope)
_request: LazyDecoder[Request] = LazyDecoder(lambda: Request)
_body: LazyDecoder[Body] = LazyDecoder(lambda: Body)
_request_header: LazyDecoder[_RequestHeader] = LazyDecoder(lambda: _RequestHeader)
_reply: LazyDecoder[Reply] = LazyDecoder(lambda: Reply)
_reply_body: LazyDecoder[ReplyBody] = LazyDecoder(lambda: ReplyBody)


def encode_peer(cluster_id: str, message: PeerMessage) -> bytes:
    return _encoder.encode(Envelope(PEER_VERSION, cluster_id, message))


def decode_peer(frame: bytes | memoryview) -> Envelope:
    """Decode a message from a peer. Raises: TransportError if it is malformed or has another
    protocol version."""
    try:
        envelope = _envelope.decode(frame)
    except UNREADABLE as error:
        raise TransportError(f"unreadable message from a server: {error}") from error
    if envelope.version != PEER_VERSION:
        raise TransportError(f"message of protocol version {envelope.version}, this server speaks {PEER_VERSION}")
    return envelope


def encode_request(request: Request) -> bytes:
    return _encoder.encode(request)


def decode_request(frame: bytes | memoryview) -> Request:
    """Decode a request. Raises: TransportError if it can't be read or has another version."""
    return decode_request_with(_request, frame)


def decode_request_with[R: _Versioned](decoder: LazyDecoder[R], frame: bytes | memoryview) -> R:
    """Decode a request of the decoder's type. Raises: as `decode_request`."""
    try:
        request = decoder.decode(frame)
    except UNREADABLE as error:
        raise TransportError(f"unreadable request: {error}") from error
    if request.version != PROTOCOL_VERSION:
        raise TransportError(f"request of protocol version {request.version}, this side speaks {PROTOCOL_VERSION}")
    return request


def wrap_for_forwarding(datacenter: str, body: Body, service: str = "", prepared: str = "") -> Elsewhere:
    """Wrap a request body for forwarding to a remote datacenter."""
    return Elsewhere(datacenter, msgspec.Raw(_encoder.encode(body)), service, prepared)


def unwrap_forwarded(request: Elsewhere) -> Body | None:
    """Return the body of a forwarded request, or None if it is malformed or itself forwarded: only
    one hop is allowed."""
    try:
        body = decode_body(request.body)
    except TransportError:
        return None
    return None if isinstance(body, Elsewhere) else body


def decode_body(encoded: msgspec.Raw) -> Body:
    """Decode the body of a request. Raises: TransportError."""
    try:
        return _body.decode(encoded)
    except UNREADABLE as error:
        raise TransportError(f"unreadable request: {error}") from error


def request_id(frame: bytes) -> int:
    """Return the id of a request without decoding the whole request. Raises: TransportError."""
    try:
        return _request_header.decode(frame).id
    except UNREADABLE as error:
        raise TransportError(f"unreadable request: {error}") from error


def unreadable_reply(frame: bytes, error: TransportError, receiver: str) -> Reply | None:
    """Return the reply to a request that can't be decoded, or None if the frame has no request id."""
    try:
        request = request_id(frame)
    except TransportError:
        return None
    return None if request == PUSHED else Reply(request, unreadable_error(error, receiver))


def unreadable_error(error: TransportError, receiver: str) -> Error:
    """Return the error for a request that `receiver`, such as "agent", can't decode."""
    text = f"{str(error)[:_MAX_CAUSE]}; if the {receiver} is older than this program, upgrade it first"
    return reply_of(InvalidError(text, reason=UNREADABLE_REQUEST))


def encode_value(value: QueryResult) -> bytes:
    """Encode a result for use as the value of a reply."""
    return _encoder.encode(value)


def encode_reply(reply: Reply) -> bytes:
    """Encode a reply with this version's level."""
    return _encoder.encode((reply.id, reply.body, levels.SUPPORTED))


def encode_size_error(request: int, size: int) -> bytes:
    """Return the reply that replaces a frame above `MAX_FRAME_BYTES`, for which the receiver would disconnect."""
    error = InvalidError(f"the response has {size} bytes, the limit is {MAX_FRAME_BYTES}: request less data")
    return encode_reply(Reply(request, reply_of(error)))


def decode_reply(frame: bytes | memoryview) -> Reply:
    """Decode a reply. Raises: TransportError if it can't be read."""
    try:
        return _reply.decode(frame)
    except UNREADABLE as error:
        raise TransportError(f"unreadable reply: {error}") from error


def decode_reply_body(encoded: msgspec.Raw) -> ReplyBody:
    """Decode the body of a reply. Raises: TransportError."""
    try:
        return _reply_body.decode(encoded)
    except UNREADABLE as error:
        raise TransportError(f"unreadable reply: {error}") from error
