"""Random requests for locks of all kinds, judged from outside after each entry: who excludes each other never holds at once,
tokens rise, nobody is overtaken, and nobody waits for what it could have."""

from pathlib import Path

from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages import command as c
from coordd.messages.lock import GetLockGraph, ListSessionLocks, LockHolder, SessionLocks
from coordd.messages.query import ListLocks, LockInfo, Query
from coordd.state.machine import Machine, QueryAnswer
from tests.unit.state.harness import SECOND, covers, entry, rows
from tests.unit.state.locks.random_locks import LIMITS, SESSIONS, command, delayed, locks
from tests.unit.state.model import Model, plain
from tests.unit.state.random_logs import seeded

STEPS = 1_500
QUERIES: list[Query] = [ListLocks(), GetLockGraph(), *map(ListSessionLocks, SESSIONS)]


def fit(holders: tuple[LockHolder, ...], places: int) -> bool:
    return len(holders) <= max(1, places) or all(one.shared for one in holders)


def judge(before: dict[str, LockInfo], after: dict[str, LockInfo], tokens: dict[str, int], now: int) -> None:
    """`tokens`: the highest one that each lock has had."""
    for name, lock in after.items():
        assert fit(lock.holders, lock.places), lock
        old = before.get(name)
        had = {one.token for one in old.holders} if old else set()
        new = sorted(one.token for one in lock.holders if one.token not in had)
        assert all(token > tokens.get(name, 0) for token in new), (lock, tokens)
        tokens[name] = max([tokens.get(name, 0), *new])
        if old is None:
            continue
        granted = {one.session for one in lock.holders if one.token in new}
        # By the same request: whose deadline has passed may have come anew, and stands behind the others.
        waits = {(one.session, one.since) for one in lock.waiters if one.deadline > now}
        queue = [one for one in old.waiters if one.session in granted or (one.session, one.since) in waits]
        served = [one.session in granted for one in queue]
        assert served == sorted(served, reverse=True), ("somebody was overtaken", old, lock)


def stuck(after: dict[str, LockInfo], delayed: set[str], now: int) -> list[str]:
    """Sessions that are first wherever they wait, at locks that nobody has."""
    live = {name: [one.session for one in lock.waiters if one.deadline > now] for name, lock in after.items()}
    free = {name for name, lock in after.items() if not lock.holders and lock.delayed_until <= now} - delayed
    return [
        session
        for session in {queue[0] for queue in live.values() if queue}
        if all(queue[0] == session and name in free for name, queue in live.items() if session in queue)
    ]


def shown(answer: QueryAnswer) -> object:
    """Without places in queues, which move on without waking anybody."""
    if not isinstance(answer.value, SessionLocks):
        return answer.value
    return replace(answer.value, waiting=tuple(replace(one, position=0) for one in answer.value.waiting))


def test_locks_of_all_kinds_under_random_requests(tmp_path: Path) -> None:
    rng = seeded()
    path = str(tmp_path / "state.db")
    machine, restarted = Machine.open(":memory:", limits=LIMITS), Machine.open(path, limits=LIMITS)
    tokens: dict[str, int] = {}
    before: dict[str, LockInfo] = {}
    answers: dict[Query, QueryAnswer] = {}
    time, grants = SECOND, 0
    one = entry(c.RaiseFeatureLevel(1, 5), time)
    for index in range(1, STEPS):
        results = machine.apply(index, [(1, one)])
        assert restarted.apply(index, [(1, one)]) == results
        if rng.random() < 0.02:
            restarted.close()
            restarted = Machine.open(path, limits=LIMITS)
        assert restarted.digest == machine.digest
        after, known = locks(machine), sum(tokens.values())
        judge(before, after, tokens, time)
        assert not stuck(after, delayed(machine, time), time), after
        grants += sum(tokens.values()) > known
        before = after
        for query in QUERIES:
            answer, old = machine.query(query, ALLOW_ALL), answers.get(query)
            if old is not None and shown(answer) != shown(old):
                assert answer.index == index, (query, old, answer)
                assert any(covers(mine, one) for mine in machine.topics(query) for one in machine.changes), query
            answers[query] = answer
        time += rng.choice([0, 0, 0, 1, 2]) * SECOND
        one = entry(command(rng, tokens), time)
    assert grants > STEPS / 20
    assert rows(machine) == rows(restarted)
    assert machine.verify()
    machine.close()
    restarted.close()


def test_a_plain_model_agrees() -> None:
    """On each answer and on who holds what. Its locks are taken by `AcquireLocks` alone."""
    rng, time = seeded(), SECOND
    machine, model, tokens = Machine.open(":memory:"), Model(), dict[str, int]()
    machine.apply(1, [(1, entry(c.RaiseFeatureLevel(1, 6), time))])
    for index in range(2, 2 * STEPS):
        one = command(rng, tokens)
        if not isinstance(
            one, c.AcquireLocks | c.ReleaseLocks | c.ForceLockRelease | c.CreateSession | c.DestroySession
        ):
            continue
        time += rng.choice([0, 0, 0, 1, 2]) * SECOND
        one = replace(one, refuse_circle=False) if isinstance(one, c.AcquireLocks) else one
        (applied,) = machine.apply(machine.applied + 1, [(1, entry(one, time))])
        assert plain(applied.result) == model.apply(machine.applied, time, one, 0, 0, 0), (index, one, applied)
        shown = {(name, held.token, held.session) for name, lock in locks(machine).items() for held in lock.holders}
        assert shown == {(one.wanted.name, one.token, one.session) for one in model.many.places if not one.until}, one
    assert machine.verify()
    machine.close()
