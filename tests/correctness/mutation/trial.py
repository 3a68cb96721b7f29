"""Does a test notice that something was taken out of the product?"""

import contextlib
import gc
import importlib
import importlib.metadata
import os
import tempfile
from collections.abc import Iterable, Sequence

import pytest

from tests.correctness.sim.mutation import Edit, planted
from tests.support.runner.examples import take_examples
from tests.support.runner.installed_copy import find_difference

__all__ = ["load", "notices"]

OPTIONS = [
    "-x",
    "-q",
    "--assert=plain",
    "--tb=no",
    "-p",
    "no:cacheprovider",
    "-p",
    "no:xdist",
    "-p",
    "no:hypothesispytest",
    "-p",
    "no:left-behind",
]


class _Count:
    """A pytest plugin."""

    def __init__(self) -> None:
        self.passed = 0
        self.failed = 0

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.failed += report.failed
        self.passed += report.passed and report.when == "call"


def load(tests: Iterable[str]) -> None:
    """Do what every child would spend more time on than on its test: import the tests with what they test, and pytest's
    plugins, and compare what is installed with the source."""
    take_examples(300)  # a random test ends with the first that fails
    find_difference()
    for plugin in importlib.metadata.entry_points(group="pytest11"):
        plugin.load()
    for path in sorted({test.partition(".py::")[0] for test in tests}):
        importlib.import_module(f"tests.{path.replace('/', '.')}")
    gc.freeze()


def notices(edits: Sequence[Edit], test: str) -> bool:
    """Whether the test, a node id below `tests/`, fails with these edits. To be asked in a child process of its own
    (`sim/children.py`): a test that fails may leave much behind.

    Raises: LookupError if an edit does not fit any more, RuntimeError if there was no such test to run.
    """
    count = _Count()
    silence = os.open(os.devnull, os.O_WRONLY)
    loud = os.dup(1), os.dup(2)
    # A folder of its own: pytest's runs at the same time disturb each other while they choose the next free number.
    with planted(*edits), tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        os.dup2(silence, 1)
        os.dup2(silence, 2)
        try:
            with contextlib.suppress(SystemExit):
                pytest.main([*OPTIONS, f"--basetemp={directory}/tests", f"tests/{test}"], [count])
        finally:
            os.dup2(loud[0], 1)
            os.dup2(loud[1], 2)
    if not count.passed and not count.failed:
        raise RuntimeError(f"tests/{test} was not run")
    return count.failed > 0
