"""Writes keys with a TTL, and checks when they end.

Each key has one TTL. It is put, renewed a few times near its deadline, and then left alone or made permanent. The
checker sees the keys whenever the first server has applied an entry, and measures in true time:

- A key lasts for its TTL from the sending of its first put, and of each acknowledged renewal.
- A key whose last write was acknowledged as permanent never ends, and no other key loses its TTL.
- Without a fault or an election since its last write, a key ends within 2 % of its TTL and `_SLACK_S`.
- Otherwise it ends within a minute of its date, or of the last fault or election.

A restore returns to the guarantees of its backup.
"""

import asyncio
import itertools
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from coordd.access.authorizer import ALLOW_ALL
from coordd.client.aio import AsyncClient
from coordd.errors import CoorddError
from coordd.messages.archive import FinishRestore
from coordd.messages.command import Failure, KvPut, Step, command_decoder
from coordd.messages.entry import COMMAND, decode_command
from coordd.messages.query import KvGet, KvList, KvPairs
from coordd.state.machine import Applied, Machine
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.runs import Outcome
from tests.correctness.sim.randomness import SeededRandom

LATE_S = 60.0
_SLACK_S = 1.0
"""The time for a tick, and for the commit of an expiry."""
_TIMEOUT_S = 2.0


@dataclass
class _Key:
    ttl: float
    first_end: float
    """The TTL from the sending of the first put."""
    promised: float = 0.0
    """The time until which acknowledged writes keep the key."""
    may_be_permanent: bool = False
    version: tuple[int, int] | None = None
    """The key's creation index and version, while it exists."""
    written_at: float = 0.0
    date: float = 0.0


