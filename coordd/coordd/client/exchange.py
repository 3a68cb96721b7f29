"""In-flight calls: server selection, retries and outcomes. No I/O.

Every call completes by its deadline, with a reply or with an error that says whether the request
may have taken effect. Each attempt has one of four outcomes:

- **A result or a permanent error** completes the call. After such an error, a write still waits for
  its other attempts at responsive servers, because they determine whether it took effect.
- **Rejected without effect** (`not-leader`, `no-leader`, `busy`, `timed-out`): retry with a backoff
  of 20 to 250 ms, or immediately if the reply names a leader that was not tried yet.
- **No reply** after `Call.patience` seconds: hedge to another server, and accept the first reply. A
  write without a sequence number is never hedged.
- **Connection lost**: retry on another server. A write without a sequence number fails with
  OutcomeUnknownError instead, because it may have taken effect.

**Deduplicated writes** (`sequencing.py`) keep their sequence number across attempts, so the servers
apply them once. The servers may report that the client's registration has expired. A write that was
sent only once then had no effect, and is retried under a new registration. Otherwise an earlier
attempt may have taken effect, and the call fails with OutcomeUnknownError.

**Write batches** (`messages/write_batch.py`) only change how attempts are encoded. Each write remains
a call with its own attempts, so a retry can go to a server that does not read batches.
"""

import heapq
import itertools
import random
from collections.abc import Set

import msgspec

from coordd.client.calls import Call, Policy, retry_delay
from coordd.client.sequencing import Numbering
from coordd.client.servers import ServerList
from coordd.errors import (
    BusyError,
    NoAnswerError,
    NoLeaderError,
    NotLeaderError,
    OutcomeUnknownError,
    RequestError,
    TimedOutError,
    request_error,
)
from coordd.messages import write_batch
from coordd.messages.client import (
    PROTOCOL_VERSION,
    AgentBeat,
    BatchResults,
    Body,
    Error,
    Read,
    ReplyBody,
    Request,
    Write,
    Written,
)
from coordd.messages.codec import encode_request, wrap_for_forwarding
from coordd.messages.command import Failure
from coordd.messages.join import NOT_A_CLIENT_PORT
from coordd.messages.write_batch import BatchedWrite, WriteBatch, encode_batch

_MAYBE_APPLIED = "; the write may or may not have taken effect"
_LOST = "the connection was lost before the response arrived"


class Send(msgspec.Struct, frozen=True):
    """A frame for a server. If the shell can't send it, it calls `not_sent(request)`."""

    server: str
    request: int
    frame: bytes


class _Outgoing(msgspec.Struct, frozen=True):
    server: str
    request: int
    body: Body
    token: str
    deadline: float
    call: Call | None


def _group_writes(outgoing: list[_Outgoing]) -> list[list[_Outgoing]]:
    """Group the deduplicated writes that can share a batch. Any other message is a group of its own,
    and the attempts of finished calls are left out. The order stays, except that a write may
    overtake reads."""
    groups: list[list[_Outgoing]] = []
    batch: list[_Outgoing] = []
    shared, room = None, 0
    for item in outgoing:
        body, call = item.body, item.call
        if call is not None and call.finished:
            continue
        if call is None or not call.number or call.datacenter or type(body) is not Write:
            groups.append([item])
            if type(body) is not Read:
                shared = None
            continue
        size = len(body.command) + write_batch.WRITE_HEADER_BYTES
        key = item.server, item.token, call.client
        if key != shared or size > room or len(batch) == write_batch.MAX_WRITES:
            batch, shared = [], key
            room = write_batch.MAX_FRAME_BYTES - write_batch.HEADER_BYTES - len(item.token.encode())
            groups.append(batch)
        batch.append(item)
        room -= size
    return groups


