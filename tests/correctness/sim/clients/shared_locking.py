"""The workload of shared locks, semaphores and multi-lock requests, in the session of `locking.py`.

The oracle checks each result, and `lock_holders.py` checks that the locks which clients believe they hold don't
conflict.
"""

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING

from coordd.messages.client import Read, Renewed
from coordd.messages.command import (
    AcquiredLocks,
    AcquireLocks,
    CommandResult,
    Done,
    Fence,
    ForceLockRelease,
    KvPut,
    ReleaseLocks,
)
from coordd.messages.lock import ListSessionLocks, SessionLocks, WantedLock
from tests.correctness.sim.checkers.lock_holders import NAMES
from tests.correctness.sim.clients.requester import Answer

if TYPE_CHECKING:
    from tests.correctness.sim.clients.workload import Client


class SharedLockWork:
    def __init__(self, client: Client, session: Callable[[], str]) -> None:
        self._client = client
        self._rng = client.rng
        self._session = session
        self._tokens: dict[tuple[str, str], int] = {}
        """The fencing token of each held lock, by session and lock."""
        self._requested: dict[str, tuple[WantedLock, ...]] = {}
        """The locks that each session has requested and not released."""
        self._released_at: dict[tuple[str, str], float] = {}
        """By session and lock: the time of the last release, or infinity while a release is in flight.
        A read that began earlier may still show the lock as held."""
        self.kinds: dict[str, Callable[[], None]] = {
            "acquire several": self._acquire,
            "release several": self._release,
            "poll session": self._poll,
            "write under shared": self._fenced,
            "force": self._force,
        }

    def _acquire(self) -> None:
        rng, session, call = self._rng, self._session(), self._client.now
        if (pending := self._requested.get(session, ())) and rng.happens(0.7):
            self._release_locks(session, tuple(lock.name for lock in pending))
            return
        names = sorted(NAMES)
        rng.shuffle(names)
        wanted = tuple(
            WantedLock(name, not NAMES[name] and rng.happens(0.5), NAMES[name])
            for name in names[: rng.choice([1, 1, 2, 3])]
        )
        if pending and rng.happens(0.6):  # repeat the request to poll it
            wanted = pending
        self._requested[session] = wanted
        command = AcquireLocks(session, wanted, rng.choice([0, 500, 5_000, 5_000]))

        def acquired(result: CommandResult | None) -> None:
            if isinstance(result, AcquiredLocks):
                for lock, token in zip(wanted, result.tokens, strict=False):
                    self._granted(session, lock, token, call)
            self._client.done("writes" if result is not None else "")

        self._client.requester.write(command, acquired)

    def _granted(self, session: str, wanted: WantedLock, token: int, sent_at: float) -> None:
        client, name = self._client, wanted.name
        client.history.granted(name, session, token)
        if session != self._session() or sent_at <= self._released_at.get((session, name), -1.0):
            return
        if self._tokens.get((session, name)) != token:
            client.env.counts["shared grants"] += 1
        self._tokens[session, name] = token
        client.oracle.lock_holders.holds(session, wanted, client.history.lifetimes[session], client.oracle.locks)

    def _poll(self) -> None:
        """Read the session's locks to learn whether a wait was granted."""
        session, call = self._session(), self._client.now

        def answered(answer: Answer | None) -> None:
            if answer is not None and not hasattr(answer.body, "code"):
                assert isinstance(answer.body.value, SessionLocks)
                for lock in answer.body.value.held:
                    if lock.name in NAMES:
                        self._granted(session, WantedLock(lock.name, lock.shared, lock.places), lock.token, call)
            self._client.done("lists")

        self._client.requester.ask(Read(ListSessionLocks(session)), True, answered)

    def _release(self) -> None:
        self._release_locks(self._session(), tuple(name for name in sorted(NAMES) if self._rng.happens(0.7)) or ("m0",))

    def _release_locks(self, session: str, names: tuple[str, ...]) -> None:
        self.forget(session, names, until=inf)
        self._requested.pop(session, None)

        def released(result: CommandResult | None) -> None:
            if result is not None:
                self.forget(session, names)
            self._client.done("writes" if result is not None else "")

        self._client.requester.write(ReleaseLocks(session, names), released)

    def forget(self, session: str, names: tuple[str, ...] = tuple(NAMES), until: float = 0.0) -> None:
        """Stop relying on these locks, and ignore them in reads that begin before `until`."""
        self._client.oracle.lock_holders.release(session, names)
        for name in names:
            self._released_at[session, name] = max(self._client.now, until)
            self._tokens.pop((session, name), None)

    def renewed(self, session: str, answer: Renewed, until: float) -> None:
        if lost := tuple(lock.name for lock in answer.lost):
            self.forget(session, lost)
            self._client.requester.write(ReleaseLocks(session, lost), lambda _: None)  # so that others need not wait
        self._client.oracle.lock_holders.extend(session, until, self._client.oracle.locks)

    def _fenced(self) -> None:
        """Write with a fencing token, which may be stale. The oracle checks the result."""
        held = sorted(self._tokens.items())
        if not held:
            self._acquire()
            return
        (_, lock), token = self._rng.choice(held)
        key, client, counts = f"fenced-{lock}", self._client, self._client.env.counts

        def written(result: CommandResult | None) -> None:
            counts["writes under shared locks" if isinstance(result, Done) else "stale writes refused"] += 1
            client.done("writes" if result is not None else "")

        client.requester.write(KvPut(key, b"", fence=Fence(lock, token)), written)

    def _force(self) -> None:
        """Force the release of a lock, as an operator would."""
        client = self._client

        def forced(result: CommandResult | None) -> None:
            client.env.counts["forced releases"] += isinstance(result, Done) and result.ok
            client.done("writes" if result is not None else "")

        client.requester.write(ForceLockRelease(self._rng.choice(sorted(NAMES)), "drill"), forced)
