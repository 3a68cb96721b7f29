"""The lane for session renewals: etcd's leases, Consul's sessions and the library's.

A renewal that reaches the agent in time keeps its session, whatever other clients read or write:

- All waiting renewals go to the leader in one request, each session once per token. The leader
  authorizes each token, and handles the request ahead of reads and writes.
- No read precedes a renewal. The reply has the TTL, and optionally the session's details.
- The lane has its own quota. Each token has a share of it, and tokens take turns in a batch.
- A renewal joins an identical one only while that is unsent, so a TTL never counts from before the
  caller's request.

An idle lane sends a renewal at once. Renewals accumulate while `_MAX_IN_FLIGHT` requests are
unanswered, so batches grow with the leader's response time.

A denied renewal takes another round trip. It leaves the lane: the caller repeats it as an ordinary
request, which waits until the leader's state is sure to include the token.
"""

import asyncio
import math
import time
from dataclasses import dataclass, field
from typing import NamedTuple

from coordd.backoff import time_to_work
from coordd.client import request_types
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError, DeniedError, NoAnswerError, NotFoundError, TimedOutError
from coordd.fair_queue import FairQueue
from coordd.messages.client import Renewed, RenewSession, ReplyBody
from coordd.messages.lock import LostLock
from coordd.messages.query import SessionInfo
from coordd.messages.renewal_replies import reply_of
from coordd.messages.renewals import DENIED, MAX_SESSIONS, Renewal, RenewalResult
from coordd.quotas import Held
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.access.quotas import TokenQuota
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.runtime.future import Future, StartTask
from coordd_agent.runtime.internal_errors import to_client_error
from coordd_agent.views.remote import Remote

MAX_RENEWALS = 32_768
"""Sessions that may be queued or in flight. Further renewals wait for a slot."""
_SLOT_BYTES = 256
"""A session takes one slot, and a token one more for each multiple of this size. Longer session ids
are invalid."""
_MAX_TOKEN_BYTES = 4096
_DESCRIBE_WEIGHT = 3
"""A description costs the leader about as much as this many renewals."""
_MAX_IN_FLIGHT = 2
_OVERDUE_S = 1.0
"""After this time a request no longer counts as in flight: it may be waiting for a lost leader."""
_MAX_REQUEST_S = 10.0


class Outcome(NamedTuple):
    reply: ReplyBody | CoorddError | None
    """The reply that the request would get from the leader. None if the caller must send it as an
    ordinary request, because it was denied or does not fit in a batch."""
    described: tuple[SessionInfo, ...] | None = None
    """With `describe`: the session, if the token may read it. None if the leader has not reported on it."""


class _Request(NamedTuple):
    token: str
    sessions: tuple[str, ...]
    describe: bool

    @property
    def weight(self) -> int:
        return len(self.sessions) + len(self.token) // _SLOT_BYTES + _DESCRIBE_WEIGHT * self.describe


@dataclass(slots=True, eq=False)
class _Pending:
    request: _Request
    deadline: float
    held: Held
    outcome: Future[Outcome] = field(default_factory=Future)


