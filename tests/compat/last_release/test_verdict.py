"""The run fails for every outcome that the table of expected differences does not explain."""

import pytest

from tests.compat.last_release.verdict import Outcome, find_problems

PASSED, FAILED = Outcome("a.py::test_a", "passed"), Outcome("a.py::test_b[x-1]", "failed")


@pytest.mark.parametrize("pattern", [FAILED.test, "a.py::test_b[x-*]"])
def test_expected_difference_is_accepted(pattern: str) -> None:
    assert find_problems([PASSED, FAILED], {pattern: "exit 0 after an error"}, is_complete=True) == []


@pytest.mark.parametrize(
    ("outcomes", "expected", "problem"),
    [
        ([], {}, "no test ran"),
        ([FAILED], {}, '\n    "a.py::test_b[x-1]": "",'),
        ([FAILED], {FAILED.test: ""}, "names no wrong result"),
        ([PASSED], {PASSED.test: "exit 0 after an error"}, "no failure matches a.py::test_a"),
        ([PASSED._replace(result="skipped")], {}, "skipped: a.py::test_a"),
    ],
)
def test_problem_is_reported(outcomes: list[Outcome], expected: dict[str, str], problem: str) -> None:
    (reported,) = find_problems(outcomes, expected, is_complete=True)
    assert problem in reported


def test_partial_run_need_not_show_each_difference() -> None:
    assert find_problems([PASSED], {FAILED.test: "exit 0 after an error"}, is_complete=False) == []