class ExpiringKeys:
    """The keys below one prefix of one cluster."""

    def __init__(self, cluster: SimulatedCluster, prefix: str, outcome: Outcome) -> None:
        self._cluster = cluster
        self._prefix = prefix
        self.other_key = f"{prefix}other"
        """A permanent key, which transactions write too."""
        self._outcome = outcome
        self._numbers = itertools.count()
        self._keys: dict[str, _Key] = {}
        self._in_backup: dict[str, float] = {}
        self._applied = 0
        self._restored_at = -math.inf
        self._is_restored = False

    def forget(self) -> None:
        """Start again, because the cluster is replaced."""
        self._applied, self._restored_at = 0, time.monotonic()
        for key in self._keys.values():
            key.promised, key.version = 0.0, None

    def backup_begins(self) -> None:
        self._in_backup = {name: key.promised for name, key in self._keys.items()}

    def pending(self, before: float = math.inf) -> list[str]:
        """Return the keys that exist, and have a date of expiry before this one."""
        return [name for name, key in self._keys.items() if key.version and 0 < key.date < before]

    # --- writers ------------------------------------------------------------------------------------------------------

    async def write(
        self,
        client: Callable[[], AsyncClient],
        rng: SeededRandom,
        *,
        ttls: Sequence[float],
        interval_s: float,
        until: Callable[[], bool] = lambda: False,
        other_key: str = "",
    ) -> None:
        """Write new keys, and renew them. With `other_key`, which belongs to another cluster, each write is a
        transaction across Raft groups."""
        async with asyncio.TaskGroup() as tasks:
            while not until():
                name = f"{self._prefix}{next(self._numbers)}"
                tasks.create_task(self._use_key(client, rng.branch(name), name, rng.choice(ttls), until, other_key))
                await asyncio.sleep(rng.expovariate(1 / interval_s))

    async def _use_key(
        self,
        client: Callable[[], AsyncClient],
        rng: SeededRandom,
        name: str,
        ttl: float,
        until: Callable[[], bool],
        other_key: str,
    ) -> None:
        key = self._keys[name] = _Key(ttl, time.monotonic() + ttl)
        is_certain = True
        for remaining in range(rng.choice([0, 0, 1, 3]) if ttl < 10 else 0, -1, -1):
            # After an unknown outcome, an earlier put could follow the permanent one.
            key.may_be_permanent = is_certain and bool(key.promised) and not remaining and rng.happens(0.3)
            sent, put = time.monotonic(), KvPut(name, b"", ttl_ms=0 if key.may_be_permanent else round(ttl * 1000))
            kind = "across groups" if other_key else rng.choice(["alone", "in a transaction"])
            is_acknowledged = await _send(client(), put, kind, other_key or self.other_key)
            is_certain &= is_acknowledged
            if is_acknowledged and sent > self._restored_at:
                self._outcome.counts[f"TTL: {'renewals' if key.promised else 'puts'} {kind}"] += 1
                key.promised = math.inf if key.may_be_permanent else sent + ttl
                # A group applies its part after the acknowledgement.
                if key.version is None and not other_key and time.monotonic() < key.promised:
                    self._fail(name, "is missing after an acknowledged write")
            if not remaining or until():
                return
            await asyncio.sleep(sent + ttl * rng.choice([0.5, 1.0, 1.0]) + rng.uniform(0, 0.12) - time.monotonic())

    # --- the checker --------------------------------------------------------------------------------------------------

    def observe(self) -> None:
        """Follow the cluster's state from now on."""
        cluster, on_applied = self._cluster, self._cluster.on_applied

        def applied(machine: Machine) -> None:
            on_applied(machine)
            if machine.applied > self._applied:
                self._applied = machine.applied
                self._compare(machine)

        cluster.on_applied, cluster.on_entry = applied, self._note_restore

    def _note_restore(self, entry: bytes, applied: Applied) -> None:
        if applied.index <= self._applied or entry[0] != COMMAND or isinstance(applied.result, Failure):
            return
        if isinstance(command_decoder.decode(decode_command(entry)[1]), FinishRestore):
            self._is_restored, self._restored_at = True, time.monotonic()
            for name, key in self._keys.items():
                key.promised = self._in_backup.get(name, 0.0)

    def _compare(self, machine: Machine) -> None:
        now, counts = time.monotonic(), self._outcome.counts
        pairs = _read(machine, KvList(self._prefix)).pairs
        versions = {pair.key: (pair.create_index, pair.version) for pair in pairs}
        for name, key in self._keys.items():
            before, key.version = key.version, versions.get(name)
            if key.version is None and before is not None and not self._is_restored:
                counts["TTL: expiries"] += 1
                counts["TTL: expiries of restored keys"] += key.written_at == self._restored_at
                if now < (end := max(key.first_end, key.promised)):
                    self._fail(name, f"has ended {end - now:.2f} s early")
            elif key.version is not None and (key.version != before or self._is_restored):
                key.written_at = self._restored_at if self._is_restored else now
                key.date = (_read(machine, KvGet(name, with_expiry=True)).expires_at or 0) / 1e9
                if not (key.date or key.may_be_permanent):
                    self._fail(name, "has lost its TTL")
        self._is_restored = False

    def check_delays(self, calm_since: float, wall: float) -> None:
        """Check that no key is late. `calm_since` is the last fault or election, and `wall` the true date."""
        now = time.monotonic()
        for name in self.pending():
            key = self._keys[name]
            if key.written_at > max(calm_since, self._restored_at):
                late = now - key.written_at - 1.021 * key.ttl
            else:
                late = min(now - max(calm_since, self._restored_at), wall - key.date) - LATE_S
            if late > _SLACK_S:
                self._fail(name, f"is {late:.1f} s later than allowed")

    def _fail(self, name: str, violation: str) -> None:
        if not self._outcome.violations:
            self._cluster.record("FAIL", f"{name} {violation}")
            self._outcome.violations["a key with a TTL"] = (
                f"{violation} ({name}, at {self._cluster.schedule.now:.1f} s)"
            )


async def _send(client: AsyncClient, put: KvPut, kind: str, other_key: str) -> bool:
    """Return whether the put was acknowledged."""
    try:
        if kind == "alone":
            await client.write(put, timeout=_TIMEOUT_S)
            return True
        return (await client.transact((Step(change=put), Step(change=KvPut(other_key, b""))), timeout=_TIMEOUT_S)).ok
    except CoorddError:
        return False


def _read(machine: Machine, query: KvGet | KvList) -> KvPairs:
    result = machine.query(query, ALLOW_ALL).value
    assert isinstance(result, KvPairs)
    return result
