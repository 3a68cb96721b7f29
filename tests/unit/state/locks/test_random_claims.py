"""Random lock requests from native, Consul and etcd clients.

For an etcd client, the oldest key below the lock's name holds the lock, so no other session may hold it or be in its
lock delay then. From level 6, no waiter is overtaken.
"""

import random

import pytest

from coordd.messages import command as c
from coordd.messages.archive import ArchiveInfo, BeginRestore, ClearRestore, FinishRestore
from coordd.messages.keyspace import KvChange, Put, SetHistory, lease_session
from coordd.messages.query import KvList, KvPair, KvPairs
from coordd.state.machine import Machine
from tests.support.seeds import seeded_rng
from tests.support.state.empty import open_state
from tests.support.state.harness import SECOND, entry, result_of
from tests.unit.state.locks.random_locks import LIMITS, delayed, locks, random_lock_command

STEPS = 3_000
NAMES, LEASES = "abc", "123"


def draw(rng: random.Random, tokens: dict[str, int]) -> c.Command:
    name, number = rng.choice(NAMES), rng.choice(LEASES)
    lease = lease_session(number)
    return rng.choice(
        [
            *3 * [random_lock_command(rng, tokens)],
            *2 * [KvChange(Put(f"{name}/{number}", b"", lease))],
            c.KvDelete(f"{name}/{number}"),
            c.CreateSession(lease, "", ttl_ms=5_000, lock_delay_ms=0, behavior="delete", node_checks=()),
            rng.choice([c.DestroySession(lease), c.ForceLockRelease(name, "why")]),
        ]
    )


def oldest(machine: Machine, name: str) -> KvPair | None:
    return min(result_of(machine, KvPairs, KvList(f"{name}/")).pairs, key=lambda pair: pair.create_index, default=None)


def queue(machine: Machine, name: str, time: int) -> dict[str, int]:
    """Return the waiting sessions, each with the index of its request. Upgrades skip the queue and are omitted."""
    sql = "SELECT session, sequence FROM lock_waiters WHERE name = ? AND sequence > 0 AND deadline > ?"
    value = result_of(machine, KvPairs, KvList(f"{name}/"))
    claims = {pair.session: pair.create_index for pair in value.pairs if pair.session and pair.key != f"{name}/.lock"}
    return {**claims, **dict(machine._connection.execute(sql, (name, time)))}


def assert_fifo(held: set[str], before: dict[str, int], after: dict[str, int], holders: list[str]) -> None:
    """Assert that no new holder overtook a waiter. `before` and `after` are the queues."""
    for session in set(holders) - held:
        requested_at = before.get(session, 1 << 62)
        overtaken = [
            waiter
            for waiter, index in before.items()
            if after.get(waiter) == index < requested_at and waiter not in holders
        ]
        assert not overtaken, (session, before, after)


@pytest.mark.slow
@pytest.mark.parametrize("level", [5, 6])
def test_oldest_key_holds_the_lock_exclusively(level: int) -> None:
    rng, time, claims = seeded_rng(), SECOND, 0
    machine, tokens = open_state(limits=LIMITS), dict[str, int]()
    first: list[c.Command] = [c.RaiseFeatureLevel(1, level), SetHistory()]
    restore: list[c.Command] = []
    before = {name: (set[str](), dict[str, int]()) for name in NAMES}
    for index in range(1, STEPS):
        if index % 500 == 0:
            restore = [FinishRestore("r", 0), BeginRestore("r", ArchiveInfo(0, 0, 0, 5, False)), *4 * [ClearRestore()]]
        drawn = first.pop(0) if first else restore.pop() if restore else draw(rng, tokens)
        if level >= 6 and index > 2 and not restore and rng.random() < 0.05:
            drawn = c.KvDelete(f"{rng.choice(NAMES)}/.lock")
        (applied,) = machine.apply(index, [(1, entry(drawn, time))])
        assert not (isinstance(drawn, FinishRestore) and isinstance(applied.result, c.Failure)), applied
        current = locks(machine)
        for name in NAMES:
            pair, lock = oldest(machine, name), current.get(name)
            holders = [held.session for held in lock.holders] if lock is not None else []
            waits = queue(machine, name, time)
            if level >= 6 and not restore:
                assert_fifo(*before[name], waits, holders)
            before[name] = set(holders), waits
            if pair is not None and pair.key != f"{name}/.lock":
                claims += 1
                assert holders == [pair.session], (index, drawn, pair, lock)
                assert name not in delayed(machine, time), (index, drawn)
            if lock is not None:
                tokens[name] = max([tokens.get(name, 0), *(held.token for held in lock.holders)])
        time += rng.choice([0, 0, 0, 1, 2]) * SECOND
    assert claims > STEPS / 20
    assert machine.verify()
    machine.close()
