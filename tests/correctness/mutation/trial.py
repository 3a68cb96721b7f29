"""Runs one test against one mutation."""

import contextlib
import gc
import importlib
import importlib.metadata
import os
import tempfile
from collections.abc import Iterable, Sequence

import pytest
from hypothesis import Phase, settings

from tests.correctness.sim.mutation import Edit, planted
from tests.support.runner.examples import take_examples
from tests.support.runner.installed_copy import find_difference

_DISABLED_PLUGINS = ("cacheprovider", "xdist", "hypothesispytest", "left-behind")
OPTIONS = ["-x", "-q", "--assert=plain", "--tb=no", *(f"-pno:{plugin}" for plugin in _DISABLED_PLUGINS)]


class _Count:
    """A pytest plugin that counts results."""

    def __init__(self) -> None:
        self.passed = 0
        self.failed = 0

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.failed += report.failed
        self.passed += report.passed and report.when == "call"


def preload(tests: Iterable[str]) -> None:
    """Do the slow setup once, before forking: import the tests and pytest's plugins, and check the installation."""
    take_examples(300)  # a property test stops at its first failure
    # Shrinking can take minutes, and nobody reads the example.
    settings.register_profile("mutation", settings(phases=(Phase.explicit, Phase.generate)))
    settings.load_profile("mutation")
    find_difference()
    for plugin in importlib.metadata.entry_points(group="pytest11"):
        # Hypothesis's plugin, if loaded but disabled, fails property tests with a warning about its initialization.
        if plugin.name not in _DISABLED_PLUGINS:
            plugin.load()
    for path in sorted({test.partition(".py::")[0] for test in tests}):
        importlib.import_module(f"tests.{path.replace('/', '.')}")
    gc.freeze()


def is_detected_by(edits: Sequence[Edit], test: str) -> bool:
    """Return whether a test, given as a node ID below `tests/`, fails with these edits.

    Call this in a child process, because a failing test may leave threads and files behind.

    Raises:
        LookupError: if an edit no longer matches the source, or uses an undefined name.
        RuntimeError: if the test did not run.
    """
    count = _Count()
    silence = os.open(os.devnull, os.O_WRONLY)
    saved = os.dup(1), os.dup(2)
    # Parallel pytest runs would race for the next numbered temporary directory.
    with planted(*edits), tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        os.dup2(silence, 1)
        os.dup2(silence, 2)
        try:
            with contextlib.suppress(SystemExit):
                pytest.main([*OPTIONS, f"--basetemp={directory}/tests", f"tests/{test}"], [count])
        finally:
            os.dup2(saved[0], 1)
            os.dup2(saved[1], 2)
    if not count.passed and not count.failed:
        raise RuntimeError(f"tests/{test} was not run")
    return count.failed > 0
