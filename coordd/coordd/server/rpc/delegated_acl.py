"""Token resolution for Raft groups, whose own state has no tokens.

A group's server is a child of the root cluster's server on the same host, and queries it over a
pipe:

    Read(ResolveToken(), "stale")         resolve a token in the parent's local state
    Read(ResolveToken(), "consistent")    the same before a denial: that state may lack a new policy

A result is cached for `KEPT_S`, and refreshed after half that time while in use. Requests
wait here for about a millisecond until their token is resolved. On a timeout they are redirected to
another server, and this server transfers leadership (`root_link.py`).

Waiting requests have a byte quota per connection, and one for all tokens not previously seen as
valid. At most `_MAX_IN_FLIGHT` lookups are in flight, so unauthenticated clients can't overload the root
cluster with invalid tokens. Connections are served round-robin.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from coordd.access.authorizer import Authorizer
from coordd.access.cache import AuthorizerCache, with_known
from coordd.access.policy import string_size
from coordd.errors import CoorddError, DeniedError, NoLeaderError
from coordd.fair_queue import FairQueue
from coordd.lru import LruCache
from coordd.messages.client import PROTOCOL_VERSION, Error, Read, ReadResult, ReplyBody, Request
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.query import ResolveToken, TokenRules
from coordd.quotas import Caller, Quota, Share
from coordd.transport.pipe import Pipe

REPORT_MARKER = b"\xc1"
"""Starts the pipe's frames that are not lookups (`groups/pipe_messages.py`). MessagePack never uses this byte."""
KEPT_S = 5.0
_RENEWED_AFTER_S = KEPT_S / 2
_FAILED_LOOKUP_S = 0.5
"""How long an invalid token or a timed-out lookup is cached."""
_ANSWER_S = 5.0
"""How long requests wait for an answer."""
_OLDEST_STATE_MS = 3_600_000
"""How long a partitioned server keeps resolving tokens. Until it has heard from a leader it
resolves none: its state may predate the enabling of ACLs."""
_MAX_FAILED_BYTES, _FAILED_LOOKUP_BYTES = 512 * 1024, 448
_MAX_IN_FLIGHT = 64
_MAX_WAITING_BYTES, _MIN_BYTES = 32 * 1024 * 1024, 1_024
_OF_CONNECTION = Share(1 / 16, "over this connection")
"""Enough for the largest frame. A request that is larger in memory takes the whole quota."""
_OF_UNKNOWN = Share(1 / 2, "with unresolved tokens")

Then = Callable[[], None]
"""Called when a token is resolved, or the lookup has timed out."""


class _FailedLookup(NamedTuple):
    at: float
    is_known: bool
    """True if there is no such token, False if the lookup timed out."""


class _LookupKey(NamedTuple):
    connection: bytes
    token: str
    linearizable: bool
    """Whether the lookup must be linearizable."""


class _PendingLookup(NamedTuple):
    at: float
    waiting: list[tuple[Caller, int, Then]]
    """The caller, size and callback of each waiting request."""
    known: dict[str, str]
    """The large policies that the parent need not send, by their digests."""


