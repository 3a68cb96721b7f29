"""Commands and results of locks, and queries of feature level 5. `ListLocks` is in `query.py`.

A session may ask for several locks in one `AcquireLocks`. It gets them together or not at all:

    session A holds "disk"
    session B asks for "disk" and "printer"     waits for both, and holds neither
    session C asks for "printer"                waits behind B
    A releases "disk"                           B gets both

A request waits with one place in the order of the log. Its turn comes when it is first in the queue
of each of its locks. So requests that hold nothing while they wait never block each other permanently.
`state/locks/locks.py` describes how locks are granted.
"""

from typing import Annotated, Literal, TypeAlias

import msgspec

from coordd import limits
from coordd.messages.shapes import CommandOfLevel1, CommandOfLevel5, RecordShape, Row, Wire
from coordd.messages.versioned_fields import since
from coordd.types import Index

MAX_LOCKS = limits.LOCKS_PER_REQUEST.size
"""Limit for one request."""


# --- one lock at a time ------------------------------------------------------------------------------------------------


class LockAcquire(CommandOfLevel1, frozen=True, tag="la"):
    """Take the lock, or wait for it in the queue. Result: LockGrant. The session must be alive now,
    and also when the lock is granted. A repeated request returns the present state, and changes
    only the deadline."""

    name: str
    session: str
    wait_ms: int = 0
    """How much replicated time the session waits; 0: it does not wait."""


class LockRelease(CommandOfLevel1, frozen=True, tag="lr"):
    """Release the lock. Done(ok=False): the session does not hold exactly this grant."""

    name: str
    token: Index


class LockCancel(CommandOfLevel1, frozen=True, tag="lc"):
    """Leave the queue, and release the lock if it was granted meanwhile."""

    name: str
    session: str


# --- from feature level 5 on -------------------------------------------------------------------------------------------


class WantedLock(RecordShape, frozen=True):
    """A lock, and how it is to be held: exclusively by default."""

    name: str
    shared: bool = False
    """Hold the lock together with others that share it."""
    places: int = 0
    """The semaphore limit: how many sessions may hold the lock at once. All holders and waiters
    must agree on it."""


class LockUser(RecordShape, frozen=True):
    """Describes a holder or waiter. Strings have up to 128 characters, and `purpose` up to 512."""

    host: str = ""
    user: str = ""
    process: int = 0
    purpose: str = ""


class AcquireLocks(CommandOfLevel5, frozen=True, tag="lm"):
    """Take all of these locks, or wait for them in the queue. Result: AcquiredLocks.

    If the session already holds these same locks or waits for them, the result is the present
    state, and the deadline moves. With `wait_ms` 0 the session leaves the queue.

    A request for a single lock that the session holds can change its mode:

    - Exclusive to shared happens at once, and the token stays.
    - Shared to exclusive waits until all others that share the lock have released it, and comes
      before all who queue. It gives a new token. Until then, and if the wait ends, the session
      still shares the lock. The result is Failure `conflict` if another session is waiting for the
      same change.

    Other failures:

    - `invalid`: the session is unknown, or a name is too long.
    - `conflict`: another number of places; the lock is a semaphore of Consul's clients; the session
      holds or waits for some of the locks by another request; or see `refuse_circle`.
    - `lock-lost`: an operator has released the lock, with the reason. `ReleaseLocks` ends that.
    - `busy`: a limit is reached.
    """

    session: str
    locks: tuple[WantedLock, ...]
    """1 to 32 locks, each name once."""
    wait_ms: int = 0
    """0: don't wait."""
    user: LockUser = LockUser()
    refuse_circle: bool = False
    """Deadlock detection: refuse to wait if a blocking session waits, directly or transitively, for
    this one. Semaphores can give false positives, since any holder may free a slot."""
    converts: Annotated[Index | None, since(16)] = None
    """The token of the only grant whose mode this request may change, or 0 if it may change none.
    Any other change fails with `conflict`, and a pending upgrade is never cancelled. None: the
    request changes the mode of any grant."""


class ReleaseLocks(CommandOfLevel5, frozen=True, tag="ln"):
    """Release these locks, and leave the queue of each request that includes one of them. The
    result is Done(ok=False) if the session neither held nor waited for any. This also confirms that
    the holder knows of a forced release or of its session's end, so that others need not wait for that."""

    session: str
    names: tuple[str, ...]
    tokens: Annotated[tuple[Index, ...], since(16)] = ()
    """For each name, the token of the only grant to release or confirm, or 0 for none. With tokens,
    a command that arrives late can't affect a later grant or request of the session."""
    queued_until: Annotated[Index, since(16)] = 0
    """With `tokens`, only requests that joined a queue at or before this index leave it."""


