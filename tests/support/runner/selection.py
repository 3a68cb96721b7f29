"""Test selection: plain `pytest` runs the quick tests, and tests named on the command line always run.

slow.txt lists the slow tests, as measured by cpu_time.py. An unmeasured test is classified like most tests of its
file or, in a new file, of its directory. `@pytest.mark.promised` runs a slow test with the quick ones, because it
shows a guarantee of the README.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path

import pytest

from tests.support.part import part_of

__all__ = ["LIST", "find_slow", "leave_out", "name_of", "read_seconds"]

LIST = Path(__file__).with_name("slow.txt")
LONG_S = 4.0
"""`--rest` runs a test of this length in only one of its parts."""
SAMPLED = ("tests/e2e/neighbours/test_limits.py::test_quiet_client_loses_nothing",)
"""Tests of which each case is long. `--rest` divides their cases among its parts."""


def name_of(nodeid: str) -> str:
    """Return a test's node id without its parameters."""
    return nodeid.partition("[")[0]


def file_of(name: str) -> str:
    return name.partition("::")[0]


def area_of(name: str) -> tuple[str, ...]:
    """Return the test's directory, at most two levels below `tests`."""
    return Path(file_of(name)).parent.parts[:3]


def read_seconds() -> dict[str, float]:
    lines = (line.split("\t") for line in LIST.read_text(encoding="utf-8").splitlines())
    return {name: float(seconds) for seconds, name in lines}


def find_slow(listed: Iterable[str], names: Iterable[str]) -> set[str]:
    """Return the listed tests, and those in a file or area where most tests are listed."""
    every, slow = set(names), set(listed)
    for place in (file_of, area_of):
        count, slow_there = Counter(map(place, every)), Counter(map(place, slow & every))
        slow |= {name for name in every if 2 * slow_there[place(name)] > count[place(name)]}
    return slow & every


def only_quick(config: pytest.Config) -> bool:
    """Return whether the command line selects no tests."""
    named = config.option.keyword or config.option.markexpr or config.args_source != pytest.Config.ArgsSource.TESTPATHS
    return not named and config.option.rest is None


def leave_out(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests that don't belong to this run."""
    if not (quick := only_quick(config)) and config.option.rest is None:
        return
    seconds = read_seconds()
    slow = find_slow(seconds, {name_of(item.nodeid) for item in items})
    late = set() if quick else others_long(seconds, config.option.rest)
    cases = [item.nodeid for item in items if name_of(item.nodeid) in SAMPLED]
    own_cases = () if quick else part_of(cases, config.option.rest)

    def is_quick(item: pytest.Item) -> bool:
        return name_of(item.nodeid) not in slow or item.get_closest_marker("promised") is not None

    def runs(item: pytest.Item) -> bool:
        if item.nodeid in cases:
            return item.nodeid in own_cases
        if quick:
            return is_quick(item)
        return not (is_quick(item) and item.get_closest_marker("needs") is None) and name_of(item.nodeid) not in late

    if left := [item for item in items if not runs(item)]:
        config.hook.pytest_deselected(items=left)
        items[:] = [item for item in items if runs(item)]


def others_long(seconds: Mapping[str, float], part: tuple[int, int]) -> set[str]:
    """Return the long tests of all other parts. The tests of a file stay together, since they may share a cluster."""
    files = Counter[str]()
    for name, measured in seconds.items():
        if measured >= LONG_S and name not in SAMPLED:
            files[file_of(name)] += int(measured)
    own = part_of([file for file, _ in files.most_common()], part)
    return {name for name in seconds if seconds[name] >= LONG_S and file_of(name) not in own}
