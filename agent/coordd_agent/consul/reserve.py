"""Which requests may use the connections beyond the limits without a management token.

A lock's waiters can fill a host's connections with blocking queries. The holder must still renew and
release the lock, and a waiter without a connection must still learn that the lock is now its own.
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
    if incoming.path != NATIVE_PATH.encode():
        return _BY_PATH.get(incoming.path.rpartition(b"/")[0])
    try:
        body: object = decode_local_request(incoming.body).body
        if isinstance(body, Elsewhere):
            body = unwrap_forwarded(body)
        if isinstance(body, Write):
            body = command_decoder.decode(body.command)
    except (TransportError, msgspec.DecodeError, ValueError, RecursionError):
        return None
    return _BY_TYPE.get(type(body.query if isinstance(body, Read) and not body.waits and body.seen is None else body))
