"""CI's table of jobs leaves out no test, and its runner reports every failure."""

import importlib
import itertools
import re
import shlex
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from unittest import mock

import pytest

from tests.compat.clients.__main__ import CLIENTS, LONG
from tests.lint.definitions import ROOT
from tests.support.processes import has_ended
from tests.support.runner.selection import is_quick, markers_of_path
from tests.support.waiting import wait_for

with mock.patch.object(sys, "path", [str(ROOT / ".ci"), *sys.path]):
    jobs: ModuleType = importlib.import_module("jobs")
    runner: ModuleType = importlib.import_module("runner")

FILES = [str(file.relative_to(ROOT)) for file in (ROOT / "tests").rglob("test_*.py")]
COMMANDS = [command for job in jobs.JOBS for command in job.commands]
OWN_MARKERS = ("slow", "processes", "extended", "promised", "needs")
"""The markers that a test can declare, and that jobs select by."""


def selects(command: str, file: str, markers: set[str]) -> bool:
    """Return whether a job's command runs a test with these markers."""
    if command == ".ci/newcomer":  # the README's tests, which skip what a plain Debian lacks
        return is_quick(markers) and "needs" not in markers
    if "make coverage" in command:
        command = re.findall(r"coverage run -m (pytest .*) \$\(ARGS\)", (ROOT / "Makefile").read_text())[0]
    if not command.startswith("pytest "):
        return False
    words = shlex.split(command)
    options = dict(itertools.pairwise(words))
    assert not {"-k", "--deselect", "--ignore-glob"} & {word.partition("=")[0] for word in words}, command
    paths = [word for option, word in itertools.pairwise(words) if word.startswith("tests") and option != "--ignore"]
    ignored = [word for option, word in itertools.pairwise(words) if option == "--ignore"]
    if not file.startswith(tuple(paths or [""])) or file.startswith(tuple(ignored)):
        return False
    return bool(eval(options["-m"], {}, {name: name in markers for name in re.findall(r"\w+", options["-m"])}))


def kinds_of_tests() -> Iterator[tuple[str, set[str]]]:
    """Yield a file of each directory, with each combination of markers that its tests could have."""
    for file in {(Path(file).parent, *markers_of_path(file)): file for file in FILES}.values():
        for count in range(len(OWN_MARKERS) + 1):
            for own in itertools.combinations(OWN_MARKERS, count):
                yield file, markers_of_path(file) | {*own}


def left_out(table: list[object]) -> list[tuple[str, set[str]]]:
    """Return the kinds of tests that no job runs. Only `extended` tests may be outside the gate."""
    gate = [command for job in table if job.stage != jobs.EXTENDED for command in job.commands]
    every = [command for job in table for command in job.commands]
    return [
        (file, markers)
        for file, markers in kinds_of_tests()
        if not any(selects(command, file, markers) for command in (every if "extended" in markers else gate))
    ]


def test_each_test_is_in_a_job() -> None:
    assert left_out(jobs.JOBS) == []


@pytest.mark.parametrize(
    "name", ["lint", "readme", "coverage", "slow", "real-processes", "limits", "large-state", "release"]
)
def test_missing_job_is_detected(name: str) -> None:
    assert left_out([job for job in jobs.JOBS if job.name != name])


def test_each_file_with_tests_is_collected() -> None:
    with_tests = re.compile(r"^(async )?def test_", re.MULTILINE)
    others = (file for file in (ROOT / "tests").rglob("*.py") if not file.name.startswith("test_"))
    assert [file for file in others if with_tests.search(file.read_text(encoding="utf-8"))] == []


def test_each_third_party_client_is_in_a_job() -> None:
    named = {words[1] for command in COMMANDS if (words := re.search(r"tests\.compat\.clients ?(.*)", command))}
    assert named == {"", *LONG}, "without a name, all but the long clients run"
    assert CLIENTS.keys() >= LONG


def test_each_part_of_a_divided_suite_is_in_a_job() -> None:
    for command in COMMANDS:
        if part := re.fullmatch(r"(.*--part )\d+/(\d+)", command):
            assert {f"{part[1]}{number + 1}/{part[2]}" for number in range(int(part[2]))} <= {*COMMANDS}


def test_gate_has_its_stages_in_order_and_real_processes_alone() -> None:
    gate = runner.select([], everything=False)
    assert [stage for stage, _ in itertools.groupby(job.stage for job in gate)] == [
        "static",
        "deterministic",
        "processes",
    ]
    assert {job.cores for job in gate if job.stage == "processes"} == {runner.CORES}
    assert runner.select([], everything=True) == list(jobs.JOBS)
    assert len({job.name for job in jobs.JOBS} | {job.stage for job in jobs.JOBS}) == len(jobs.JOBS) + 4


def test_markers_of_the_jobs_are_declared() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["pytest"]["ini_options"]
    declared = {line.partition(":")[0] for line in settings["markers"]} - {"xdist_group"}
    assert declared == {*OWN_MARKERS, *(marker for file in FILES for marker in markers_of_path(file))}


def test_run_reports_each_failure_and_continues(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    table = [
        jobs.Job("first", "static", "", ("echo one; exit 1", "echo two")),
        jobs.Job("second", "static", "", ("true",)),
        jobs.Job("third", "processes", "", ("false | cat",)),
        jobs.Job("gone", "extended", "", ("exit 3",), may_be_left_out=True),
        jobs.Job("internal-error", "extended", "", ("exit 3",)),
    ]
    assert runner.summarize(list(runner.run_jobs(table, tmp_path)), tmp_path) == 1
    output = capsys.readouterr().out
    assert re.findall("to repeat: .ci/run (.*)", output) == ["first", "third", "internal-error"]
    assert re.search(r"second +passed.*\n.*\ngone +left out", output)
    assert {"one", "two"} <= {*(tmp_path / "first.log").read_text().splitlines()}
    assert runner.summarize(list(runner.run_jobs(table[1:2], tmp_path)), tmp_path) == 0


def test_job_that_hangs_fails_and_leaves_nothing_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pid_file = tmp_path / "pid"
    assert (
        runner.run_job(jobs.Job("leaks", "", "", (f"sleep 600 & echo $! >{pid_file}",)), tmp_path).outcome == "passed"
    )
    wait_for(lambda: has_ended(int(pid_file.read_text())), "the child to be killed")
    monkeypatch.setattr(runner, "TIMEOUT_S", 0.1)
    assert runner.run_job(jobs.Job("hangs", "", "", ("sleep 600",)), tmp_path).outcome == "FAILED"
