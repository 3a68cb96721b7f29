"""CI's table of jobs runs each test once, and its runner reports every failure."""

import functools
import importlib
import itertools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Set
from pathlib import Path
from types import ModuleType
from unittest import mock

import pytest

from tests.compat.clients.__main__ import CLIENTS, LONG
from tests.compat.clients.helm.__main__ import SCENARIOS
from tests.lint.definitions import ROOT
from tests.support.processes import has_ended
from tests.support.runner.selection import is_quick, markers_of_path, markers_of_test
from tests.support.waiting import wait_for

with mock.patch.object(sys, "path", [str(ROOT / ".ci"), *sys.path]):
    features: ModuleType = importlib.import_module("features")
    jobs: ModuleType = importlib.import_module("jobs")
    runner: ModuleType = importlib.import_module("runner")

FILES = [str(file.relative_to(ROOT)) for file in (ROOT / "tests").rglob("test_*.py")]
COMMANDS = [command for job in jobs.JOBS for command in job.commands]
OWN_MARKERS = ("slow", "processes", "extended", "gate", "promised", "needs")
"""The markers that a test can declare, and that jobs select by."""
PRINT_NEEDS = """
import json, sys, pytest

class Plugin:
    def pytest_collection_finish(self, session):
        for item in session.items:
            needs = [need for mark in item.iter_markers("needs") for need in mark.args]
            print(json.dumps([item.nodeid.partition("::")[0], [mark.name for mark in item.iter_markers()], needs]))

sys.exit(pytest.main(["--collect-only", "-qqq", "-m", "needs", *sys.argv[1:]], [Plugin()]))
"""


@functools.cache
def parse(command: str) -> tuple[tuple[str, ...], tuple[str, ...], str]:
    """Return the paths, the ignored paths and the markers of a pytest command."""
    words = shlex.split(command)
    assert not {"-k", "--deselect", "--ignore-glob"} & {word.partition("=")[0] for word in words}, command
    pairs = list(itertools.pairwise(words))
    paths = tuple(word for option, word in pairs if word.startswith("tests") and option != "--ignore")
    return paths, tuple(word for option, word in pairs if option == "--ignore"), dict(pairs)["-m"]


def is_below(file: str, paths: Iterable[str]) -> bool:
    return any(f"{file}/".startswith(f"{path}/") for path in paths)


def selects(command: str, file: str, markers: Set[str]) -> bool:
    """Return whether a command runs a test with these markers. Repetitions with other seeds or Pythons don't count."""
    if command == ".ci/newcomer":
        return is_quick(markers)
    if not command.startswith("pytest "):
        return False
    paths, ignored, expression = parse(command)
    if (paths and not is_below(file, paths)) or is_below(file, ignored):
        return False
    return bool(eval(expression, {}, {name: name in markers for name in re.findall(r"\w+", expression)}))


@functools.cache
def kinds_of_tests() -> list[tuple[str, Set[str]]]:
    """Return a file of each kind that the jobs distinguish, with each combination of markers that makes sense."""
    named = {path for command in COMMANDS if command.startswith("pytest ") for path in sum(parse(command)[:2], ())}
    files = {(markers_of_path(file), *(is_below(file, [path]) for path in named)): file for file in FILES}
    return [
        (file, markers_of_test(file, {*own}))
        for file in files.values()
        for count in range(len(OWN_MARKERS) + 1)
        for own in itertools.combinations(("slow", "needs") if file.startswith("tests/lint") else OWN_MARKERS, count)
        if not {"extended", "promised"} <= {*own}
    ]


def misplaced(table: Iterable[object]) -> list[tuple[str, Set[str], list[str]]]:
    """Return the kinds of tests that don't run exactly once. Only `extended` tests run outside the gate."""
    wrong = []
    for file, markers in kinds_of_tests():
        runs = [job for job in table for command in job.commands if selects(command, file, markers)]
        if [job.stage == jobs.EXTENDED for job in runs] != ["extended" in markers]:
            wrong.append((file, markers, [job.name for job in runs]))
    return wrong


@functools.cache
def declared_needs() -> set[tuple[str, frozenset[str], str]]:
    """Return each need that a test declares, with the test's file and markers."""
    files = [file for file in FILES if "mark.needs(" in (ROOT / file).read_text(encoding="utf-8")]
    command, environment = [sys.executable, "-c", PRINT_NEEDS, *files], os.environ | {"PYTEST_ADDOPTS": ""}
    output = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    tests = [json.loads(line) for line in output.splitlines() if line.startswith("[")]
    return {(file, frozenset(markers), need) for file, markers, needs in tests for need in needs}


