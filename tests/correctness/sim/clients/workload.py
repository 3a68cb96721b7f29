"""Clients: what they do next, one thing after the other, with one or two hands.

Half of them number their writes and repeat them under the same number until they know the outcome; the others send a
write once, and take what is not answered for unknown. What they do is in `keys`, `locking` and `instances`.
"""

from collections.abc import Callable
from dataclasses import dataclass

from tests.correctness.sim.checkers.history import History
from tests.correctness.sim.checkers.oracle import Oracle
from tests.correctness.sim.clients.asking import Asker
from tests.correctness.sim.clients.instances import InstanceWork
from tests.correctness.sim.clients.keys import KeyWork
from tests.correctness.sim.clients.locking import LockWork
from tests.correctness.sim.randomness import Chance
from tests.correctness.sim.virtual.environment import Surroundings
from tests.correctness.sim.virtual.server import Answered

__all__ = ["Client", "Mix"]

WEIGHTS = {
    "put": 2.5,
    "cas": 1.3,
    "chain": 0.8,
    "delete": 0.6,
    "get": 3.0,
    "consistent": 2.5,
    "stale": 2.0,
    "block": 0.8,
    "add": 0.9,
    "remove": 0.5,
    "members": 1.2,
    "register": 0.5,
    "deregister": 0.3,
    "instances": 0.8,
}
LOCK_WEIGHTS = {
    "acquire": 1.6,
    "wait": 6.0,
    "cancel": 0.3,
    "look": 2.0,
    "release": 2.6,
    "fenced": 0.9,
    "elect": 0.5,
    "renew": 2.2,
    "destroy": 0.15,
    "vanish": 0.15,
    "acquire several": 3.0,
    "release several": 1.5,
    "look at session": 1.0,
    "write under shared": 0.6,
    "force": 0.1,
}


@dataclass(frozen=True)
class Mix:
    """How a run's clients behave: drawn from the seed."""

    keys: int
    locks: int
    sets: int
    think: float
    session_ttl: float
    lock_delay: float
    """Of those sessions that queue."""
    patience: float
    """Seconds until an unanswered request is given up or repeated."""
    hands: int
    """Things that a client with numbers does at a time."""
    weights: dict[str, float]

    @classmethod
    def drawn(cls, rng: Chance, *, locks: bool = False) -> "Mix":
        """`locks`: clients do more, and little else than take locks."""
        others, haste = (0.05, 0.3) if locks else (1.0, 1.0)
        weights = {kind: weight * others for kind, weight in WEIGHTS.items()} | LOCK_WEIGHTS
        return cls(
            keys=rng.choice([1, 3, 8]),
            locks=rng.choice([1, 2]),
            sets=rng.choice([1, 2]),
            think=rng.uniform(0.14, 0.45) * haste,
            session_ttl=rng.choice([1.0, 2.0, 4.0, 3600.0]),
            lock_delay=rng.choice([0.0, 0.0, 0.3, 1.5]),
            patience=rng.uniform(0.3, 1.0),
            hands=rng.choice([1, 1, 2]),
            weights={kind: weight * (0.2 + rng.random()) for kind, weight in weights.items()},
        )


class Client:
    """Does things until it is told to finish; `idle` when all of them are done."""

    def __init__(
        self,
        around: Surroundings,
        name: str,
        servers: Callable[[], list[str]],
        mix: Mix,
        history: History,
        oracle: Oracle,
        numbered: bool,
    ) -> None:
        self.around = around
        self.name = name
        self.mix = mix
        self.history = history
        self.oracle = oracle
        self.rng = around.rng.branch(name)
        self.requester = Asker(around, name, servers, mix.patience, oracle, self.rng.branch("asker"))
        self._numbered = numbered
        self.keys = KeyWork(self, numbered)
        self._locking = LockWork(self)
        instances = InstanceWork(self)
        of_sessions = self._locking.kinds | self._locking.shared.kinds
        self._work = {**self.keys.kinds, **instances.kinds, **(of_sessions if numbered else {})}
        self._busy = 0
        """Hands that do something."""
        self._last_words = [self.keys.get, self.keys.put]
        self._stopping = False
        self.idle = False

    def begin(self) -> None:
        for _ in range(self.mix.hands if self._numbered else 1):
            self._busy += 1
            self.around.schedule.after(self.rng.random() * 0.5, self._next)

    def finish(self, servers: list[str]) -> None:
        """Bring what is under way to its end, write and read once more, ask only these servers, and be idle."""
        self.requester.servers = lambda: servers
        self._stopping = True

    def done(self, kind: str = "") -> None:
        """One hand is free again; a completed operation is counted under its kind."""
        if kind:
            self.around.counts["operations"] += 1
            self.around.counts[f"completed {kind}"] += 1
        self.around.schedule.after(self.rng.expovariate(1.0) * self.mix.think, self._next)

    def _next(self) -> None:
        quiet = self.around.quiet_until
        if self._stopping:
            self._conclude()
        elif quiet > self.around.schedule.now:
            self.around.schedule.at(quiet + self.rng.random() * self.mix.think, self._next)
        elif self._numbered and not self.requester.registered:
            self.requester.register(self.done)
        elif self._numbered and not self._locking.session:
            self._locking.open_session()
        else:
            weights = self.mix.weights
            (kind,) = self.rng.choices(list(self._work), [weights[kind] for kind in self._work])
            self._work[kind]()

    def _conclude(self) -> None:
        if self._last_words:
            self._last_words.pop()()
            return
        self._busy -= 1
        self.idle = self._busy == 0

    def deliver(self, reply: Answered) -> None:
        self.requester.deliver(reply)
