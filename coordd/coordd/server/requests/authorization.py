"""Authorize requests against the applied state.

The required permissions are declared in `state.commands`, `state.queries` and
`state.access.permissions`. `state.commands` also says which commands a Raft group accepts.
"""

import math
from collections.abc import Callable
from functools import partial

from coordd.access.authorizer import Authorizer
from coordd.errors import BusyError, DeniedError, MovedError, NoLeaderError
from coordd.messages import command, reasons
from coordd.messages.client import Body
from coordd.messages.command import Command, Transaction
from coordd.messages.keyspace import MAX_OPERATIONS, Choice, Compare, KvChange, KvRead, parts
from coordd.messages.lock import AcquireLocks, ReleaseLocks
from coordd.messages.query import KvGet, Query, ReadPart, StepError
from coordd.messages.two_phase import ListIntents, ResolveIntent
from coordd.quotas import Caller
from coordd.server.consensus.node import Node
from coordd.server.rpc.delegated_acl import DelegatedAcl
from coordd.server.rpc.quotas import RequestQuota, TrustLevel, caller_of
from coordd.server.rpc.replies import Waiter
from coordd.server.runtime.state_memo import StateMemo
from coordd.state.access.authorizers import GROUP_AUTHORIZER
from coordd.state.access.permissions import refused_steps
from coordd.state.commands import ROOT_CLUSTER_ONLY
from coordd.state.limits import MAX_TIME
from coordd.state.topics import Topic

_FROM_ROOT_CLUSTER: frozenset[type] = frozenset((command.PrepareTransaction, ResolveIntent, ListIntents, ReadPart))
"""The requests of two-phase commit. A Raft group accepts them only with the secret that it shares
with the root cluster, even if ACLs are disabled."""
_FREQUENT: frozenset[type] = frozenset((command.KvPut, command.KvDelete, KvChange, AcquireLocks, ReleaseLocks, KvGet))
"""Requests that an unrestricted token may always send, so that their permissions need not be listed."""
_MAX_RESOLVED, _MAX_RESOLVED_BYTES = 256, 32 * 1024
"""The number of entries, and the size of each."""