def unmet_needs(job: object) -> set[str]:
    """Return the needs of the job's tests that .ci/setup does not install, and that a run does not check first."""
    installed = shlex.split(jobs.setup([job]).commands[0])
    provided = {*installed, *jobs.ALWAYS_THERE.split(), *runner.requirements([job])}
    provided |= {program for name, program in jobs.CONDA_FORGE.items() if f"conda-forge/{name}" in installed}
    commands = [re.sub(r".* (?=pytest -q)", "", command) for command in job.commands]  # also those with a new seed
    return {
        need
        for file, markers, need in declared_needs()
        if jobs.PACKAGE_OF.get(need, need) not in provided
        and any(selects(command, file, markers) for command in commands)
    }


def test_each_job_gets_what_its_tests_need() -> None:
    assert {job.name: needs for job in jobs.JOBS if (needs := unmet_needs(job))} == {}


def test_missing_package_and_program_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "PACKAGES", jobs.PACKAGES.replace("man-db", ""))
    slow, chart = runner.select(["slow", "chart"])
    assert unmet_needs(slow) == {"man"}
    assert unmet_needs(chart._replace(conda_forge="")) == {"helm"}
    assert unmet_needs(runner.select(["ui"])[0]._replace(npm=False)) == {"npm"}


def test_only_extended_jobs_need_micromamba(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner.shutil, "which", lambda *_, **__: None)
    gate = runner.parse([])[0]
    assert "micromamba" not in runner.requirements(gate)
    assert "conda-forge" not in jobs.setup(gate).commands[0]
    for name in ("chart", "logins"):
        assert "micromamba" in runner.requirements(runner.select([name]))


def test_run_starts_no_job_on_a_host_that_lacks_a_requirement(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(runner, "ROOT", tmp_path)  # not a clone
    monkeypatch.setattr(runner, "HOST", jobs.HOST | {"mounts": jobs.Requirement("false", "allow them")})
    monkeypatch.setattr(runner, "run_job", lambda *_: pytest.fail("a job has started"))
    monkeypatch.setattr(sys, "argv", [".ci/run"])
    assert runner.main() == 2
    assert re.search(r"needs mounts: allow them\n.*needs history: .*--unshallow", capsys.readouterr().err, re.DOTALL)


@pytest.mark.needs("make")
@pytest.mark.parametrize("target", ["demo", "dev", "install", "test-unprivileged"])
def test_make_creates_the_environment_only_if_it_is_missing(tmp_path: Path, target: str) -> None:
    command = ["make", "--dry-run", "--file", ROOT / "Makefile", target]
    assert "-m venv" in subprocess.check_output(command, cwd=tmp_path, text=True)
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/pip").touch()
    assert "-m venv" not in subprocess.check_output(command, cwd=tmp_path, text=True)


def test_interpreter_is_resolved_and_an_older_one_is_refused(tmp_path: Path) -> None:
    (tmp_path / ".ci").mkdir()
    script = shutil.copy(ROOT / ".ci/python", tmp_path / ".ci")
    (tmp_path / "python3").symlink_to(sys.executable)
    environment = {"PATH": f"{tmp_path}:{os.defpath}"}
    shutil.copy(ROOT / ".python-version", tmp_path)
    assert subprocess.check_output([script], env=environment, text=True) == f"{Path(sys.executable).resolve()}\n"
    (tmp_path / ".python-version").write_text("3.100\n")
    refused = subprocess.run([script], env=environment, capture_output=True, text=True, check=False)
    assert (refused.returncode, refused.stdout) == (1, "")
    assert f"needs Python 3.100, but {tmp_path}/python3 is 3." in refused.stderr


def test_each_test_runs_once() -> None:
    assert misplaced(jobs.JOBS) == []


@pytest.mark.parametrize("name", ["lint", "readme", "slow", "real-processes", "ui", "more-seeds", "limits", "release"])
def test_missing_and_repeated_job_are_detected(name: str) -> None:
    assert misplaced([job for job in jobs.JOBS if job.name != name])
    assert misplaced([*jobs.JOBS, *runner.select([name])])


@pytest.mark.parametrize("job", jobs.SUBJECTS, ids=lambda job: job.name)
def test_gate_has_a_test_of_each_subject(job: object) -> None:
    files = [file for file in FILES if is_below(file, job.paths[:1])]
    assert all("extended" in markers_of_path(file) for file in files)
    assert any("pytest.mark.gate" in (ROOT / file).read_text(encoding="utf-8") for file in files)


def test_paths_of_the_jobs_exist() -> None:
    assert [path for job in jobs.JOBS for path in job.paths if not (ROOT / path).exists()] == []


@functools.cache
def source_files() -> list[str]:
    """Return the files of the programs, without the `__init__.py` of packages that hold all features."""
    files = (file for directory in features.SOURCE for file in (ROOT / directory).rglob("*") if file.is_file())
    paths = (str(file.relative_to(ROOT)) for file in files if file.suffix not in (".md", ".pyc", ".typed"))
    return [path for path in paths if not re.fullmatch(r"\w+/\w+(/server)?/__init__\.py", path)]


def test_each_source_file_has_a_feature() -> None:
    assert [path for path in source_files() if not features.features_of(path)] == [], "add it to .ci/features.py"
    assert not features.features_of("agent/coordd_agent/planted.py")


def test_each_name_in_the_table_of_features_occurs_in_the_source() -> None:
    modules = "".join(f"/{Path(path).with_suffix('')}/\n" for path in source_files())
    assert [name for name in " ".join(features.FEATURES.values()).split() if f"/{name}/" not in modules] == []


def test_jobs_cover_the_source_by_features_alone() -> None:
    special = [job for job in jobs.JOBS if job.name != "released-manual"]
    assert {feature for job in special for feature in job.features.split()} == features.FEATURES.keys()
    assert [job.name for job in jobs.JOBS if any(path.startswith(job.paths) for path in source_files())] == []


@pytest.mark.parametrize(
    "file", ["server/requests/two_phase/commit.py", "state/groups.py", "client/protocol/groups.py"]
)
def test_feature_selects_its_jobs_in_every_layer(file: str) -> None:
    assert {job.name for job in runner.select([], [f"coordd/coordd/{file}"])} >= {"groups", "transfers"}


def test_changed_paths_select_their_extended_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def selected(*arguments: str) -> set[str]:
        return {job.name for job in runner.parse(["--changed", "HEAD", *arguments])[0]}

    def git(*arguments: str) -> None:
        subprocess.run(
            ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments], cwd=tmp_path, check=True
        )

    monkeypatch.setattr(runner, "ROOT", tmp_path)
    (tmp_path / "release").mkdir()
    (tmp_path / "release" / "déb.py").write_text("a")
    git("init", "-q")
    git("add", ".")
    git("commit", "-qm", "first")
    assert selected() == set()
    git("mv", "release/déb.py", "deb.py")
    assert selected() == {"release"}
    (tmp_path / "agent/coordd_agent/ui").mkdir(parents=True)
    (tmp_path / "agent/coordd_agent/ui/new.js").touch()
    assert selected("lint") == {"lint", "logins", "release", "released-manual", "ui"}
    with pytest.raises(SystemExit, match="2"):
        runner.parse(["--changed", "nothing"])


