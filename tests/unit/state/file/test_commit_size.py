"""Transactions grow while their commits are short, and shrink when they take too long."""

from contextlib import closing

import pytest

from coordd.messages.command import KvPut
from coordd.state.machine.commit_size import INITIAL_WORK, MIN_WORK, TARGET_S, next_limit
from tests.support.state.empty import open_state
from tests.support.state.harness import entry

MIB = 1 << 20


@pytest.mark.parametrize(
    ("seconds_per_unit", "max_bytes", "expected"),
    [
        (0.5e-6, 16 * MIB, 40_000),
        (2e-6, 16 * MIB, 10_000),
        (0.0, 16 * MIB, 65_536),
        (0.0, MIB, INITIAL_WORK),
        (1.0, 16 * MIB, MIN_WORK),
    ],
)
def test_limit_settles_at_the_target_within_its_bounds(seconds_per_unit: float, max_bytes: int, expected: int) -> None:
    limit = INITIAL_WORK
    for _ in range(10):
        limit = next_limit(limit, limit, limit * seconds_per_unit, max_bytes)
    assert limit == pytest.approx(expected, abs=1)


def test_small_commit_counts_only_if_it_is_slow_and_then_at_most_halves_the_limit() -> None:
    assert next_limit(40_000, 50, TARGET_S / 10, 16 * MIB) == 40_000
    assert next_limit(40_000, 50, TARGET_S * 10, 16 * MIB) == 20_000


@pytest.mark.parametrize(("commit_s", "grows"), [(TARGET_S / 4, True), (TARGET_S * 4, False)])
def test_transactions_follow_the_time_of_commits(commit_s: float, grows: bool) -> None:
    statements, sizes = list[str](), list[int]()
    with closing(open_state()) as machine:
        machine._connection.set_trace_callback(lambda sql: statements.append(sql) if sql == "COMMIT" else None)
        machine.count_steps(lambda: commit_s * len(statements))
        batch = [(1, entry(KvPut(f"k{number}", b"v"))) for number in range(100)]
        while len(sizes) < 3:
            machine.apply(machine.applied + 1, batch, held=True)
            if not machine.held:
                sizes.append(machine.applied - sum(sizes))
    assert sizes == sorted(set(sizes), reverse=not grows)