class ForceLockRelease(CommandOfLevel5, frozen=True, tag="lo"):
    """Take a lock from its holder. The result is Done(ok=False) if no session holds it, or not with
    this token.

    From then on no write with its token is accepted. Others get the lock when the holder must know
    of it: after the `ReleaseLocks` of its session, or after the session's TTL. The holder learns of
    it from `Renewed.lost`, `SessionLocks.lost` and every `AcquireLocks` for this lock. Holders that
    took the lock with `LockAcquire` or through its key understand none of these, so their session
    ends.
    """

    name: str
    reason: str
    """1 to 256 characters."""
    token: Index = 0
    """Token of the holder; 0 for all holders."""
    of_key: Annotated[bool, since(7)] = False
    """Take the key `name` from the session that holds it through Consul's API, instead of the lock
    with this name. The session ends."""
    if_session: Annotated[str, since(7)] = ""
    """With `of_key`: only if this session holds the key. The leader checks this and never logs it, so
    it needs no feature level."""
    end_delay: Annotated[bool, since(19)] = False
    """End the delay after past holders that are known to have stopped, and spare the present holders.
    The result is Done(ok=False) if there is no such delay."""

    @property
    def names_grant(self) -> bool:
        """Return whether the command names a fencing token or a session, and so can affect only that holder."""
        return not self.end_delay and bool(self.if_session if self.of_key else self.token)

    @property
    def resources(self) -> tuple[tuple[str, str], ...]:
        """Return the resources and names that a token without `operator:write` must be allowed to write."""
        return (("key", self.name),) if self.of_key else (("lock", self.name), ("key", f"{self.name}/.lock"))

    def for_log(self) -> ForceLockRelease:
        return msgspec.structs.replace(self, if_session="")


# --- results -----------------------------------------------------------------------------------------------------------


class LockGrant(msgspec.Struct, frozen=True, array_like=True, tag="lg", omit_defaults=True):
    """The state of one session's request for a lock."""

    index: Index
    token: Index = 0
    """Fencing token: the log index of the grant. 0 while the session does not hold the lock."""
    position: int = 0
    """Queue position, from 1. 0 if the session holds the lock or is not waiting."""
    holder: str = ""


class AcquiredLocks(LockGrant, frozen=True, tag="ls"):
    """The state of a request for several locks. `token` and `holder` belong to the first lock that
    is held, or that is in the way."""

    tokens: tuple[Index, ...] = ()
    """Tokens in the order of the request; () while the locks are not held."""
    lock: str = ""
    """The first lock that the session can't get yet."""


# --- queries -----------------------------------------------------------------------------------------------------------


class ListSessionLocks(Wire, frozen=True, tag="qla"):
    """Return what one session holds, waits for and has lost. Result: SessionLocks. The result
    changes only with the session's own locks. So a waiting session can watch it, and is woken when
    it gets the lock but not when others do."""

    session: str
    background: bool = False
    """The client can do without the result, so the query yields to other requests at an agent's HTTP limits."""
    check_destroy: bool = False
    """Compute `SessionLocks.is_safe_to_destroy`."""


class GetLockGraph(Wire, frozen=True, tag="qlg"):
    """Return the wait-for graph of sessions. Result: LockGraph."""

    prefix: str = ""
    """Only locks with this name prefix. Deadlocks are detected only among these."""


LockEnd: TypeAlias = Literal["released", "session ended", "forced"]


class LockHolder(Row, frozen=True):
    session: str
    token: Index
    shared: bool
    user: LockUser
    since: int
    """Unix nanoseconds, like `PastHolder.until` and `LockWaiter.since`; 0 if that was before feature level 5."""


class PastHolder(Row, frozen=True):
    holder: LockHolder
    until: int
    how: LockEnd
    reason: str = ""
    """The reason of a forced release."""


class SessionLock(Row, frozen=True):
    name: str
    token: Index
    """0 while the session waits."""
    shared: bool = False
    places: int = 0
    position: int = 0
    """Queue position, from 1, as of the last change of this result; 0 if the lock is held.
    Advancing in the queue does not count as a change."""


class LostLock(Row, frozen=True):
    """A lock that an operator force-released. It is listed until the session confirms with
    `ReleaseLocks`."""

    session: str
    name: str
    token: Index
    reason: str


class SessionLocks(Wire, frozen=True, tag="rla"):
    """The locks of a session, by name. A lock that is held shared, while the session waits for it
    exclusively, is in both lists."""

    held: tuple[SessionLock, ...]
    waiting: tuple[SessionLock, ...] = ()
    lost: tuple[LostLock, ...] = ()
    is_safe_to_destroy: bool = False
    """Whether all that the session holds would wait for its holder to notice the end. False unless the
    query asks for it, the token may read the session, and the cluster has feature level 19."""


class LockWait(Row, frozen=True):
    name: str
    session: str
    blocked_by: tuple[str, ...]
    """The sessions that hold the lock in a conflicting mode, and the preceding waiter."""


class LockGraph(Wire, frozen=True, tag="rlg"):
    waits: tuple[LockWait, ...]
    """Sorted by lock, then by queue position."""
    circles: tuple[tuple[str, ...], ...] = ()
    """Deadlocks: sets of sessions that wait for each other until one gives up or loses a lock."""
    partial: bool = False
    """The graph was truncated. Use a prefix to narrow it."""
