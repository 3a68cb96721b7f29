"""The simulated clients, which run random operations in a closed loop.

Half of the clients use deduplicated writes, and retry until they know the outcome. The others send each write once,
and record an unknown outcome if there is no response. The operations are in `keys`, `locking`, `shared_locking` and
`catalog`.
"""

from collections.abc import Callable
from dataclasses import dataclass

from tests.correctness.sim.checkers.history import History
from tests.correctness.sim.checkers.oracle import Oracle
from tests.correctness.sim.clients.catalog import InstanceWork
from tests.correctness.sim.clients.keys import KeyWork
from tests.correctness.sim.clients.locking import LockWork
from tests.correctness.sim.clients.requester import Requester
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.environment import Environment
from tests.correctness.sim.virtual.server import ClientReply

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
    "poll": 2.0,
    "release": 2.6,
    "fenced": 0.9,
    "elect": 0.5,
    "renew": 2.2,
    "destroy": 0.15,
    "abandon": 0.15,
    "acquire several": 3.0,
    "release several": 1.5,
    "poll session": 1.0,
    "write under shared": 0.6,
    "force": 0.1,
}


@dataclass(frozen=True)
class Mix:
    """The workload's parameters, drawn from the seed."""

    keys: int
    locks: int
    sets: int
    think: float
    session_ttl: float
    lock_delay: float
    """The lock delay of sessions that wait for locks."""
    timeout: float
    """Seconds until a request is retried or abandoned."""
    concurrency: int
    """Concurrent operations of a client with deduplicated writes."""
    weights: dict[str, float]

    @classmethod
    def draw(cls, rng: SeededRandom, *, locks: bool = False) -> Mix:
        """With `locks`, clients think less and mostly use locks."""
        others, think_factor = (0.05, 0.3) if locks else (1.0, 1.0)
        weights = {kind: weight * others for kind, weight in WEIGHTS.items()} | LOCK_WEIGHTS
        return cls(
            keys=rng.choice([1, 3, 8]),
            locks=rng.choice([1, 2]),
            sets=rng.choice([1, 2]),
            think=rng.uniform(0.14, 0.45) * think_factor,
            session_ttl=rng.choice([1.0, 2.0, 4.0, 3600.0]),
            lock_delay=rng.choice([0.0, 0.0, 0.3, 1.5]),
            timeout=rng.uniform(0.3, 1.0),
            concurrency=rng.choice([1, 1, 2]),
            weights={kind: weight * (0.2 + rng.random()) for kind, weight in weights.items()},
        )


class Client:
    """Runs operations until `finish` is called, and is `idle` once they have all completed."""

    def __init__(
        self,
        env: Environment,
        name: str,
        servers: Callable[[], list[str]],
        mix: Mix,
        history: History,
        oracle: Oracle,
        deduplicated: bool,
    ) -> None:
        self.env = env
        self.name = name
        self.mix = mix
        self.history = history
        self.oracle = oracle
        self.rng = env.rng.branch(name)
        self.requester = Requester(env, name, servers, mix.timeout, oracle, self.rng.branch("asker"))
        self._deduplicated = deduplicated
        self.keys = KeyWork(self, deduplicated)
        self._locking = LockWork(self)
        instances = InstanceWork(self)
        session_work = self._locking.kinds | self._locking.shared.kinds
        self._work = {**self.keys.kinds, **instances.kinds, **(session_work if deduplicated else {})}
        self._busy = 0
        """The number of operation loops that are still running."""
        self._final_operations = [self.keys.get, self.keys.put]
        self._stopping = False
        self.idle = False

    @property
    def now(self) -> float:
        return self.env.schedule.now

    def begin(self) -> None:
        for _ in range(self.mix.concurrency if self._deduplicated else 1):
            self._busy += 1
            self.env.schedule.after(self.rng.random() * 0.5, self._next)

    def finish(self, servers: list[str]) -> None:
        """Complete the pending operations, then write and read once more, using only these servers."""
        self.requester.servers = lambda: servers
        self._stopping = True

    def done(self, kind: str = "") -> None:
        """Count a completed operation, if `kind` is given, and schedule the next one."""
        if kind:
            self.env.counts["operations"] += 1
            self.env.counts[f"completed {kind}"] += 1
        self.env.schedule.after(self.rng.expovariate(1.0) * self.mix.think, self._next)

    def _next(self) -> None:
        quiet = self.env.quiet_until
        if self._stopping:
            self._run_final_operation()
        elif quiet > self.env.schedule.now:
            self.env.schedule.at(quiet + self.rng.random() * self.mix.think, self._next)
        elif self._deduplicated and not self.requester.registered:
            self.requester.register(self.done)
        elif self._deduplicated and not self._locking.session:
            self._locking.open_session()
        else:
            weights = self.mix.weights
            (kind,) = self.rng.choices(list(self._work), [weights[kind] for kind in self._work])
            self._work[kind]()

    def _run_final_operation(self) -> None:
        if self._final_operations:
            self._final_operations.pop()()
            return
        self._busy -= 1
        self.idle = self._busy == 0

    def deliver(self, reply: ClientReply) -> None:
        self.requester.deliver(reply)