def test_design_file_selects_no_job() -> None:
    assert runner.select([], ["coordd/coordd/raft/DESIGN.md", "agent/coordd_agent/dns/DESIGN.md"]) == []
    assert runner.select([], ["coordd/coordd/raft/DESIGN.md", "coordd/coordd/raft/election.py"])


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
    scenarios = ",".join(re.findall(r"COORDD_SCENARIOS=(\S+)", "\n".join(COMMANDS)))
    assert sorted(scenarios.split(",")) == sorted(SCENARIOS)


def test_gate_has_its_stages_in_order_and_real_processes_alone() -> None:
    gate = runner.parse([])[0]
    assert [stage for stage, _ in itertools.groupby(job.stage for job in gate)] == [
        "static",
        "deterministic",
        "processes",
    ]
    assert {job.cores for job in gate if job.stage == "processes"} == {runner.CORES}
    assert runner.parse(["--all"])[0] == runner.parse(["--list"])[0] == list(jobs.JOBS)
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


def test_summary_has_the_times_and_does_not_enforce_the_budget(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    busy = f"{sys.executable} -c 'import time\nwhile time.process_time() < 0.6: pass'"
    result = runner.run_job(jobs.Job("busy", "", "", (f"{busy} | cat", busy), minutes=0), tmp_path)
    assert result.cpu_s >= 1.2, "the children of both commands count"
    assert runner.summarize([result._replace(wall_s=75.0, cpu_s=119.8)], tmp_path) == 0
    assert re.search(r"busy +passed +1:15 +2:00 +0:00  over budget", capsys.readouterr().out)


def test_default_budgets_are_marked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    table = [jobs.Job("new", "", "", ()), jobs.Job("measured", "", "", (), minutes=jobs.MAX_MINUTES)]
    runner.list_jobs(table)
    assert re.search(r"30 min\* \n +measured +30 min  \n.* of which 30 are defaults", capsys.readouterr().out)
    runner.summarize([runner.Result(job, "passed", 1, 1) for job in table], tmp_path)
    assert re.search(r"30:00\*\nmeasured .* 30:00\n\* This budget is only the default", capsys.readouterr().out)


def test_job_that_hangs_fails_and_leaves_nothing_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pid_file = tmp_path / "pid"
    assert (
        runner.run_job(jobs.Job("leaks", "", "", (f"sleep 600 & echo $! >{pid_file}",)), tmp_path).outcome == "passed"
    )
    wait_for(lambda: has_ended(int(pid_file.read_text())), "the child to be killed")
    monkeypatch.setattr(runner, "TIMEOUT_S", 0.1)
    assert runner.run_job(jobs.Job("hangs", "", "", ("sleep 600",)), tmp_path).outcome == "FAILED"
