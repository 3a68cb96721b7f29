"""Test selection: plain `pytest` runs the quick tests, and tests named on the command line always run.

The markers in pyproject.toml decide what is quick, and the jobs in .ci/jobs.py select by them.
"""

from collections.abc import Collection
from fnmatch import fnmatchcase

import pytest

__all__ = ["NOT_QUICK", "is_quick", "mark_by_path", "markers_of_path", "select_quick"]

NOT_QUICK = frozenset({"slow", "processes", "lint", "extended"})
_BY_PATH = {
    "tests/e2e/*": "processes",
    "tests/lint/*": "lint",
    "tests/correctness/scenarios/*": "coverage",
    "tests/unit/raft/*": "coverage",
    "tests/unit/state/*": "coverage",
}
_RANDOM_CLUSTERS = ("tests/unit/raft/test_fuzzy.py", "tests/unit/raft/test_lab.py")
"""They reach a branch without showing its purpose, so they don't count for coverage."""


def markers_of_path(path: str) -> set[str]:
    """Return the markers that all tests in a file have."""
    markers = {marker for pattern, marker in _BY_PATH.items() if fnmatchcase(path, pattern)}
    return markers - {"coverage"} if path in _RANDOM_CLUSTERS else markers


def mark_by_path(item: pytest.Item) -> None:
    for marker in markers_of_path(item.nodeid.partition("::")[0]):
        item.add_marker(marker)


def is_quick(markers: Collection[str]) -> bool:
    return "promised" in markers or NOT_QUICK.isdisjoint(markers)


def select_quick(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect all but the quick tests, unless the command line selects tests."""
    if config.option.keyword or config.option.markexpr or config.args_source != pytest.Config.ArgsSource.TESTPATHS:
        return
    quick = {item: is_quick({mark.name for mark in item.iter_markers()}) for item in items}
    config.hook.pytest_deselected(items=[item for item in items if not quick[item]])
    items[:] = [item for item in items if quick[item]]
