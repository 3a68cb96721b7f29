"""Check that a remote datacenter's keys can be mirrored before `FollowKeys` makes them read-only
here.

Without the check, keys would become unwritable if both sides mirror each other, or if this cluster
may not read the source.
"""

from collections.abc import Callable

import msgspec

from coordd.errors import (
    BusyError,
    ConflictError,
    CoorddError,
    NoPathError,
    OutcomeUnknownError,
    RequestError,
)
from coordd.messages.client import Error, Read, ReplyBody
from coordd.messages.codec import decode_reply_body
from coordd.messages.mirror import CopiedTo, FollowKeys, ReadCopy
from coordd.messages.reasons import error_of

Reply = ReplyBody | msgspec.Raw
Forward = Callable[[str, Read, Callable[[Reply], None]], None]
"""Sends a request to a remote datacenter with this cluster's token. Raises: RequestError."""


def check_source(command: FollowKeys, forward: Forward, done: Callable[[RequestError | None], None]) -> None:
    """Request the mirror's first chunk, and call back with the error that prevents mirroring, or
    None. Raises: RequestError."""
    request = Read(ReadCopy(command.prefix, CopiedTo()))
    forward(command.source, request, lambda reply: done(_error_of(command.source, reply)))


def _error_of(source: str, reply: Reply) -> RequestError | None:
    try:
        body = decode_reply_body(reply) if isinstance(reply, msgspec.Raw) else reply
    except CoorddError as error:
        return ConflictError(f"{source} sent an unreadable response: {error}")
    if not isinstance(body, Error):
        return None
    refusal = error_of(body)
    if isinstance(refusal, NoPathError | OutcomeUnknownError):
        return NoPathError(f"{source} can't be reached, so nothing was changed: {body.text}")
    if refusal.retryable:
        return BusyError(f"{source} is temporarily unavailable: {body.text}")
    return ConflictError(f"{source} can't be mirrored, so nothing was changed: {body.text}")
