"""Random lock requests, checked after each entry for mutual exclusion, rising tokens, FIFO order and progress."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages import command as c
from coordd.messages.lock import GetLockGraph, ListSessionLocks, LockHolder, SessionLocks
from coordd.messages.query import ListLocks, LockInfo, Query
from coordd.state.machine import Machine, QueryAnswer
from tests.support.seeds import seeded_rng
from tests.support.state.empty import open_state
from tests.support.state.harness import SECOND, covers, entry, rows
from tests.support.state.model import Model, plain
from tests.unit.state.locks.random_locks import LIMITS, SESSIONS, delayed, locks, random_lock_command

pytestmark = pytest.mark.slow

STEPS = 1_500
QUERIES: list[Query] = [ListLocks(), GetLockGraph(), *map(ListSessionLocks, SESSIONS)]


def are_compatible(holders: tuple[LockHolder, ...], limit: int) -> bool:
    return len(holders) <= max(1, limit) or all(holder.shared for holder in holders)


def check_grants(before: dict[str, LockInfo], after: dict[str, LockInfo], tokens: dict[str, int], now: int) -> None:
    """Check exclusion, tokens and order. `tokens` has the highest token of each lock so far."""
    for name, lock in after.items():
        assert are_compatible(lock.holders, lock.places), lock
        old = before.get(name)
        had = {holder.token for holder in old.holders} if old else set()
        new = sorted(holder.token for holder in lock.holders if holder.token not in had)
        assert all(token > tokens.get(name, 0) for token in new), (lock, tokens)
        tokens[name] = max([tokens.get(name, 0), *new])
        if old is None:
            continue
        granted = {holder.session for holder in lock.holders if holder.token in new}
        # Compare requests, not sessions: a session whose wait expired may have queued again at the end.
        waits = {(waiter.session, waiter.since) for waiter in lock.waiters if waiter.deadline > now}
        queue = [
            waiter for waiter in old.waiters if waiter.session in granted or (waiter.session, waiter.since) in waits
        ]
        served = [waiter.session in granted for waiter in queue]
        assert served == sorted(served, reverse=True), ("a waiter was overtaken", old, lock)


def stuck(after: dict[str, LockInfo], delayed: set[str], now: int) -> list[str]:
    """Return the sessions that head all their queues although those locks are free."""
    live = {name: [waiter.session for waiter in lock.waiters if waiter.deadline > now] for name, lock in after.items()}
    free = {name for name, lock in after.items() if not lock.holders and lock.delayed_until <= now} - delayed
    return [
        session
        for session in {queue[0] for queue in live.values() if queue}
        if all(queue[0] == session and name in free for name, queue in live.items() if session in queue)
    ]


def comparable(answer: QueryAnswer) -> object:
    """Return the result without queue positions, which change without a wake-up."""
    if not isinstance(answer.value, SessionLocks):
        return answer.value
    return replace(answer.value, waiting=tuple(replace(lock, position=0) for lock in answer.value.waiting))


def test_random_lock_requests_keep_the_invariants(tmp_path: Path) -> None:
    rng = seeded_rng()
    path = str(tmp_path / "state.db")
    machine, restarted = open_state(limits=LIMITS), Machine.open(path, limits=LIMITS)
    tokens: dict[str, int] = {}
    before: dict[str, LockInfo] = {}
    answers: dict[Query, QueryAnswer] = {}
    time, grants = SECOND, 0
    data = entry(c.RaiseFeatureLevel(1, 5), time)
    for index in range(1, STEPS):
        results = machine.apply(index, [(1, data)])
        assert restarted.apply(index, [(1, data)]) == results
        if rng.random() < 0.02:
            restarted.close()
            restarted = Machine.open(path, limits=LIMITS)
        assert restarted.digest == machine.digest
        after, known = locks(machine), sum(tokens.values())
        check_grants(before, after, tokens, time)
        assert not stuck(after, delayed(machine, time), time), after
        grants += sum(tokens.values()) > known
        before = after
        for query in QUERIES:
            answer, old = machine.query(query, ALLOW_ALL), answers.get(query)
            if old is not None and comparable(answer) != comparable(old):
                assert answer.index == index, (query, old, answer)
                assert any(covers(watched, topic) for watched in machine.topics(query) for topic in machine.changes), (
                    query
                )
            answers[query] = answer
        time += rng.choice([0, 0, 0, 1, 2]) * SECOND
        data = entry(random_lock_command(rng, tokens), time)
    assert grants > STEPS / 20
    assert rows(machine) == rows(restarted)
    assert machine.verify()
    machine.close()
    restarted.close()


@pytest.mark.parametrize("level", [6, 19])
def test_random_lock_requests_match_the_model(level: int) -> None:
    """The model knows only `AcquireLocks`, so other ways to lock are skipped."""
    rng, time = seeded_rng(), SECOND
    machine, model, tokens = open_state(), Model(), dict[str, int]()
    machine.apply(1, [(1, entry(c.RaiseFeatureLevel(1, level), time))])
    model.level = level
    for index in range(2, 2 * STEPS):
        drawn = random_lock_command(rng, tokens)
        if not isinstance(
            drawn, c.AcquireLocks | c.ReleaseLocks | c.ForceLockRelease | c.CreateSession | c.DestroySession
        ):
            continue
        time += rng.choice([0, 0, 0, 1, 2]) * SECOND
        drawn = replace(drawn, refuse_circle=False) if isinstance(drawn, c.AcquireLocks) else drawn
        (applied,) = machine.apply(machine.applied + 1, [(1, entry(drawn, time))])
        assert plain(applied.result) == model.apply(machine.applied, time, drawn, 0, 0, 0), (index, drawn, applied)
        comparable = {
            (name, held.token, held.session) for name, lock in locks(machine).items() for held in lock.holders
        }
        assert comparable == {
            (held.wanted.name, held.token, held.session) for held in model.many.grants if not held.until
        }, drawn
    assert machine.verify()
    machine.close()
