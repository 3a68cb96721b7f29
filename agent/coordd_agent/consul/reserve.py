"""Which requests may use the connections beyond the limits without a management token.

A lock's waiters can fill a host's connections with blocking queries. The holder must still renew and
release the lock, and a waiter without a connection must still learn that the lock is now its own.

A background query, such as the session watch of `coordctl lock`, never uses those connections.
"""

import msgspec

from coordd.errors import TransportError
from coordd.messages.client import Read, RenewSession, Write
from coordd.messages.codec import unwrap_forwarded
from coordd.messages.command import DestroySession, command_decoder
from coordd.messages.datacenter import Elsewhere
from coordd.messages.local import decode_local_request
from coordd.messages.lock import AcquireLocks, ListSessionLocks, ReleaseLocks
from coordd_agent.httpserver.paths import NATIVE_PATH
from coordd_agent.httpserver.request import Incoming

MAX_CONCURRENT = {"renew": 16, "release": 8, "acquire": 8}
"""Together these leave half of the reserve to management tokens."""
_MAX_BODY_BYTES = 32 * 1024
"""Enough for a client's largest batch of renewals."""
_MAX_BACKGROUND_BYTES = 1024
_BACKGROUND_TAG = msgspec.msgpack.encode(ListSessionLocks.__struct_config__.tag)
_NATIVE_PATH = NATIVE_PATH.encode()
_BY_PATH = {b"/v1/session/renew": "renew", b"/v1/session/destroy": "release"}
_BY_TYPE: dict[type, str] = {
    RenewSession: "renew",
    ReleaseLocks: "release",
    DestroySession: "release",
    AcquireLocks: "acquire",
    ListSessionLocks: "acquire",
}


def classify(incoming: Incoming) -> str | None:
    """Return the request's key in `MAX_CONCURRENT`, or None if it may not use the reserve."""
    if len(incoming.body) > _MAX_BODY_BYTES:
        return None
    if incoming.path != _NATIVE_PATH:
        return _BY_PATH.get(incoming.path.rpartition(b"/")[0])
    body = _decode(incoming)
    return _BY_TYPE.get(type(body.query if isinstance(body, Read) and not body.waits and body.seen is None else body))


def is_background(incoming: Incoming) -> bool:
    """Return whether the request is a query that must yield to all others at a limit."""
    if incoming.path != _NATIVE_PATH or len(incoming.body) > _MAX_BACKGROUND_BYTES:
        return False
    body = _decode(incoming) if _BACKGROUND_TAG in incoming.body else None  # spares other requests a second decoding
    return isinstance(body, Read) and isinstance(body.query, ListSessionLocks) and body.query.background


def _decode(incoming: Incoming) -> object:
    """Return the message or command in a native request, or None if it is unreadable."""
    try:
        body: object = decode_local_request(incoming.body).body
        if isinstance(body, Elsewhere):
            body = unwrap_forwarded(body)
        if isinstance(body, Write):
            body = command_decoder.decode(body.command)
    except TransportError, msgspec.DecodeError, ValueError, RecursionError:
        return None
    return body
