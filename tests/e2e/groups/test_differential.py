"""Raft groups are invisible to clients, apart from the differences that the manual lists."""

import re
from pathlib import Path

from tests.e2e.groups import differential

MANUAL = Path(__file__).parents[3] / "docs" / "reference" / "groups.md"


def test_responses_are_equal_with_and_without_groups() -> None:
    with differential.clusters() as (grouped, plain):
        mismatches, refusals = differential.compare(grouped, plain, seed=1, count=400)
    assert not mismatches, "\n".join(mismatches[:5])
    assert set(refusals) == set(differential.REFUSALS)


def test_manual_lists_the_same_differences() -> None:
    table = MANUAL.read_text().partition("| Difference | With groups |\n|---|---|\n")[2].partition("\n\n")[0]
    assert tuple(re.findall(r"(?m)^\| (.*?) \|", table)) == differential.DIFFERENCES
