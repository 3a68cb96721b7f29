"""Compares the outcomes of the last release's tests with the expected differences."""

import json
import re
from collections.abc import Mapping
from typing import NamedTuple


class Outcome(NamedTuple):
    test: str
    result: str
    """One of "passed", "failed" and "skipped"."""


def matches(pattern: str, test: str) -> bool:
    """Match a whole test id. Unlike in `fnmatch`, brackets are literal."""
    return bool(re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), test))


def find_problems(outcomes: list[Outcome], expected: Mapping[str, str], *, is_complete: bool) -> list[str]:
    """Return the reasons why the run fails. Only a complete run can show that an expected difference is gone."""
    failed = sorted({test for test, result in outcomes if result == "failed"})
    problems = [] if outcomes else ["no test ran"]
    problems += [f"skipped: {test}; install what it needs" for test, result in outcomes if result == "skipped"]
    for pattern, reason in expected.items():
        if not reason.strip():
            problems.append(f"differences.py names no wrong result for {pattern}")
        if is_complete and not any(matches(pattern, test) for test in failed):
            problems.append(f"no failure matches {pattern}; remove it from differences.py")
    if unexpected := [test for test in failed if not any(matches(pattern, test) for pattern in expected)]:
        lines = "".join(f'\n    {json.dumps(test)}: "",' for test in unexpected)
        problems.append(
            "tests of the last release fail. Restore the behaviour, or add these lines to "
            f"tests/compat/last_release/differences.py, each with the wrong result that was corrected:{lines}"
        )
    return problems
