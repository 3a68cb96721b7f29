"""In CI a skipped test fails the run, unless allowed_skips.txt lists it with a reason.

Otherwise the suite would stay green after a required program has gone missing.
"""

import os
import re
from pathlib import Path

import pytest

LIST = Path(__file__).with_name("allowed_skips.txt")


def read_allowed(path: Path) -> list[tuple[re.Pattern[str], str]]:
    """Return the lines as (node id pattern, reason). A line without a reason is an error."""
    allowed = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), start=1):
        if not line.strip() or line.startswith("#"):
            continue
        glob, _, reason = (part.strip() for part in line.partition("\t"))
        if not glob or not reason:
            raise pytest.UsageError(f"{path.name}:{number}: expected a node id, a tab and a reason, got {line!r}")
        allowed.append((re.compile(".*".join(re.escape(part) for part in glob.split("*"))), reason))
    return allowed


class SkipsFail:
    """Collects the skips that no line of the list allows, and fails the run if there were any."""

    def __init__(self, list_file: Path) -> None:
        self._allowed = read_allowed(list_file)
        self._offences: list[str] = []

    def _note(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        expected_failure = hasattr(report, "wasxfail")
        if not report.skipped or expected_failure:
            return
        if any(pattern.fullmatch(report.nodeid) for pattern, _ in self._allowed):
            return
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        self._offences.append(f"{report.nodeid}: {reason}")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._note(report)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._note(report)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._offences and session.exitstatus in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._offences:
            terminalreporter.section("skips that CI does not allow", red=True)
            for offence in sorted(set(self._offences)):
                terminalreporter.write_line(offence)
            terminalreporter.write_line(f"Install what they miss, or name them in {LIST.name} with a reason.")


def pytest_configure(config: pytest.Config) -> None:
    """Register the check in CI. With pytest-xdist only the controller does so, since it receives all reports."""
    if os.environ.get("CI") == "true" and not hasattr(config, "workerinput"):
        config.pluginmanager.register(SkipsFail(LIST), "skips-fail")
