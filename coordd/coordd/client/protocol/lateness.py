"""Decides what to do about an attempt whose reply is late. No I/O.

A copy of a request helps only if the server or the reply is lost. On a slow link or at a busy server
it adds to the load that delays the first one. So a call waits while data arrives from its server,
even a part of a frame. A quiet server is pinged, so that only one that has failed counts as silent:

    0.0 s   the request is sent
    0.5 s   nothing has arrived: ping
    1.0 s   still nothing: the server is silent, and the call is hedged

A ping can't overtake a large write. Meanwhile pings on the urgent connection count (`lanes.py`).
`paths.py` finds out whether a server that is late but not silent can be reached faster.
"""

import enum
from typing import NamedTuple

from coordd.client.protocol.calls import Call
from coordd.client.protocol.peers import Link
from coordd.client.protocol.uploads import BULK_BYTES, LARGE_BYTES, MEDIUM_BYTES
from coordd.messages.client import AgentBeat, RenewSession, is_urgent

SILENCE_S = 1.0
"""A server that owes a reply and sends nothing for this long is silent."""
QUIET_S = SILENCE_S / 2
RENEWAL_CHECK_S = 0.25
"""A renewal is checked early, because its TTL may be short."""
_OVERTAKEN_S = 3.0
"""How long a request stays late while others are answered that were sent after it became late. A
server drops a reply if its queue for the client is full. A large write is not repeated even then."""


class Action(enum.Enum):
    WAIT = "wait"
    HEDGE = "hedge"
    """The server works, but a copy is cheap and may be answered sooner."""
    FAIL_OVER = "fail over"
    """The server is silent."""


class Verdict(NamedTuple):
    action: Action
    check_at: float
    """When to check again, if the attempt is left alone."""
    needs_ping: bool
    is_congested: bool
    """Whether an urgent request waits behind other data."""


def check(call: Call, request: int, link: Link, now: float) -> Verdict:
    urgent, alive_at = is_urgent(call.body), link.heard_at
    if urgent or link.uploads.explains_silence(link.heard_at, now):
        alive_at = max(alive_at, link.urgent_heard_at)
    silent_at, quiet_at = max(call.late_at, alive_at + SILENCE_S), link.heard_at + QUIET_S
    is_overtaken = link.acknowledged > call.late_request > request and call.late_at + _OVERTAKEN_S <= now
    is_behind_upload = link.heard_at + SILENCE_S <= now
    is_cheap_and_late = (is_overtaken and call.size < LARGE_BYTES) or (is_behind_upload and call.size < MEDIUM_BYTES)
    is_copy_useful = urgent or bool(call.server) or is_cheap_and_late
    action = Action.HEDGE if is_copy_useful and call.late_at <= now else Action.WAIT
    is_busy = link.uploads.bytes >= BULK_BYTES or link.heard_at > now - RENEWAL_CHECK_S
    return Verdict(
        Action.FAIL_OVER if silent_at <= now else action,
        min(at for at in (call.late_at, silent_at, quiet_at, now + _interval(call)) if at > now),
        # Pings for late heartbeats would double the load of a server that a large fleet overloads.
        needs_ping=quiet_at <= now and call.late_at - QUIET_S <= now and type(call.body) is not AgentBeat,
        is_congested=urgent and is_busy and link.acknowledged < request,
    )


def _interval(call: Call) -> float:
    return RENEWAL_CHECK_S if type(call.body) is RenewSession else QUIET_S
