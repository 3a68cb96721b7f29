"""Test selection: plain `pytest` runs the quick tests, and tests named on the command line always run.

The markers in pyproject.toml decide what is quick, and the jobs in .ci/jobs.py select by them.
"""

import functools
import re
from collections.abc import Collection, Set
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

__all__ = [
    "NOT_QUICK",
    "is_not_needed",
    "is_quick",
    "mark_by_path",
    "markers_of_path",
    "markers_of_test",
    "select_quick",
]

NOT_QUICK = frozenset({"slow", "needs", "processes", "lint", "extended"})
_EXTENDED_SUBJECTS = "backups datacenters disks groups members monitoring processes systemd ui upgrades"
"""Of these directories, the gate has only the tests with the marker `gate` or `promised`."""
_BY_PATH = {
    "tests/e2e/*": "processes",
    **{f"tests/e2e/{subject}/*": "extended" for subject in _EXTENDED_SUBJECTS.split()},
    "tests/lint/*": "lint",
    "tests/correctness/scenarios/*": "coverage",
    "tests/unit/raft/*": "coverage",
    "tests/unit/state/*": "coverage",
}
_RANDOM_CLUSTERS = ("tests/unit/raft/test_fuzzy.py", "tests/unit/raft/test_lab.py")
"""They reach a branch without showing its purpose, so they don't count for coverage."""
_MODULE_MARKER = re.compile(r"^pytestmark = \[?pytest\.mark\.(\w+)", re.MULTILINE)


@functools.cache
def markers_of_path(path: str) -> frozenset[str]:
    """Return the markers that the tests in a file have, unless `markers_of_test` makes an exception."""
    markers = frozenset(marker for pattern, marker in _BY_PATH.items() if fnmatchcase(path, pattern))
    return markers - {"coverage"} if path in _RANDOM_CLUSTERS else markers


def markers_of_test(path: str, own: Set[str]) -> Set[str]:
    return own | (markers_of_path(path) - ({"extended"} if {"gate", "promised"} & own else set()))


def mark_by_path(item: pytest.Item) -> None:
    """Add the file's markers. Tests without processes are distributed by file: their fixtures are then built once,
    and pytest-xdist needs quadratic time in the number of groups."""
    path, own = item.nodeid.partition("::")[0], {mark.name for mark in item.iter_markers()}
    markers = markers_of_test(path, own)
    for marker in markers - own:
        item.add_marker(marker)
    if not {"processes", "xdist_group", "extended"} & markers:
        item.add_marker(pytest.mark.xdist_group(path))


def is_quick(markers: Collection[str]) -> bool:
    return "promised" in markers or NOT_QUICK.isdisjoint(markers)


def _runs_quick_tests(config: pytest.Config) -> bool:
    """Return whether the command line selects no tests."""
    return config.args_source == pytest.Config.ArgsSource.TESTPATHS and not (
        config.option.keyword or config.option.markexpr
    )


def is_not_needed(config: pytest.Config, file: Path) -> bool:
    """Return whether only the quick tests run, and this file has none. Importing it would take time for nothing."""
    if not (_runs_quick_tests(config) and file.match("test_*.py")):
        return False
    text = file.read_text(encoding="utf-8")
    markers = markers_of_path(file.relative_to(config.rootpath).as_posix()) | {*_MODULE_MARKER.findall(text)}
    return not is_quick(markers) and "mark.promised" not in text


def select_quick(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect all but the quick tests, unless the command line selects tests."""
    if not _runs_quick_tests(config):
        return
    quick = {item: is_quick({mark.name for mark in item.iter_markers()}) for item in items}
    config.hook.pytest_deselected(items=[item for item in items if not quick[item]])
    items[:] = [item for item in items if quick[item]]