class DelegatedAcl:
    """A Raft group server's cache of the root cluster's token permissions."""

    def __init__(self, pipe: Pipe, clock: Callable[[], float]) -> None:
        """Initialize. `pipe` is connected to the root cluster's server."""
        self.pipe = pipe
        self.on_report: Callable[[bytes], None] = lambda frame: None
        """Called with each of the parent's reports."""
        self.is_denial_final = False
        """Whether a denial is final. True only while resuming requests that waited for a
        linearizable lookup."""
        self.clock = clock
        self._valid = AuthorizerCache()
        self._failed = LruCache[str, _FailedLookup](
            _MAX_FAILED_BYTES, lambda token, _: _FAILED_LOOKUP_BYTES + string_size(token)
        )
        """Cached results for invalid tokens, kept apart so that they can't evict valid ones."""
        self._queue: FairQueue[_LookupKey] = FairQueue()
        self._unsent: dict[_LookupKey, _PendingLookup] = {}
        """The queued lookups. Only these are shared between requests, because a lookup
        in flight may be too stale for a new request."""
        self._in_flight: dict[int, tuple[_LookupKey, _PendingLookup]] = {}
        self._number = 0
        self._heard_at = clock()
        self._quota = Quota(_MAX_WAITING_BYTES, "bytes in requests that wait for token resolution")

    @property
    def is_silent(self) -> bool:
        """Return whether the parent has been silent for so long that cached permissions have
        expired."""
        return self.clock() - self._heard_at > KEPT_S

    def of(self, token: str) -> tuple[str, Authorizer] | None:
        """Return a token's accessor and authorizer, or None if there is no such token. Raises:
        NoLeaderError if the token is not resolved."""
        valid, failed = self._valid.get(token), self._failed.entries.get(token)
        # The request may have waited for something else since its token was resolved.
        oldest = self.clock() - KEPT_S - _ANSWER_S
        if valid is not None and valid.resolved_at >= oldest:
            return valid.rules.accessor, valid.authorizer
        if valid is None and failed is not None and failed.is_known and failed.at >= oldest:
            return None
        raise unresolved_token_error()

    def rules(self, token: str) -> TokenRules:
        """Return the cached rules of a valid token."""
        valid = self._valid.get(token)
        assert valid is not None
        return valid.rules

    def knows(self, token: str, connection: bytes = b"", then: Then | None = None, size: int = 0) -> bool:
        """Return whether a request of this `size` can proceed. If not, `then` is called later.
        Raises: BusyError."""
        now, valid = self.clock(), self._valid.get(token)
        if valid is not None and now - valid.resolved_at <= KEPT_S:
            if now - valid.resolved_at > _RENEWED_AFTER_S:
                self.ask(token, linearizable=False)
            return True
        failed = self._failed.entries.get(token)
        if failed is not None and now - failed.at <= _FAILED_LOOKUP_S:
            return True
        self.ask(token, connection, then, size, linearizable=False)
        return False

    def ask(
        self, token: str, connection: bytes = b"", then: Then | None = None, size: int = 0, *, linearizable: bool = True
    ) -> None:
        """Look up a token's permissions, then call `then`. Raises: BusyError."""
        caller: Caller = ((_OF_CONNECTION, connection),)
        if then is not None:
            caller += () if token and self._valid.get(token) else ((_OF_UNKNOWN, ""),)
            size = min(max(size, _MIN_BYTES), int(_OF_CONNECTION.part * _MAX_WAITING_BYTES))
            self._quota.acquire(caller, size)
        key = _LookupKey(connection, token, linearizable)
        self._queue.push(key, (connection,))
        lookup = self._unsent.setdefault(key, _PendingLookup(self.clock(), [], {}))
        if then is not None:
            lookup.waiting.append((caller, size, then))
        self._send()

    def receive(self) -> None:
        """Handle the parent's replies. Call this when the pipe is readable."""
        for frame in self.pipe.receive():
            if frame.startswith(REPORT_MARKER):
                self.on_report(frame[1:])
                continue
            reply = decode_reply(frame)
            if (in_flight := self._in_flight.pop(reply.id, None)) is not None:
                self._answered(*in_flight, reply.body)
        self._send()

    def tick(self) -> None:
        """Time out overdue lookups."""
        self.knows("")  # so `is_silent` is known without requests, too
        late = self.clock() - _ANSWER_S
        for number in [number for number, (_, lookup) in self._in_flight.items() if lookup.at <= late]:
            self._answered(*self._in_flight.pop(number), None)
        overdue = [key for key, lookup in self._unsent.items() if lookup.at <= late]
        for key, lookup in [self._dequeue(key) for key in overdue]:  # all at once, because callbacks may send
            self._answered(key, lookup, None)
        self._send()

    def _dequeue(self, key: _LookupKey) -> tuple[_LookupKey, _PendingLookup]:
        self._queue.discard(key)
        return key, self._unsent.pop(key)

    def _send(self) -> None:
        """Send queued lookups, up to the in-flight limit."""
        self.pipe.flush()
        while self._unsent and len(self._in_flight) < _MAX_IN_FLIGHT:
            key = self._queue.peek()
            self._queue.charge((key.connection,))  # even if the pipe has no room for this lookup
            known = self._unsent[key].known
            self._number += 1
            if (valid := self._valid.get(key.token)) is not None:
                known.update((policy.digest, policy.text) for policy in valid.authorizer.large_policies)
            query = ResolveToken(known=tuple(known))
            body = Read(query, "consistent" if key.linearizable else "stale", _OLDEST_STATE_MS)
            request = Request(PROTOCOL_VERSION, self._number, key.token, int(1000 * _ANSWER_S), body)
            if not self.pipe.send(encode_request(request)):
                return
            self._in_flight[self._number] = self._dequeue(key)

    def _answered(self, key: _LookupKey, lookup: _PendingLookup, body: ReplyBody | None) -> None:
        """Handle a reply (None for a timeout), and resume the waiting requests."""
        token, now = key.token, self.clock()
        is_valid = self._store_valid(token, body, lookup.known, now)
        is_missing = isinstance(body, Error) and body.code == DeniedError.code
        if is_valid or is_missing:
            self._heard_at = now
        if is_missing:
            self._valid.remove(token)
        if not is_valid:
            self._failed.put(token, _FailedLookup(now, is_missing))
        self.is_denial_final = is_missing or (is_valid and key.linearizable)
        for caller, size, then in lookup.waiting:
            self._quota.release(caller, size)
            then()
        self.is_denial_final = False

    def _store_valid(self, token: str, body: ReplyBody | None, known: dict[str, str], now: float) -> bool:
        """Cache the rules in a reply, and return whether there are any."""
        if isinstance(body, ReadResult) and isinstance(body.value, TokenRules):
            with suppress(CoorddError):  # rules that can't be read
                self._valid.put(token, with_known(body.value, known), now)
                self._failed.pop(token)
                return True
        return False


def unresolved_token_error() -> NoLeaderError:
    return NoLeaderError("the root cluster's server on this host did not resolve the token: try another server")
