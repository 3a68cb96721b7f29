"""What a server without a configuration knows: whether it was asked to bootstrap, why it can't, and
why an existing cluster does not admit it."""

import math
from collections.abc import Callable

from coordd.errors import (
    ConflictError,
    OutcomeUnknownError,
    RequestError,
)
from coordd.messages import client as wire
from coordd.raft.output import LogEvent
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.members.bootstrap_advice import next_step
from coordd.server.rpc.replies import Waiter, error_body

_ANSWER_S = 5.0
"""How long a server waits for the leader to report why it is not admitted."""


class BootstrapState:
    """Shared by the request handlers, the bootstrap protocol's driver and the notices."""

    def __init__(self, node: Node, deps: Deps) -> None:
        self._node = node
        self._deps = deps
        self._replies = deps.replies
        self._roster = deps.roster
        self._links = deps.links
        self.is_requested = deps.settings.bootstrap
        self.refusal = ""
        """Why this server does not bootstrap although it knows no member of a cluster, or ""."""
        self.awaited: Callable[[], list[str]] = list
        """Returns the names of the servers whose handshakes bootstrap is waiting for."""
        self._waiters: list[Waiter] = []
        self._rejection: str | None = None
        """Why the leader does not admit this server, "" if it has not answered in time, or None."""
        self._admission_requested_at = math.inf
        """When this server discovered the cluster and requested admission."""

    @property
    def waiting(self) -> int:
        """Return the number of requests that wait for the bootstrap."""
        return len(self._waiters)

    def request(self, waiter: Waiter) -> None:
        """Handle an operator's request to bootstrap. Raises: ConflictError."""
        if self._node.configuration is not None:
            raise ConflictError("this server belongs to a cluster already")
        if not self._roster.listed():
            raise ConflictError("this server can only join a cluster, not bootstrap one: its configuration has [join]")
        if self.knows_cluster or self.refusal:
            raise ConflictError(self.next_step())
        self.is_requested = True
        self._waiters.append(waiter)

    @property
    def knows_cluster(self) -> bool:
        """Return whether there is already a cluster that this server belongs to or could join."""
        return bool(self._links.cluster_id or self._roster.vouched)

    def refused(self, reason: str) -> None:
        """Record why the cluster rejects this server, and log it if this server was a member."""
        if self._node.configuration is not None and reason != self._rejection:
            self._node.on_event(LogEvent("server not admitted", {"reason": reason}))
        self._rejection = reason

    def next_step(self) -> str:
        """Return instructions for the operator of this server, which has no configuration yet."""
        if self.refusal:
            return self.refusal
        cluster, key = self._links.cluster_id, self._roster.key_in_use()
        return next_step(self._deps.settings, self._deps.me, key, cluster, self._roster.vouched, self._rejection)

    def succeeded(self) -> None:
        self.is_requested = False
        self._reply(wire.Ok(1, "the cluster is bootstrapped"))

    def failed(self, error: RequestError) -> None:
        self.is_requested = False
        self._reply(error_body(error))

    def _reply(self, body: wire.ReplyBody) -> None:
        for waiter in self._waiters:
            self._replies.send_to(waiter, body)
        self._waiters = []

    def run_once(self, now: float) -> None:
        if self._roster.vouched:
            self._admission_requested_at = min(self._admission_requested_at, now)
            if self._rejection is None and now - self._admission_requested_at >= _ANSWER_S:
                self._rejection = ""
        late = [waiter for waiter in self._waiters if waiter.deadline <= now]
        for waiter in late:
            missing = ", ".join(self.awaited()) or "the other servers"
            text = f"still waiting for a handshake from {missing}; bootstrap completes when it arrives"
            self._replies.send_to(waiter, error_body(OutcomeUnknownError(text)))
            self._waiters.remove(waiter)
