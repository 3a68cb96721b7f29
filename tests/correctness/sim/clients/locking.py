"""The lock workload: a client keeps one session at a time, and acquires, waits for and releases locks in it.

Locks named `l…` are acquired without waiting and without lock delay, so their histories can be checked for
linearizability. Locks named `q…` have wait queues and may have a lock delay. The oracle checks both kinds.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from coordd.messages.client import Consistency, Read, Renewed, RenewSession
from coordd.messages.command import (
    Command,
    CommandResult,
    CreateSession,
    DestroySession,
    Done,
    Failure,
    Fence,
    KvPut,
    LockAcquire,
    LockCancel,
    LockGrant,
    LockRelease,
)
from coordd.messages.query import ListLocks, Locks
from tests.correctness.sim.checkers.linearizability import Operation
from tests.correctness.sim.checkers.violation import check
from tests.correctness.sim.clients.keys import check_read
from tests.correctness.sim.clients.requester import Answer
from tests.correctness.sim.clients.shared_locking import SharedLockWork

if TYPE_CHECKING:
    from tests.correctness.sim.clients.workload import Client


MIN_TTL_FRACTION = 0.98
"""The fraction of a TTL that has passed on every clock once the TTL has passed on the fastest."""
MAX_ABANDONED_TTL_S = 1000.0
"""Sessions with a longer TTL are never abandoned, because their locks would never be released."""


class LockWork:
    def __init__(self, client: Client) -> None:
        self._client = client
        self._rng = client.rng
        self._queues = self._rng.happens(0.6)
        """Whether this client waits for locks."""
        self._sessions = 0
        self.session = ""
        self._holding: dict[str, int] = {}
        self._waiting: set[str] = set()
        self.shared = SharedLockWork(client, lambda: self.session)
        self.kinds: dict[str, Callable[[], None]] = {
            "acquire": self._acquire,
            "release": self._release,
            "fenced": self._fenced,
            "elect": self._elect,
            "renew": self._renew,
            "destroy": self._destroy,
        }
        if client.mix.session_ttl < MAX_ABANDONED_TTL_S:
            self.kinds["abandon"] = self._abandon_session
        if self._queues:
            self.kinds |= {"wait": self._wait, "cancel": self._cancel, "poll": self._poll}

    def _lock(self) -> str:
        return f"{'q' if self._queues else 'l'}{self._rng.randrange(self._client.mix.locks)}"

    # --- sessions ----------------------------------------------------------------------------------------------------

    def open_session(self) -> None:
        client = self._client
        self._sessions += 1
        session = f"{client.name}-{self._sessions}"
        mix = client.mix
        delay = mix.lock_delay if self._queues else 0.0
        self._promised(session, self._client.now)

        def opened(result: CommandResult | None) -> None:
            if isinstance(result, Done) and not self.session:
                self.session = session
                self._holding.clear()
                self._waiting.clear()

        ttl, delay_ms = int(mix.session_ttl * 1000), int(delay * 1000)
        self._write(CreateSession(session, "", ttl_ms=ttl, lock_delay_ms=delay_ms, node_checks=()), opened)

    def _promised(self, session: str, since: float) -> None:
        """Record that the session must live for a TTL after `since`, less the drift of the leader's clock."""
        until = since + self._client.mix.session_ttl * MIN_TTL_FRACTION
        self._client.history.lifetimes[session] = until
        self._client.oracle.promised(session, until)

    def _renew(self) -> None:
        session, client = self.session, self._client

        def renewed(answer: Answer | None) -> None:
            if answer is not None and isinstance(answer.body, Renewed):
                self._promised(session, answer.sent_at)
                self.shared.renewed(session, answer.body, client.history.lifetimes[session])
                client.done("renewals")
            else:
                self._ended(session)
                client.done()

        client.requester.ask(RenewSession(session), True, renewed)

    def _ended(self, session: str) -> None:
        if session == self.session:
            self._client.env.counts["sessions expired"] += 1
            self._forget()

    def _forget(self) -> None:
        self.session = ""
        self._holding.clear()
        self._waiting.clear()

    def _abandon_session(self) -> None:
        """Abandon the session with its locks and waits, so that it expires."""
        self._client.env.counts["sessions abandoned"] += 1
        self._forget()
        self._client.done()

    def _destroy(self) -> None:
        session, call, client = self.session, self._client.now, self._client
        self.shared.forget(session)
        self._forget()

        def destroyed(result: CommandResult | None) -> None:
            assert isinstance(result, Done)
            operation = Operation(call, self._client.now, ("end", session))
            for number in range(client.mix.locks):
                client.history.add(("lock", f"l{number}"), operation)

        self._write(DestroySession(session), destroyed)

    def _write(self, command: Command, finish: Callable[[CommandResult | None], None]) -> None:
        def written(result: CommandResult | None) -> None:
            finish(result)
            self._client.done("writes" if result is not None else "")

        self._client.requester.write(command, written)

    # --- locks -------------------------------------------------------------------------------------------------------

    def _acquire(self) -> None:
        self._request_lock(self._lock(), 0)

    def _wait(self) -> None:
        """Wait for a lock, or extend an existing wait."""
        waits = sorted(self._waiting)
        lock = self._rng.choice(waits) if waits and self._rng.happens(0.5) else self._lock()
        self._request_lock(lock, self._rng.choice([100, 500, 2000, 10_000]))

    def _request_lock(self, lock: str, wait_ms: int) -> None:
        call, session, client = self._client.now, self.session, self._client

        def acquired(result: CommandResult | None) -> None:
            if isinstance(result, LockGrant):
                if lock.startswith("l"):
                    request = ("acquire", session)
                    client.history.add(("lock", lock), Operation(call, self._client.now, request, result.token))
                self._on_grant_result(lock, session, result, wait_ms)
            elif isinstance(result, Failure):
                self._ended(session)

        self._write(LockAcquire(lock, session, wait_ms), acquired)

    def _on_grant_result(self, lock: str, session: str, grant: LockGrant, wait_ms: int) -> None:
        if grant.token:
            self._granted(lock, session, grant.token)
        elif wait_ms:
            check(grant.position > 0, 14, "neither granted nor queued", lock=lock, session=session)
            self._client.env.counts["waiters"] += 1
            if session == self.session:
                self._waiting.add(lock)

    def _granted(self, lock: str, session: str, token: int) -> None:
        self._client.history.granted(lock, session, token)
        if session == self.session:
            self._holding[lock] = token
            if lock in self._waiting:
                self._waiting.remove(lock)
                self._client.env.counts["waiters granted"] += 1

    def _poll(self) -> None:
        """Read a lock to learn whether a wait was granted."""
        waits = sorted(self._waiting)
        lock, session, client = self._rng.choice(waits) if waits else self._lock(), self.session, self._client
        consistency: Consistency = self._rng.choice(["default", "consistent", "stale"])

        def answered(answer: Answer | None) -> None:
            body = check_read(client, ("lock", lock), consistency, answer) if answer else None
            if body is None:
                client.done()
                return
            assert isinstance(body.value, Locks)
            for state in body.value.locks:
                if state.holder:
                    client.history.granted(lock, state.holder, state.token)
                if state.holder == session:
                    self._granted(lock, session, state.token)
            client.done("lists")

        client.requester.ask(Read(ListLocks(lock), consistency), True, answered)

    def _cancel(self) -> None:
        lock = self._rng.choice(sorted(self._waiting)) if self._waiting else self._lock()
        self._waiting.discard(lock)
        self._holding.pop(lock, None)
        self._write(LockCancel(lock, self.session), lambda _: None)

    def _release(self) -> None:
        if not self._holding:
            self._acquire()
            return
        client, call = self._client, self._client.now
        lock = self._rng.choice(sorted(self._holding))
        token = self._holding.pop(lock)

        def released(result: CommandResult | None) -> None:
            assert isinstance(result, Done)
            if lock.startswith("l"):
                client.history.add(("lock", lock), Operation(call, self._client.now, ("release", token), result.ok))

        self._write(LockRelease(lock, token), released)

    def _fenced(self) -> None:
        if not self._holding:
            self._acquire()
            return
        client, call = self._client, self._client.now
        lock = self._rng.choice(sorted(self._holding))
        key, token = f"k{self._rng.randrange(client.mix.keys)}", self._holding[lock]
        value = client.keys.value(key)

        def written(result: CommandResult | None) -> None:
            succeeded = isinstance(result, Done)
            client.env.counts["fenced writes" if succeeded else "fenced writes refused"] += 1
            if lock.startswith("l"):
                client.history.add(("lock", lock), Operation(call, self._client.now, ("fenced", token), succeeded))
            if isinstance(result, Done):
                client.history.fenced_write(lock, token, result.index)
                client.history.observe_revision(key, value, result.index)
                client.history.add(("kv", key), Operation(call, self._client.now, ("put", value)))

        self._write(KvPut(key, value, fence=Fence(lock, token)), written)

    def _elect(self) -> None:
        """Acquire or release a key, as in Consul's leader election."""
        key = "elected"
        value = self._client.name.encode()
        session = self.session
        releases = self._rng.happens(0.4)
        command = KvPut(key, value, release=session) if releases else KvPut(key, value, acquire=session)
        self._write(command, lambda result: self._ended(session) if isinstance(result, Failure) else None)
