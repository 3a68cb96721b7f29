"""What applications believe that they hold.

A belief can only end, so it is enough to count the holders whenever one is added.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from coordd.client import AsyncLock, Lock
from coordd.errors import LockLostError
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.holders.apps import App


@dataclass(eq=False)
class Belief:
    app: App
    name: str
    session: str
    is_held: Callable[[], bool] = lambda: True
    is_shared: bool = False
    since: float = field(default_factory=lambda: time.monotonic())  # a run replaces `time.monotonic`


def passes_check(lock: AsyncLock | Lock) -> bool:
    try:
        lock.check()
    except LockLostError:
        return False
    return True


class Beliefs:
    def __init__(self, cluster: SimulatedCluster, fail: Callable[[str, str], None]) -> None:
        self.current: list[Belief] = []
        self.fail = fail
        self.exempt_sessions: set[str] = set()
        """Destroyed sessions whose locks are handed on at once."""
        self.is_restored = False
        """Whether a restore has begun."""
        self.cluster = cluster

    def add(self, belief: Belief, limit: int = 1, is_excused: Callable[[Belief], bool] = lambda belief: False) -> None:
        """Add a holder, and check that all holders are shared or within the limit."""
        subject = belief.name.partition("/")[0]
        self.cluster.record(belief.app.name, f"holds {belief.name}{' shared' * belief.is_shared}")
        belief.app.counts[f"held: {subject}"] += 1
        if not belief.is_shared:
            belief.app.proxy.deliver_delayed()
        self.current = [each for each in (*self.current, belief) if each.is_held()]
        holders = [
            each
            for each in self.current
            if each.name == belief.name and each.session not in self.exempt_sessions and not is_excused(each)
        ]
        if len(holders) > limit and not all(each.is_shared for each in holders):
            who = ", ".join(f"{each.app.name} for {time.monotonic() - each.since:.2f} s" for each in holders)
            self.fail(subject, f"has too many holders of {belief.name}: {who}")

    def remove(self, app: App, name: str | None = None) -> None:
        """End an application's belief in one name, or in all."""
        self.cluster.record(app.name, f"no longer holds {name or 'anything'}")
        self.current = [each for each in self.current if each.app is not app or name not in (None, each.name)]

    @contextlib.contextmanager
    def holding(
        self,
        app: App,
        lock: AsyncLock | Lock,
        *,
        shared: bool = False,
        limit: int = 1,
        is_excused: Callable[[Belief], bool] = lambda belief: False,
    ) -> Iterator[None]:
        """Believe in a lock during a block, until `lost` is set and `check` fails."""
        for name in lock.names:
            belief = Belief(app, name, lock.session, lambda: not lock.lost.is_set() or passes_check(lock), shared)
            self.add(belief, limit, is_excused)
        try:
            yield
        finally:
            for name in lock.names:
                self.remove(app, name)
