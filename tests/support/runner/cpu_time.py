"""A pytest plugin that updates slow.txt. It needs root.

`pytest -p tests.support.runner.cpu_time -n 2 tests/unit/cli` measures the tests of that directory. It counts CPU
time, including child processes, so other load on the machine has no effect.
"""

import os
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.runner.needs import control_groups
from tests.support.runner.selection import LIST, name_of, read_seconds

SLOW_S = 0.25


class CpuMeter:
    """Adds the CPU time of each test to its report, in each process that runs tests."""

    def __init__(self) -> None:
        group = Path(control_groups()[0]) / f"coordd-tests-{os.getpid()}"
        group.mkdir()
        (group / "cgroup.procs").write_text(str(os.getpid()))
        self._usage = group / "cpu.stat"
        self._before = 0

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        now = int(self._usage.read_text().split()[1])
        report.cpu_s = (now - self._before) / 1e6
        self._before = now
        return report


class SlowListWriter:
    """Collects the reports of all processes, and writes slow.txt."""

    def __init__(self) -> None:
        self._seconds = Counter[str]()
        self._skipped = set[str]()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[name_of(report.nodeid)] += report.cpu_s
        if report.skipped:
            self._skipped.add(name_of(report.nodeid))

    def pytest_sessionfinish(self) -> None:
        measured = {name: seconds for name, seconds in self._seconds.items() if name not in self._skipped}
        others = {name: seconds for name, seconds in read_seconds().items() if name not in measured}
        slow = {name: seconds for name, seconds in measured.items() if seconds >= SLOW_S}
        lines = [f"{seconds:.1f}\t{name}\n" for name, seconds in sorted((others | slow).items())]
        LIST.write_text("".join(lines), encoding="utf-8")


def pytest_configure(config: pytest.Config) -> None:
    in_worker = hasattr(config, "workerinput")
    if in_worker or not config.getoption("numprocesses"):
        config.pluginmanager.register(CpuMeter())
    if not in_worker:
        config.pluginmanager.register(SlowListWriter())