class Authority:
    """Resolves tokens in the node's current state or, in a Raft group, through the root cluster."""

    def __init__(self, node: Node, delegated_acl: DelegatedAcl | None, wall: Callable[[], float]) -> None:
        self._node = node
        self.delegated_acl = delegated_acl
        self._wall = wall
        self._checked_until = 0
        """The date at the last call of `newly_expired`."""
        self._first_expiry = StateMemo(lambda state: min((at for at, _, _ in state.token_expiry(1)), default=math.inf))
        self._resolved: dict[str, tuple[tuple[str, Authorizer], bool]] = {}
        """The tokens that were resolved since the last entry was applied, each with its identity and
        whether it has an expiry. So a batch of requests resolves each token once."""
        self._resolved_in = 0, 0

    @property
    def is_group(self) -> bool:
        return self.delegated_acl is not None

    def date(self) -> int:
        """Return the time on the majority of the servers' clocks, in Unix nanoseconds. Tokens
        expire by this time. The leader deletes an expired token later, once it trusts the
        clocks."""
        return int((self._wall() - self._node.observed.clock_ahead_seconds) * 1e9)

    def newly_expired(self) -> set[Topic]:
        """Return the topics to wake for the tokens that have expired since the last call."""
        since, self._checked_until = self._checked_until, self.date()
        if self._checked_until < self._first_expiry.get(self._node.machine):
            return set()
        return self._node.machine.expiring_tokens(since, self._checked_until)

    def find(self, token: str) -> tuple[str, Authorizer] | None:
        """Return a token's accessor and authorizer, or None if it is unknown or expired. Raises:
        NoLeaderError in a Raft group that has not resolved the token."""
        if self.delegated_acl is not None:
            return self.delegated_acl.of(token)
        machine = self._node.machine
        state = id(machine), machine.applied
        if state != self._resolved_in or len(self._resolved) > _MAX_RESOLVED:
            self._resolved_in, self._resolved = state, {}
        if (resolved := self._resolved.get(token)) is None:
            if (identity := machine.authorizer(token)) is None:
                return None
            resolved = identity, bool(identity[0]) and machine.has_expired(identity[0], MAX_TIME)
            # Larger entries stay only in the state's cache, which counts their bytes.
            if len(token) + identity[1].size <= _MAX_RESOLVED_BYTES and not identity[1].large_policies:
                self._resolved[token] = resolved
        identity, expires = resolved
        return None if expires and machine.has_expired(identity[0], self.date()) else identity

    def of(self, token: str) -> tuple[str, Authorizer]:
        """Return the accessor and the authorizer of a token. Raises: DeniedError if there is no
        such token, NoLeaderError if there is no state to look it up in."""
        self.require_state()
        identity = self.find(token)
        if identity is None:
            if self.delegated_acl is None and not self._node.machine.is_acl_bootstrapped():
                raise reasons.unknown_token_before_bootstrap()
            raise DeniedError(
                "ACL token not found: it is unknown here, has expired, or was deleted", reason=reasons.UNKNOWN_TOKEN
            )
        return identity

    def require_state(self) -> None:
        """Raise NoLeaderError if there is no state in which a token could be looked up."""
        if self._node.resync.lost:
            raise NoLeaderError("this server's state is damaged and is being replaced: try another server")

    def trust_level(self, token: str) -> TrustLevel:
        """Return the token's trust level, which determines its quotas. Without ACLs it is always
        "management"."""
        try:
            identity = self.find(token)
        except NoLeaderError:
            return "unauthenticated"
        if identity is not None and identity[1].unrestricted:
            return "management"
        return "known" if identity is not None and identity[0] else "unauthenticated"

    def admit(self, quota: RequestQuota, waiter: Waiter) -> Caller:
        """Acquire a quota slot for a request, and return the caller that holds it. Raises: BusyError."""
        trust_level = self.trust_level(waiter.token)
        quota.admit(
            caller := caller_of(waiter, waiter.token, trust_level), waiter.size, trusted=trust_level == "management"
        )
        return caller

    def require(self, token: str, item: Command | Query | Body) -> tuple[str, Authorizer]:
        """Authorize a request, and return the token's accessor and authorizer. Raises: DeniedError;
        in a Raft group also BusyError, and MovedError if the request belongs to the root
        cluster."""
        if self.is_group:
            if not self._node.machine.has_datacenters:
                raise BusyError("this group is bootstrapping: try again")
            if type(item) in _FROM_ROOT_CLUSTER and self._node.machine.two_phase.is_root_secret(token):
                return GROUP_AUTHORIZER.accessor, GROUP_AUTHORIZER
            if type(item) in ROOT_CLUSTER_ONLY:
                raise MovedError(
                    "key versions, services, sessions, locks and tokens exist only in the root cluster: use its servers"
                )
        accessor, authorizer = self.of(token)
        if not (authorizer.unrestricted and type(item) in _FREQUENT):
            if (first := _first_of_many(item)) is not None:
                self.require(token, first)
            for permission in self._node.machine.required(item, self.date()):
                permission.require(authorizer)
        return accessor, authorizer

    def refused_steps(self, token: str, transaction: Transaction) -> tuple[StepError, ...]:
        """Return an error for each step of a transaction that this token may not do. Raises:
        DeniedError if there is no such token."""
        _, authorizer = self.of(token)
        return refused_steps(transaction.steps, authorizer, partial(self._node.machine.required, date=self.date()))


def _first_of_many(item: Command | Query | Body) -> KvRead | None:
    """Return the first part of a large etcd transaction. A caller without access to it is denied
    before the permissions for all other parts are computed."""
    if type(item) is not KvChange and type(item) is not KvRead:
        return None
    if len(all_parts := parts(item.operation)) <= MAX_OPERATIONS:
        return None
    first = all_parts[0]
    return KvRead(Choice((first,)) if type(first) is Compare else Choice((), (first,)))
