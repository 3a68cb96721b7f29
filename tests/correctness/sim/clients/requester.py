"""A simulated client's request handling: server selection, timeouts, retries and sequence numbers.

Reads and deduplicated writes are retried on one server after another until one responds, a write always with the
same sequence number. Any other write has an unknown outcome if it gets no response. Several requests can be in
flight.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from coordd.messages.client import PROTOCOL_VERSION, Error, Read, RenewSession, ReplyBody, Request, Write, Written
from coordd.messages.command import Command, CommandResult, Done, Failure, RegisterClient, encode
from coordd.types import Index
from tests.correctness.sim.checkers.oracle import Oracle
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.environment import Environment
from tests.correctness.sim.virtual.server import ClientReply, ClientRequest

NOT_APPLIED = frozenset({"not-leader", "no-leader", "busy", "timed-out"})
"""Errors that prove that the request had no effect."""
FINAL = frozenset({"not-found"})
"""Errors that every server would return."""


class Answer(NamedTuple):
    """A response, with the attempt that it answers."""

    body: ReplyBody
    sent_at: float
    floor: Index
    """The commit index when the request was sent."""
    by: str
    """The server that responded, at the time `at`."""
    at: float


Finish = Callable[[Answer | None], None]
"""Called once, with None if the outcome is unknown."""


@dataclass(eq=False)
class _Attempt:
    body: Write | Read | RenewSession
    is_retryable: bool
    finish: Finish
    tries: dict[int, tuple[float, Index]] = field(default_factory=dict)
    """For each request ID, the time and the commit index at which it was sent."""
    newest: int = 0
    """The ID of the pending request, or 0 before a retry."""


class Requester:
    """One client's connection to the cluster."""

    def __init__(
        self,
        env: Environment,
        name: str,
        servers: Callable[[], list[str]],
        timeout: float,
        oracle: Oracle,
        rng: SeededRandom,
    ) -> None:
        """`timeout` is the time in seconds after which a request is retried or abandoned."""
        self._env = env
        self._name = name
        self.servers = servers
        self._timeout = timeout
        self._oracle = oracle
        self._rng = rng
        self._requests = 0
        self._attempts: dict[int, _Attempt] = {}
        """Keyed by request ID."""
        self._target = ""
        self._client = 0
        self._number = 0
        self._outstanding: set[int] = set()

    @property
    def registered(self) -> bool:
        return bool(self._client)

    def register(self, finish: Callable[[], None]) -> None:
        def registered(result: CommandResult | None) -> None:
            if isinstance(result, Done):
                self._client = result.index
            finish()

        self.write(RegisterClient(self._name), registered)

    def write(self, command: Command, finish: Callable[[CommandResult | None], None]) -> None:
        """Send a write, with a sequence number if this client is registered."""
        number = 0
        if self._client:
            self._number = number = self._number + 1
            self._outstanding.add(number)
        client = self._client
        body = Write(msgspec.Raw(encode(command)), client, number, min(self._outstanding, default=0))

        def answered(answer: Answer | None) -> None:
            self._outstanding.discard(number)
            result = answer.body.result if answer and isinstance(answer.body, Written) else None
            if isinstance(result, Failure) and result.code not in ("conflict", "invalid", "lock-lost"):
                raise AssertionError(f"{command}: {result}")
            if result is None:
                self._env.counts["unknown outcomes"] += 1
            else:
                self._oracle.check_result(client, number, result)
            finish(result)

        self.ask(body, bool(client), answered)

    def ask(self, body: Write | Read | RenewSession, is_retryable: bool, finish: Finish) -> None:
        self._send(_Attempt(body, is_retryable, finish))

    def _send(self, attempt: _Attempt) -> None:
        env, body = self._env, attempt.body
        servers = self.servers()
        if isinstance(body, Read) and body.consistency != "default":
            target = self._rng.choice(servers)
        else:
            target = self._target if self._target in servers else self._rng.choice(servers)
            self._target = target
        self._requests += 1
        number = attempt.newest = self._requests
        self._attempts[number] = attempt
        timeout = self._timeout + (body.wait_ms / 1000 if isinstance(body, Read) else 0.0)
        stale = isinstance(body, Read) and body.consistency == "stale"
        floor = env.invariants.ledger.commit
        attempt.tries[number] = (env.schedule.now, floor)
        request = Request(PROTOCOL_VERSION, number, "", int(timeout * 1000), body)
        sent = ClientRequest(self._name, request, 0 if stale else floor)
        env.network.send(self._name, target, sent, once=not attempt.is_retryable)
        env.schedule.after(timeout, self._timed_out, number)

    def _timed_out(self, request: int) -> None:
        attempt = self._attempts.get(request)
        if attempt is None or attempt.newest != request:
            return
        self._target = ""
        if attempt.is_retryable:
            self._send(attempt)
        else:
            self._finish(attempt, None)

    def deliver(self, reply: ClientReply) -> None:
        attempt = self._attempts.get(reply.request)
        if attempt is None:
            return
        body = reply.body
        if not isinstance(body, Error) or body.code in FINAL:
            sent_at, floor = attempt.tries[reply.request]
            self._finish(attempt, Answer(body, sent_at, floor, reply.by, reply.at))
        elif attempt.newest == reply.request:
            self._target = body.hint.partition(":")[0]
            if attempt.is_retryable or body.code in NOT_APPLIED:
                attempt.newest = 0
                self._env.schedule.after(self._rng.uniform(0.01, 0.1), self._retry, attempt)
            else:
                self._finish(attempt, None)

    def _retry(self, attempt: _Attempt) -> None:
        if attempt.newest == 0:
            self._send(attempt)

    def _finish(self, attempt: _Attempt, answer: Answer | None) -> None:
        attempt.newest = -1
        for request in attempt.tries:
            del self._attempts[request]
        attempt.finish(answer)
