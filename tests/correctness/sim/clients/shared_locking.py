"""What clients do with shared, counting and several locks at once, in the session that `locking` keeps.

The oracle judges each answer, and `reliance` what the clients believe to hold.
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
from tests.correctness.sim.checkers.reliance import NAMES
from tests.correctness.sim.clients.asking import Answer

if TYPE_CHECKING:
    from tests.correctness.sim.clients.workload import Client

__all__ = ["SharedLockWork"]


class SharedLockWork:
    def __init__(self, client: "Client", session: Callable[[], str]) -> None:
        self._client = client
        self._rng = client.rng
        self._session = session
        self._tokens: dict[tuple[str, str], int] = {}
        """By session and lock."""
        self._asked: dict[str, tuple[WantedLock, ...]] = {}
        """What each session asked for and has not given back."""
        self._given_up: dict[tuple[str, str], float] = {}
        """By session and lock: when it was last given back, or for ever as long as nobody has answered that. Earlier looks say
        nothing of the present, and those beside the release may show what is about to end."""
        self.kinds: dict[str, Callable[[], None]] = {
            "acquire several": self._acquire,
            "release several": self._release,
            "look at session": self._look,
            "write under shared": self._fenced,
            "force": self._force,
        }

    @property
    def _now(self) -> float:
        return self._client.around.schedule.now

    def _acquire(self) -> None:
        rng, session, call = self._rng, self._session(), self._now
        if (asked := self._asked.get(session, ())) and rng.happens(0.7):
            self._give_up(session, tuple(one.name for one in asked))
            return
        names = sorted(NAMES)
        rng.shuffle(names)
        wanted = tuple(
            WantedLock(name, not NAMES[name] and rng.happens(0.5), NAMES[name])
            for name in names[: rng.choice([1, 1, 2, 3])]
        )
        if asked and rng.happens(0.6):  # how does it go?
            wanted = asked
        self._asked[session] = wanted
        command = AcquireLocks(session, wanted, rng.choice([0, 500, 5_000, 5_000]))

        def acquired(result: CommandResult | None) -> None:
            if isinstance(result, AcquiredLocks):
                for one, token in zip(wanted, result.tokens, strict=False):
                    self._has(session, one, token, call)
            self._client.done("writes" if result is not None else "")

        self._client.requester.write(command, acquired)

    def _has(self, session: str, wanted: WantedLock, token: int, asked_at: float) -> None:
        client, name = self._client, wanted.name
        client.history.granted(name, session, token)
        if session != self._session() or asked_at <= self._given_up.get((session, name), -1.0):
            return
        if self._tokens.get((session, name)) != token:
            client.around.counts["shared grants"] += 1
        self._tokens[session, name] = token
        client.oracle.believed.holds(session, wanted, client.history.lifetimes[session], client.oracle.locks)

    def _look(self) -> None:
        """Has the turn come?"""
        session, call = self._session(), self._now

        def answered(answer: Answer | None) -> None:
            if answer is not None and not hasattr(answer.body, "code"):
                assert isinstance(answer.body.value, SessionLocks)  # type: ignore[union-attr]
                for one in answer.body.value.held:  # type: ignore[union-attr]
                    if one.name in NAMES:
                        self._has(session, WantedLock(one.name, one.shared, one.places), one.token, call)
            self._client.done("lists")

        self._client.requester.ask(Read(ListSessionLocks(session)), True, answered)

    def _release(self) -> None:
        self._give_up(self._session(), tuple(name for name in sorted(NAMES) if self._rng.happens(0.7)) or ("m0",))

    def _give_up(self, session: str, names: tuple[str, ...]) -> None:
        self.forget(session, names, until=inf)
        self._asked.pop(session, None)

        def released(result: CommandResult | None) -> None:
            if result is not None:
                self.forget(session, names)
            self._client.done("writes" if result is not None else "")

        self._client.requester.write(ReleaseLocks(session, names), released)

    def forget(self, session: str, names: tuple[str, ...] = tuple(NAMES), until: float = 0.0) -> None:
        """It relies on these locks no more, whatever looks show that begin before `until`."""
        self._client.oracle.believed.gives_up(session, names)
        for name in names:
            self._given_up[session, name] = max(self._now, until)
            self._tokens.pop((session, name), None)

    def renewed(self, session: str, answer: Renewed, until: float) -> None:
        if lost := tuple(one.name for one in answer.lost):
            self.forget(session, lost)
            self._client.requester.write(ReleaseLocks(session, lost), lambda _: None)  # so that others need not wait
        self._client.oracle.believed.extend(session, until, self._client.oracle.locks)

    def _fenced(self) -> None:
        """The oracle knows whether the token is still good."""
        held = sorted(self._tokens.items())
        if not held:
            self._acquire()
            return
        (_, lock), token = self._rng.choice(held)
        key, client, counts = f"fenced-{lock}", self._client, self._client.around.counts

        def written(result: CommandResult | None) -> None:
            counts["writes under shared locks" if isinstance(result, Done) else "stale writes refused"] += 1
            client.done("writes" if result is not None else "")

        client.requester.write(KvPut(key, b"", fence=Fence(lock, token)), written)

    def _force(self) -> None:
        """An operator takes a lock from whoever has it."""
        client = self._client

        def forced(result: CommandResult | None) -> None:
            client.around.counts["forced releases"] += isinstance(result, Done) and result.ok
            client.done("writes" if result is not None else "")

        client.requester.write(ForceLockRelease(self._rng.choice(sorted(NAMES)), "drill"), forced)
