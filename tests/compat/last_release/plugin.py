"""A pytest plugin for the unpacked release: it selects tests, makes them run the new code, and records outcomes.

This file is copied into the release, so `tests` is the release's package here. `__main__.py` writes the settings.
"""

import importlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support import fork_server

RELEASE = Path(__file__).parent
SETTINGS = json.loads((RELEASE / "last_release.json").read_text(encoding="utf-8"))
PACKAGES: dict[str, str] = SETTINGS["packages"]
"""The file of each package of the new version."""


def _run_coordctl(
    *arguments: str, environment: Mapping[str, str], stdin: bytes = b""
) -> "subprocess.CompletedProcess[str]":
    return fork_server.run("coordctl", arguments, {"COORD_TIMEOUT_S": "60", **environment}, stdin)


def pytest_configure(config: pytest.Config) -> None:
    # The fork server preloads internals of the new programs, which only its new version knows.
    fork_server.__file__ = SETTINGS["fork_server"]
    if not SETTINGS["imports_old_source"]:
        # The library's tests need one function of this module, whose other imports are internals of the old server.
        sys.modules["tests.unit.cli.small_cluster"] = SimpleNamespace(coordctl=_run_coordctl)
    elif (RELEASE / "tests/unit/cli/in_process.py").exists():
        importlib.import_module("tests.unit.cli.in_process").is_possible = lambda *_: False
    if not hasattr(config, "workerinput"):  # pytest-xdist's controller receives all reports
        config.pluginmanager.register(Recorder())


def _matches(test: str, *patterns: str) -> bool:
    return any(re.match(".*".join(map(re.escape, pattern.split("*"))), test) for pattern in patterns)


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Don't import the files that are left out, since the internals that they use may be gone."""
    return os.path.relpath(collection_path, RELEASE) in SETTINGS["left_out"] or None


def _is_selected(item: pytest.Function) -> bool:
    starts_programs = "environment" in item.fixturenames or bool(item.get_closest_marker("processes"))
    return (
        _matches(item.nodeid, *SETTINGS["tests"])
        and not _matches(item.nodeid, *SETTINGS["left_out"])
        and (starts_programs or not SETTINGS["imports_old_source"])
    )


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not _is_selected(item)])
    items[:] = filter(_is_selected, items)


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart() -> None:
    """Stop the run unless this process, a new interpreter and a forked program each import the intended source."""

    def require(condition: bool, problem: str) -> None:
        if not condition:
            raise pytest.UsageError(f"the wrong version runs: {problem}")

    for package, new in PACKAGES.items():
        file = importlib.import_module(package).__file__
        is_right = Path(file).is_relative_to(RELEASE) if SETTINGS["imports_old_source"] else file == new
        require(is_right, f"pytest imports {file}")
    code = f"for name in {list(PACKAGES)}: print(__import__(name).__file__, flush=True)\nraise SystemExit"
    started = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    for done in (started, fork_server.run("coordctl", [], first=code)):
        require(done.stdout.splitlines() == [*PACKAGES.values()], f"a program imports {done.stdout}{done.stderr}")
    fork_server._server.cache_clear()  # the tests' fork server must start after conftest.py has reset the signals


class Recorder:
    """Writes the outcome of each test, and of each file that can't be collected."""

    def __init__(self) -> None:
        self._outcomes: dict[str, str] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        test = re.sub(r"@[^\]]*$", "", report.nodeid)  # pytest-xdist appends the group
        outcome = "passed" if report.skipped and hasattr(report, "wasxfail") else report.outcome
        if (report.when == "call" or outcome != "passed") and self._outcomes.get(test) != "failed":
            self._outcomes[test] = outcome

    pytest_collectreport = pytest_runtest_logreport

    def pytest_sessionfinish(self) -> None:
        Path(SETTINGS["outcomes"]).write_text(json.dumps(self._outcomes), encoding="utf-8")
