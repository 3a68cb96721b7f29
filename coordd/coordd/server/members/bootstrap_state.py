"""What a server without a configuration knows: whether it was asked to bootstrap, why it can't, and
why an existing cluster does not admit it."""

import math
from collections.abc import Callable, Iterable

from coordd.errors import BusyError, ConfigError, ConflictError, DeniedError, OutcomeUnknownError, RequestError
from coordd.messages import client as wire
from coordd.raft.output import LogEvent
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.members.bootstrap_advice import has_heard_of, next_step
from coordd.server.members.initial_acl import check_management_token, is_management_token
from coordd.server.rpc.replies import Waiter, error_body

_ANSWER_S = 5.0
"""How long a server waits for the leader to report why it is not admitted."""
_MAX_WAITING = 64


class BootstrapState:
    """Shared by the request handlers, the bootstrap protocol's driver and the notices."""

    def __init__(self, node: Node, deps: Deps) -> None:
        self._node = node
        self._deps = deps
        self._replies = deps.replies
        self._roster = deps.roster
        self._links = deps.links
        self.is_requested = False
        """Whether an operator has asked for a bootstrap since the start, and got no refusal."""
        self.heard_of = ""
        """The id of a cluster with this name that exists without this server, or ""."""
        self.obstacles: Callable[[], Iterable[str]] = list
        """Returns what keeps the bootstrap from completing."""
        self.refusal = ""
        """Why this server does not bootstrap although it knows no member of a cluster, or ""."""
        self.awaited: Callable[[], list[str]] = list
        """Returns the names of the servers whose handshakes bootstrap is waiting for."""
        self._waiters: list[tuple[Waiter, bool]] = []
        """The pending requests, each with whether it is forced."""
        self._rejection: str | None = None
        """Why the leader does not admit this server, "" if it has not answered in time, or None."""
        self._admission_requested_at = math.inf
        """When this server discovered the cluster and requested admission."""
        self._logged_file_error = ""

    @property
    def waiting(self) -> int:
        """Return the number of requests that wait for the bootstrap."""
        return len(self._waiters)

    @property
    def is_forced(self) -> bool:
        """Return whether an operator who has given `--force` is still waiting."""
        return any(force for _, force in self._waiters)

    def authorizes(self, token: str) -> bool:
        """Return whether a token may operate this server while there is no state to look it up in."""
        try:
            return (acl := self._deps.settings.initial_acl) is None or is_management_token(acl, token)
        except ConfigError:
            return False

    def request(self, request: wire.BootstrapRequest, waiter: Waiter) -> None:
        """Handle an operator's request to bootstrap. Raises: ConflictError, DeniedError, BusyError."""
        settings = self._deps.settings
        if self._node.configuration is not None:
            raise ConflictError("this server belongs to a cluster already")
        if settings.member_to_join is not None:
            raise ConflictError("this server can only join a cluster, not bootstrap one: its configuration has [join]")
        if settings.name not in settings.initial_names:
            initial = ", ".join(settings.initial_names)
            remedy = f"ask one of {initial}" if initial else "`expect` is 0 in its configuration"
            raise ConflictError(f"this server can only join a cluster, not bootstrap one: {remedy}")
        self._require_management_token(waiter.token)
        if self.heard_of and not request.force:
            joining = f"; {self.next_step()}" if self._roster.vouched else ""
            raise ConflictError(has_heard_of(settings.name, settings.cluster_name, self.heard_of) + joining)
        if self._links.cluster_id or self.refusal:
            raise ConflictError(self.next_step())
        if len(self._waiters) >= _MAX_WAITING:
            raise BusyError("too many bootstrap requests are pending: try again")
        self.is_requested = True
        self._waiters.append((waiter, request.force))

    def _require_management_token(self, token: str) -> None:
        if (acl := self._deps.settings.initial_acl) is None:
            return
        reason = ""
        try:
            check_management_token(acl)
        except ConfigError as error:
            reason = f"server {self._deps.settings.name}: {error}"
            if reason != self._logged_file_error:
                self._logged_file_error = reason
                self._deps.log.error("bootstrap refused", reason=reason)
        try:
            # Only the token's holder learns the reason: an existing cluster may have that guessable token.
            if not is_management_token(acl, token):
                raise DeniedError("the bootstrap needs the token in initial_acl.management_token_file")
        except ConfigError as error:
            reason = reason or f"server {self._deps.settings.name}: {error}"
        if reason:
            raise ConflictError(reason)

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
        members = self._roster.vouched
        if not (cluster or members or self.heard_of):
            if obstacles := "; ".join(self.obstacles()):
                return f"this server can't bootstrap a cluster: {obstacles}"
            if self.is_requested:
                return self._progress()
        return next_step(self._deps.settings, self._deps.me, key, cluster, members, self._rejection, self.heard_of)

    def _progress(self) -> str:
        if self._node.configuration is not None:
            return "the cluster is bootstrapped, but has no leader yet: a majority of its servers must run"
        missing = ", ".join(self.awaited()) or "the other servers"
        return f"still waiting for a handshake from {missing}; bootstrap completes when it arrives"

    def succeeded(self) -> None:
        self.is_requested = False
        self._reply(wire.Ok(1, "the cluster is bootstrapped"))

    def failed(self, error: RequestError) -> None:
        self.is_requested = False
        self._reply(error_body(error))

    def _reply(self, body: wire.ReplyBody) -> None:
        for waiter, _ in self._waiters:
            self._replies.send_to(waiter, body)
        self._waiters = []

    def run_once(self, now: float) -> None:
        if self._roster.vouched:
            self._admission_requested_at = min(self._admission_requested_at, now)
            if self._rejection is None and now - self._admission_requested_at >= _ANSWER_S:
                self._rejection = ""
        for waiter, force in [entry for entry in self._waiters if entry[0].deadline <= now]:
            self._replies.send_to(waiter, error_body(OutcomeUnknownError(self._progress())))
            self._waiters.remove((waiter, force))