class Exchange:
    """All in-flight calls. `now` is in seconds of a monotonic clock."""

    def __init__(self, servers: ServerList, numbering: Numbering, rng: random.Random) -> None:
        self._servers = servers
        self._numbering = numbering
        self._rng = rng
        self._requests = itertools.count(1)
        self._attempts: dict[int, Call] = {}
        self._parked: dict[Call, None] = {}
        """Calls that wait for a connection, in the order in which they came."""
        self._timers: list[tuple[float, int, Call, int]] = []
        """A heap of (time, order, call, request id or 0). Every open call has a timer at or before its
        deadline, or is in `_untimed`. Most calls only ever need the timer of their first attempt."""
        self._untimed: dict[Call, None] = {}
        self._timer_order = itertools.count()
        self._outgoing: list[_Outgoing] = []
        self._completed: list[tuple[Call, ReplyBody | RequestError]] = []
        self.open = 0
        """Number of calls that have not ended."""
        self._last_refusal: RequestError | None = None
        self._last_leader = ""
        """The server that last answered a request that only a leader answers."""
        self.list_wanted = False
        """Whether to refresh the server list, because a leader's address or key is unknown."""
        self.reads_batches: dict[str, bool] = {}
        """Whether a server reads write batches, for those that were asked on their present
        connection. After a reconnect, the server may run an older version."""
        self.batches_wanted = ""
        """A server that would have got a write batch, if it were known to read them."""
        self._batched: dict[int, list[_Outgoing]] = {}
        """The attempts in each batch of the last `take_sends`, by `Send.request`."""

    def next_request(self) -> int:
        return next(self._requests)

    def admit(self, call: Call) -> None:
        """Register a call, so that it ends by its deadline. `dispatch` then sends it."""
        self.open += 1
        self._untimed[call] = None

    def try_start_write(self, call: Call, now: float) -> bool:
        """Do what `admit` and `dispatch` do for a new deduplicated write, in fewer steps. Return False,
        having done nothing, unless it can go to the leader at once."""
        server = self._servers.leader
        if server not in self._servers.up or not self._numbering.try_assign(call):
            return False
        request = next(self._requests)
        self.open += 1
        call.attempts[request], call.tries = server, 1
        self._attempts[request] = call
        self._outgoing.append(_Outgoing(server, request, call.body, call.token, call.deadline, call))
        self._at(min(now + call.patience, call.deadline), call, request)
        return True

    def send_message(self, server: str, body: Body, token: str, request: int, deadline: float) -> None:
        """Send a message that is not a call, such as a subscription. The caller handles the
        reply."""
        self._outgoing.append(_Outgoing(server, request, body, token, deadline, None))

    def connected(self, now: float) -> None:
        parked, self._parked = self._parked, {}
        for call in parked:
            call.waiting = False
            self.dispatch(call, now)

    def lost(self, server: str, now: float) -> None:
        """Close all attempts on a disconnected server, and retry their calls on other servers."""
        self.reads_batches.pop(server, None)
        self._forget_leader(server)
        if not self._servers.up:
            self._last_refusal = None
        for request, call in [
            (attempt, call) for attempt, call in self._attempts.items() if call.attempts[attempt] == server
        ]:
            self._close_attempt(request)
            call.doubt = OutcomeUnknownError(_LOST)
            call.avoid = server
            self._after_loss(call, now)

    def blocking_servers(self) -> set[str]:
        """Return the servers at which blocking reads wait."""
        return {call.attempts[request] for request, call in self._blocking_attempts()}

    def move_blocking(self, server: str, now: float) -> None:
        """Send the blocking reads that wait at an unresponsive server to another one too."""
        for request, call in self._blocking_attempts():
            if call.attempts[request] == server:
                self._unanswered(call, request, now)

    def _blocking_attempts(self) -> list[tuple[int, Call]]:
        return [
            (request, call)
            for request, call in self._attempts.items()
            if call.may_block and request not in call.overdue
        ]

    def awaits_once(self, servers: Set[str]) -> bool:
        """Return whether one of these still has to answer a request that must not be repeated."""
        return bool(servers) and any(
            call.policy is Policy.ONCE and call.attempts[request] in servers for request, call in self._attempts.items()
        )

    def not_sent(self, request: int, now: float) -> bool:
        """Try again after a frame was dropped. Returns False if the request belonged to no call."""
        for item in self._batched.pop(request, ())[1:]:
            self.not_sent(item.request, now)
        call = self._close_attempt(request)
        if call is None:
            return False
        call.tries -= 1
        self._retry(call, now)
        return True

    def answered(self, server: str, request: int, body: ReplyBody, now: float) -> bool:
        """Process an answer to an open attempt. Returns False if the request belonged to no call."""
        call = self._attempts.get(request)
        if call is None:
            return False
        self._servers.silent.discard(server)
        if call.attempts[request] == server:
            self._close_attempt(request)
            self._handle_reply(call, body, server, now)
        return True

    def batch_answered(self, server: str, results: BatchResults, now: float) -> None:
        """Process the replies to batched writes. Once `answered` has recorded the server as leader, a
        success only has to complete its call."""
        is_leader = False
        for request, reply in results.replies:
            call = self._attempts.get(request)
            if call is None or call.attempts[request] != server:
                continue
            if is_leader and type(reply.result) is not Failure:
                self.finish(call)
                self._completed.append((call, reply))
            else:
                self.answered(server, request, reply, now)
                is_leader = type(reply.result) is not Failure

    def tick(self, now: float) -> None:
        self._time_deadlines()
        while self._timers and self._timers[0][0] <= now:
            _, _, call, request = heapq.heappop(self._timers)
            if call.finished:
                continue
            if now >= call.deadline:
                self.complete(call, self._deadline_error(call))
            elif request == 0:
                call.waiting = False
                self.dispatch(call, now)
            else:
                self._at(call.deadline, call)
                if request in call.attempts and request not in call.overdue:
                    self._unanswered(call, request, now)

    def _time_deadlines(self) -> None:
        for call in self._untimed:
            self._at(call.deadline, call)
        self._untimed.clear()

    def abandon(self) -> list[Call]:
        """Drop and return all calls."""
        self._time_deadlines()
        calls = list({call: None for _, _, call, _ in self._timers if not call.finished})
        for call in calls:
            self.finish(call)
        return calls

    @property
    def next_deadline(self) -> float | None:
        self._time_deadlines()
        while self._timers and self._timers[0][2].finished:
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else None

    @property
    def has_unsent(self) -> bool:
        return bool(self._outgoing)

    def take_sends(self, now: float) -> list[Send]:
        """Return the frames to send now, in order. Each carries its remaining time budget; a
        deduplicated write also carries the lowest outstanding sequence number."""
        outgoing, self._outgoing, self._batched = self._outgoing, [], {}
        if len(outgoing) < 2:
            return self._encode_each(outgoing, now) if outgoing else []
        sends = []
        for group in _group_writes(outgoing):
            server = group[0].server
            if len(group) > 1 and self.reads_batches.get(server):
                sends.append(self._encode_batch(group, now))
                continue
            if len(group) > 1 and server not in self.reads_batches:
                self.batches_wanted = server
            sends += self._encode_each(group, now)
        return sends

    def _encode_each(self, outgoing: list[_Outgoing], now: float) -> list[Send]:
        sends = []
        for item in outgoing:
            body, call = item.body, item.call
            if call is not None:
                if call.finished:
                    continue
                if call.number and type(body) is Write:
                    body = Write(body.command, call.client, call.number, self._numbering.lowest)
                if call.datacenter:
                    body = wrap_for_forwarding(call.datacenter, body)
            budget = max(1, int((item.deadline - now) * 1000))
            frame = encode_request(Request(PROTOCOL_VERSION, item.request, item.token, budget, body))
            sends.append(Send(item.server, item.request, frame))
        return sends

    def _encode_batch(self, group: list[_Outgoing], now: float) -> Send:
        first, client, writes = group[0], 0, []
        for item in group:
            body, call = item.body, item.call
            assert call is not None
            assert type(body) is Write
            client, budget = call.client, max(1, int((item.deadline - now) * 1000))
            writes.append(BatchedWrite(item.request, budget, call.number, bytes(body.command)))
        self._batched[first.request] = group
        batch = WriteBatch(PROTOCOL_VERSION, first.token, client, self._numbering.lowest, tuple(writes))
        return Send(first.server, first.request, encode_batch(batch))

    def take_completed(self) -> list[tuple[Call, ReplyBody | RequestError]]:
        completed, self._completed = self._completed, []
        return completed

    def dispatch(self, call: Call, now: float) -> None:
        if call.finished or call.waiting:
            return
        if call.policy is Policy.NUMBER and not call.number:
            self._numbering.waiting.setdefault(call)  # `dispatch` is called again once it has a number
            return
        server: str | None = call.server
        if not server:
            server = self._servers.choose(now, leading=not call.any_server, avoid=call.avoid, refusals=call.refusals)
        if server is None or server not in self._servers.up:
            call.waiting = True
            self._parked[call] = None
            return
        request = next(self._requests)
        call.attempts[request] = server
        call.tries += 1
        self._attempts[request] = call
        self._outgoing.append(_Outgoing(server, request, call.body, call.token, call.deadline, call))
        if call.policy is not Policy.ONCE:
            self._at(min(now + call.patience, call.deadline), call, request)
            self._untimed.pop(call, None)

    def send_once(self, call: Call, now: float) -> None:
        self._numbering.finish(call)
        call.policy = Policy.ONCE
        self.dispatch(call, now)

    def _handle_reply(self, call: Call, body: ReplyBody, server: str, now: float) -> None:
        result = body.result if type(body) is Written else None
        if type(body) is Error:
            self._refused(call, request_error(body.code, body.text, body.hint), server, now)
        elif type(result) is Failure and result.code == "unknown-client" and call.policy is Policy.NUMBER:
            self._registration_expired(call)
        else:
            self._last_refusal = None
            self.complete(call, body)
            is_known = server == self._last_leader == self._servers.leader
            if not is_known and not call.any_server and not call.server:
                self._led_by(server, now)

    def _led_by(self, server: str, now: float) -> None:
        """Record that a server replied as leader. Resend to a new leader the requests that are
        pending on the old one, which may be stalled or partitioned."""
        self._servers.leader = server
        if server == self._last_leader:
            return
        self._last_leader = server
        for call in dict.fromkeys(self._attempts.values()):
            movable = call.policy is not Policy.ONCE and not call.server and not call.any_server
            if movable and not call.awaits(server):
                call.avoid = ""
                self.dispatch(call, now)

    def _forget_leader(self, server: str) -> None:
        """Let a server count as a new leader if it is elected again."""
        if self._last_leader == server:
            self._last_leader = ""

    def _refused(self, call: Call, error: RequestError, server: str, now: float) -> None:
        code = error.code
        if code == "unknown-client" and call.policy is Policy.NUMBER:
            self._registration_expired(call)
        elif error.retryable and not error.may_have_taken_effect:
            if self._servers.agent and isinstance(error, NoAnswerError) and isinstance(call.refusal, NoLeaderError):
                # An agent reports "no leader" just before the deadline, so the retry had no time to reach a server.
                error = call.refusal
            # A join port gets requests while a listed server is slow, and its error says nothing about that.
            if error.text != NOT_A_CLIENT_PORT or not self._servers.reaches_listed:
                call.refusal = _more_informative(call.refusal, error)
                if type(call.body) is not AgentBeat:  # its error would mislead the callers of other requests
                    self._last_refusal = _more_informative(self._last_refusal, error)
            call.refusals += 1
            if code == "busy" and call.policy is Policy.NUMBER and not call.attempts and call.doubt is None:
                self._numbering.release(call)
            if code == "not-leader":
                self._redirected(call, error.hint, server, now)
            else:
                if call.any_server or code == "no-leader":
                    call.avoid = server  # another server may have a state, know a leader, or be less busy
                self._retry(call, now)
        elif code == "outcome-unknown" and call.policy is not Policy.ONCE:
            call.doubt = error
            self._retry(call, now)
        elif not call.may_have_taken_effect:
            self.complete(call, error)
        elif not error.may_have_taken_effect and self._expects_outcome(call):
            call.refusal = error
        else:
            # This attempt had no effect, but another one may have had.
            self.complete(call, _unknown(call, error, "a server has not responded"))

    def _expects_outcome(self, call: Call) -> bool:
        """Return whether an open attempt is likely to settle a write's outcome. Waiting for a silent
        server would hold the write's sequence number, and so stall later writes."""
        return call.doubt is None and not self._servers.silent.issuperset(call.attempts.values())

    def _registration_expired(self, call: Call) -> None:
        """Handle a server's report that this client's registration is unknown. If an earlier
        attempt may have taken effect, fail the call: resending it under a new sequence number could
        apply it twice."""
        if call.client == self._numbering.client:
            self._numbering.expired()
        if call.tries > 1 or call.doubt is not None:
            self.complete(call, OutcomeUnknownError("this client's registration has expired"))
        else:
            call.tries = 0
            self._numbering.requeue(call)

    def _redirected(self, call: Call, hint: str, server: str, now: float) -> None:
        """Handle a follower's redirect. Try a newly named leader immediately. Otherwise back off,
        since two servers may redirect to each other."""
        if self._servers.leader == server:
            self._servers.leader = ""
        self._forget_leader(server)
        call.avoid = server
        if hint and hint != server:
            self._servers.named = hint
            if hint not in self._servers.targets or hint in self._servers.rejecting:
                self.list_wanted = True
            elif hint in self._servers.up:
                self._servers.leader = hint
                if call.awaits(hint):
                    return
                if hint not in call.followed:
                    call.followed.add(hint)
                    call.refusals = 1  # the election is over, so pauses begin short again
                    self.dispatch(call, now)
                    return
        self._retry(call, now)

    def _unanswered(self, call: Call, request: int, now: float) -> None:
        """Try another server after an attempt took too long. The attempt stays open, since a late
        answer still counts."""
        server = call.attempts[request]
        self._servers.silent.add(server)
        self._servers.suspect(server, now)
        if call.server:
            self.complete(call, NoAnswerError(f"server {server} did not answer"))
            return
        call.overdue.add(request)
        call.patience *= 2
        call.avoid = server
        self.dispatch(call, now)

    def _after_loss(self, call: Call, now: float) -> None:
        if call.policy is Policy.ONCE:
            self.complete(call, OutcomeUnknownError(_LOST))
        elif call.server:
            self.complete(call, NoAnswerError(f"the connection to {call.server} was lost"))
        else:
            self.dispatch(call, now)

    def _retry(self, call: Call, now: float) -> None:
        if call.finished or call.waiting:
            return
        call.waiting = True
        self._at(now + retry_delay(call.refusals, self._rng), call)

    def _close_attempt(self, request: int) -> Call | None:
        call = self._attempts.pop(request, None)
        if call is not None:
            del call.attempts[request]
        return call

    def _deadline_error(self, call: Call) -> RequestError:
        # A follower has named the leader, which got the request and is still working on it.
        is_at_leader = isinstance(call.refusal, NotLeaderError) and call.refusal.hint in call.attempts.values()
        if call.may_have_taken_effect:
            return _unknown(call, None if is_at_leader else call.refusal, "no response before the deadline")
        if is_at_leader:
            return NoAnswerError("no response from the leader before the deadline")
        # A write that never got a number was not sent. Its error is that of the registration.
        refusal = call.refusal if call.tries else self._last_refusal
        if isinstance(refusal, BusyError | NoLeaderError | TimedOutError):
            return refusal
        if refusal is not None and self._servers.up:
            return NoLeaderError("no leader was elected before the deadline")
        wrong = ", ".join(self._servers.rejecting)
        key_hint = f" (the handshake with {wrong} failed: check the configured public key)" if wrong else ""
        if call.server and call.server not in self._servers.up:
            return NoAnswerError(f"server {call.server} could not be reached, or is not in this cluster{key_hint}")
        if not self._servers.up and self._servers.agent and self._servers.fault:
            return NoAnswerError(
                f"no agent can be reached at {', '.join(self._servers.targets)}: {self._servers.fault}"
            )
        if not self._servers.up:
            targets = ", ".join(self._servers.targets) or self._servers.fault or ", ".join(self._servers.names)
            return NoAnswerError(f"no server could be reached before the deadline: {targets}{key_hint}")
        if self._servers.agent:
            return NoAnswerError(
                "no response from the agent before the deadline; restart it if it is older than this program"
            )
        return NoAnswerError("no response before the deadline")

    def complete(self, call: Call, result: ReplyBody | RequestError) -> None:
        if not call.finished:
            self.finish(call)
            self._completed.append((call, result))

    def finish(self, call: Call) -> None:
        if call.finished:
            return
        call.finished = True
        self._parked.pop(call, None)
        self.open -= 1
        for request in call.attempts:
            del self._attempts[request]
        call.attempts.clear()
        self._numbering.finish(call)

    def _at(self, when: float, call: Call, request: int = 0) -> None:
        heapq.heappush(self._timers, (when, next(self._timer_order), call, request))


def _unknown(call: Call, refusal: RequestError | None, unanswered: str) -> OutcomeUnknownError:
    """Return the error of a call that may have taken effect. `refusal` answered another attempt, and
    `unanswered` is the reason to report if only open attempts are in doubt."""
    uncertainty = call.doubt.text if call.doubt else unanswered
    if _MAYBE_APPLIED in uncertainty:  # an agent's error, which this function has built there
        return OutcomeUnknownError(uncertainty)
    another = f"; another attempt was refused: {refusal.text}" if refusal else ""
    return OutcomeUnknownError(f"{uncertainty}{_MAYBE_APPLIED}{another}")


def _more_informative(known: RequestError | None, new: RequestError) -> RequestError:
    """Return the more informative error: "busy" says more than a follower's redirect."""
    return known if isinstance(known, BusyError) and isinstance(new, NotLeaderError) and new.hint else new