class RenewalLane:
    def __init__(self, cluster: ClusterClient, authorizers: Authorizers, start_task: StartTask) -> None:
        self._cluster = cluster
        self._authorizers = authorizers
        self._start_task = start_task
        self._quota = TokenQuota("renewals", MAX_RENEWALS, "renewals", authorizers, _SLOT_BYTES)
        self._unsent: dict[_Request, _Pending] = {}
        self._queue: FairQueue[_Pending] = FairQueue()
        """The unsent renewals by token and `is_backlog`. Tokens that no server has accepted count as
        the token ""."""
        self.answered_at = -math.inf
        """When a leader last answered a batch, in monotonic seconds."""
        self._in_flight: set[object] = set()

    async def renew(self, body: RenewSession, token: str, budget_s: float, *, describe: bool = False) -> Outcome:
        """Renew sessions, and wait for the outcome. Raises: BusyError, TimedOutError."""
        deadline = time.monotonic() + budget_s
        return await outcome_by(deadline, await self.submit(body, token, deadline, describe=describe))

    async def submit(
        self, body: RenewSession, token: str, deadline: float, *, describe: bool = False, is_backlog: bool = False
    ) -> Future[Outcome]:
        """Queue a renewal, and return its future, which may complete after the monotonic `deadline`.
        Waits only if the token has used up its share. With `is_backlog`, the renewal takes turns
        with the token's other renewals instead of delaying them. Raises: BusyError, TimedOutError."""
        request = _Request(token, (body.session, *body.others), describe)
        if body.only_look or body.batch or not _fits(request):
            unhandled: Future[Outcome] = Future()
            unhandled.set_result(Outcome(None))
            return unhandled
        if request not in self._unsent:
            size = _SLOT_BYTES * len(body.others)
            if (held := self._quota.try_acquire(token, size)) is None:
                await self._quota.authenticate(token, size)
                held = await self._quota.wait(token, size, None, deadline - time.monotonic())
            self._enqueue(_Pending(request, deadline, held), is_backlog)
        pending = self._unsent[request]
        pending.deadline = max(pending.deadline, deadline)
        return pending.outcome

    def _enqueue(self, pending: _Pending, is_backlog: bool) -> None:
        token = pending.request.token
        if self._unsent.setdefault(pending.request, pending) is not pending:  # queued during the wait for a slot
            self._quota.release(pending.held)
            return
        party = token if token in self._authorizers.accepted else ""
        self._queue.push(pending, ((party, is_backlog),))
        self._send_soon()

    # --- batches ------------------------------------------------------------------------------------------------------

    def _send_soon(self) -> None:
        if self._unsent and len(self._in_flight) < _MAX_IN_FLIGHT:
            self._in_flight.add(slot := object())
            self._start_task(self._send_batch(slot))

    def _free(self, slot: object) -> None:
        self._in_flight.discard(slot)
        self._send_soon()

    async def _send_batch(self, slot: object) -> None:
        overdue = asyncio.get_running_loop().call_later(_OVERDUE_S, self._free, slot)
        batch = self._take_batch()
        try:
            if batch:
                await self._exchange(batch)
        except Exception as error:
            failure = Outcome(to_client_error(error))
            for pending in batch:
                self._finish(pending, failure)
        finally:
            overdue.cancel()
        self._free(slot)

    def _take_batch(self) -> list[_Pending]:
        """Remove and return renewals, round-robin by token, until a request is full."""
        batch, weight, now = list[_Pending](), 0, time.monotonic()
        while self._unsent:
            if batch and weight + self._queue.peek().request.weight > MAX_SESSIONS:
                break
            pending, _ = self._queue.pop()
            del self._unsent[pending.request]
            if pending.deadline > now:
                batch.append(pending)
                weight += pending.request.weight
            else:
                self._finish(pending, Outcome(TimedOutError("deadline exceeded while waiting for earlier renewals")))
        return batch

    async def _exchange(self, batch: list[_Pending]) -> None:
        """Send a batch, and finish its renewals. Raises: CoorddError."""
        parts = _parts([pending.request for pending in batch])
        timeout_s = _timeout_s(max(pending.deadline for pending in batch))
        try:
            reply = request_types.expect(await self._cluster.ask(self._request(parts, timeout_s)), Renewed)
        except NotFoundError, DeniedError:  # an error of the whole batch says nothing about a caller's session
            reply = None
        self.answered_at = time.monotonic()
        if reply is None:
            for pending in batch:
                self._finish(pending, Outcome(None))
            return
        results = {part.token: _Results(part, result) for part, result in zip(parts, reply.results, strict=True)}
        for part, result in zip(parts, reply.results, strict=True):
            if max(result.ttls_ms) != DENIED:
                self._authorizers.accept(part.token)
        for pending in batch:
            self._finish(pending, results[pending.request.token].outcome(pending.request))

    def _request(self, parts: tuple[Renewal, ...], timeout_s: float) -> ClientRequest[ReplyBody]:
        """Return the request for a batch. Its own token only selects quotas. The agent's token has
        reserved calls in the client, but must not reach another datacenter."""
        body = RenewSession("", batch=parts)
        if not isinstance(self._cluster, Remote):
            return request_types.request(body, timeout_s)
        token = next((part.token for part in parts if part.token in self._authorizers.accepted), "")
        return request_types.relay(body, token, timeout_s)

    def _finish(self, pending: _Pending, outcome: Outcome) -> None:
        if not pending.outcome.here:
            self._quota.release(pending.held)
            pending.outcome.set_result(outcome)


async def outcome_by(deadline: float, outcome: Future[Outcome]) -> Outcome:
    """Wait for a renewal until a monotonic deadline. Raises: NoAnswerError."""
    if outcome.here:
        return await outcome
    try:
        async with asyncio.timeout(deadline - time.monotonic()):
            return await outcome.future()
    except TimeoutError:
        raise NoAnswerError("no response before the deadline") from None


def _timeout_s(deadline: float) -> float:
    """Return the timeout of a request. It expires just before its caller's deadline, so that the
    caller gets the reason."""
    return max(0.001, min(_MAX_REQUEST_S, time_to_work(deadline - time.monotonic(), maximum=0.1)))


def _fits(request: _Request) -> bool:
    """Return whether a request can't make the server reject the whole batch."""
    if len(request.sessions) > MAX_SESSIONS or len(request.token) > _MAX_TOKEN_BYTES or not request.token.isascii():
        return False
    return all(len(session) <= _SLOT_BYTES and session.isascii() for session in request.sessions)


def _parts(requests: list[_Request]) -> tuple[Renewal, ...]:
    """Merge requests by token, each session once."""
    by_token: dict[str, dict[str, bool]] = {}
    for request in requests:
        sessions = by_token.setdefault(request.token, {})
        for session in request.sessions:
            sessions[session] = sessions.get(session, False) or request.describe
    return tuple(
        Renewal(token, tuple(sessions), tuple(session for session, describe in sessions.items() if describe))
        for token, sessions in by_token.items()
    )


class _Results:
    """The result of one part of a batch, by session."""

    def __init__(self, part: Renewal, result: RenewalResult) -> None:
        self._ttls_ms = dict(zip(part.sessions, result.ttls_ms, strict=True))
        self._described = {info.id: (info,) for info in result.described}
        self._lost: dict[str, list[LostLock]] = {}
        for lock in result.lost:
            self._lost.setdefault(lock.session, []).append(lock)

    def outcome(self, request: _Request) -> Outcome:
        sessions = request.sessions
        ttls_ms = tuple(self._ttls_ms[session] for session in sessions)
        if DENIED in ttls_ms:
            return Outcome(None)
        lost = tuple(lock for session in sessions for lock in self._lost.get(session, ()))
        return Outcome(reply_of(sessions, RenewalResult(ttls_ms, lost)), self._described.get(sessions[0], ()))
