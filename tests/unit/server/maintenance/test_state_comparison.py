"""Tests that a majority of the voters decides which replica is wrong when digests differ."""

import itertools
from collections.abc import Iterable

import pytest

from coordd.raft.quorum import has_quorum
from coordd.server.maintenance.state_maintenance import Comparison, Verdict
from tests.support.server.builders import sid

ME, TWO, THREE, FOUR, FIVE = (sid(f"s{n}") for n in range(1, 6))
X, Y, Z = b"x", b"y", b"z"


def comparison_of(*voters: Iterable[object]) -> Comparison:
    halves = tuple(tuple(half) for half in voters)
    return Comparison(ME, lambda holds: has_quorum(halves, holds))


@pytest.mark.parametrize(
    ("digests", "verdict"),
    [((X, X, X), None), ((X, Y, Y), Verdict.WRONG), ((X, X, Y), Verdict.OTHERS_WRONG), ((X, Y, Z), Verdict.UNDECIDED)],
)
def test_majority_decides_in_any_order_of_arrival(digests: tuple[bytes, ...], verdict: Verdict | None) -> None:
    for order in itertools.permutations(zip((ME, TWO, THREE), digests, strict=True)):
        comparison = comparison_of((ME, TWO, THREE))
        verdicts = [comparison.note(server, 10, digest) for server, digest in order]
        assert [result for result in verdicts if result is not None] == ([verdict] if verdict else [])


def test_two_of_three_that_differ_wait_for_the_third() -> None:
    comparison = comparison_of((ME, TWO, THREE))
    assert comparison.note(ME, 10, X) is None
    assert comparison.note(TWO, 10, Y) is None
    for index in range(11, 18):
        assert comparison.note(ME, index, X) is None
    assert comparison.note(ME, 18, X) is Verdict.UNDECIDED  # the third digest never arrived


def test_two_servers_cannot_decide_which_state_is_wrong() -> None:
    comparison = comparison_of((ME, TWO))
    comparison.note(TWO, 10, Y)
    assert comparison.note(ME, 10, X) is Verdict.UNDECIDED
    assert comparison.note(TWO, 10, Y) is None  # reported once


def test_both_halves_of_a_joint_configuration_must_agree() -> None:
    comparison = comparison_of((ME, TWO, THREE), (TWO, FOUR, FIVE))
    comparison.note(ME, 10, X)
    comparison.note(TWO, 10, Y)
    assert comparison.note(THREE, 10, Y) is None
    assert comparison.note(FOUR, 10, Y) is Verdict.WRONG


def test_learner_is_compared_but_does_not_vote() -> None:
    comparison = comparison_of((TWO, THREE, FOUR))
    comparison.note(ME, 10, X)
    comparison.note(TWO, 10, Y)
    assert comparison.note(THREE, 10, Y) is Verdict.WRONG
    comparison = comparison_of((ME, TWO, THREE))
    comparison.note(ME, 10, X)
    comparison.note(FOUR, 10, Y)
    comparison.note(FIVE, 10, Y)
    assert comparison.note(TWO, 10, X) is Verdict.OTHERS_WRONG


def test_digest_of_a_replaced_state_is_forgotten() -> None:
    comparison = comparison_of((ME, TWO, THREE))
    comparison.note(ME, 10, X)
    comparison.forget_own()
    comparison.note(TWO, 10, Y)
    assert comparison.note(THREE, 10, Y) is None


def test_state_that_repeats_its_predecessors_error_is_reported_too() -> None:
    comparison = comparison_of((ME, TWO, THREE))
    comparison.note(TWO, 10, Y)
    comparison.note(THREE, 10, Y)
    assert comparison.note(ME, 10, X) is Verdict.WRONG
    comparison.forget_own()
    assert comparison.note(ME, 10, X) is Verdict.WRONG


def test_memory_is_bounded() -> None:
    comparison = comparison_of((ME, TWO, THREE))
    for index in range(1000):
        comparison.note(ME, index, X)
        comparison.note(TWO, index, Y)
    comparison.keep_only({ME, TWO})
    assert {len(digests) for digests in comparison._digests.values()} == {8}
    assert len(comparison._reported) <= 8
    comparison.keep_only({ME})
    assert list(comparison._digests) == [ME]
