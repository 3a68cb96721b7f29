"""`coordctl demo`: its steps check expectations, and it cleans up."""

import json
import os
import subprocess
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import pytest

from coordd.testing.programs import LocalAgent, LocalServer
from coordd_cli.core.render import Renderer
from coordd_cli.dev.demo.report import Report
from coordd_cli.dev.demo.shell import rows_of
from coordd_cli.dev.demo.stage import CommandError, Stage
from coordd_cli.dev.demo.steps import STEPS, Step, play
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.support import COORDCTL


def good(stage: Stage) -> None:
    stage.report.command(["echo", "two words"])
    stage.expect(True, "all is well")


def bad(stage: Stage) -> None:
    stage.expect(False, "all is well")


def impossible(stage: Stage) -> None:
    raise CommandError("exit code 7 instead of 0")


def run(capsys: pytest.CaptureFixture[str], steps: list[Step], broken: Collection[str] = ()) -> dict[str, Any]:
    report = Report(as_json=True)
    play(steps, report, keep=False, broken=broken)
    document: dict[str, Any] = json.loads(capsys.readouterr().out)
    assert document["ok"] is not report.failed
    return document


def step(name: str, function: Callable[[Stage], None]) -> Step:
    return Step(name, name.title(), function)


def test_all_steps_pass(capsys: pytest.CaptureFixture[str]) -> None:
    document = run(capsys, [step("a", good), step("b", good)])
    assert document["ok"]
    assert [row["status"] for row in document["steps"]] == ["ok", "ok"]
    assert document["steps"][0]["commands"] == ["echo 'two words'"]


def test_unmet_expectation_fails_but_the_demo_continues(capsys: pytest.CaptureFixture[str]) -> None:
    document = run(capsys, [step("a", bad), step("b", good)])
    assert document["steps"][0]["expected"] == "all is well"
    assert [row["status"] for row in document["steps"]] == ["failed", "ok"]
    assert document["steps"][0]["error"] == "did not hold: all is well"


def test_failed_command_skips_the_remaining_steps(capsys: pytest.CaptureFixture[str]) -> None:
    document = run(capsys, [step("a", impossible), step("b", good)])
    assert [row["status"] for row in document["steps"]] == ["failed", "skipped"]


def test_break_option_inverts_expectations(capsys: pytest.CaptureFixture[str]) -> None:
    document = run(capsys, [step("a", good), step("b", good), step("c", bad)], {"a", "c"})
    assert [row["status"] for row in document["steps"]] == ["failed", "ok", "ok"]


@pytest.mark.processes
def test_demo_removes_its_files_and_processes(capsys: pytest.CaptureFixture[str]) -> None:
    seen: list[Stage] = []

    def look(stage: Stage) -> None:
        seen.append(stage)
        stage.start_http().log.touch()

    run(capsys, [step("a", look)])
    assert not seen[0].folder.exists()
    assert not seen[0].helpers[0].alive


def test_commands_run_as_printed_and_show_their_results(capsys: pytest.CaptureFixture[str]) -> None:
    def use_shell(stage: Stage) -> None:
        (stage.folder / "key").write_text("a $b*")
        stage.shell.define("KEY=$(cat key)")
        stage.shell.run_all('echo "$KEY"', "echo second")
        stage.shell.run("echo refused >&2; exit 4", may_fail=True)
        stage.shell.run("exit 7")

    report = Report(as_json=False)
    play([step("a", use_shell)], report, keep=False, broken=())
    assert [line.strip() for line in capsys.readouterr().out.splitlines()[2:10]] == [
        *("$ KEY=$(cat key)", '$ echo "$KEY"', "a $b*", "$ echo second", "second"),
        *("$ echo refused >&2; exit 4", "refused", "$ exit 7"),
    ]
    assert report.steps[0].error.startswith("CommandError: exit code 7")


def test_rows_of_a_table_keep_empty_cells_and_spaces(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"name": "a long name", "held_by": "", "token": "7"}, {"name": "b", "held_by": "x y", "token": ""}]
    Renderer("table").rows(rows, list(rows[0]))
    assert rows_of(capsys.readouterr().out) == rows
    assert rows_of("") == []


def test_step_names_are_unique() -> None:
    names = [demo_step.name for demo_step in STEPS]
    assert len(names) == len(set(names))
    assert "all" not in names


def demo(environment: dict[str, str], directory: Path) -> tuple[int, dict[str, Any]]:
    done = subprocess.run(
        [*COORDCTL, "demo", "--json"],
        env={**environment, "TMPDIR": str(directory)},
        capture_output=True,
        text=True,
        timeout=500,
    )
    assert done.stdout, done.stderr
    document: dict[str, Any] = json.loads(done.stdout)
    return done.returncode, document


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_demo_passes(environment: dict[str, str], short_dir: Path) -> None:
    status, document = demo(environment, short_dir)
    assert {row["name"]: row["error"] for row in document["steps"] if row["status"] != "ok"} == {}
    assert [row["name"] for row in document["steps"] if not row["expected"]] == []
    assert (status, document["ok"]) == (0, True)
    assert os.listdir(short_dir) == []
    assert list(document["steps"][0]) == [
        "name",
        "title",
        "status",
        "seconds",
        "commands",
        "shown",
        "error",
        "expected",
    ]
    enter, *commands = (line for row in document["steps"] for line in row["commands"])
    assert enter.startswith(f"cd {short_dir}/")
    assert [line for line in commands if len(line) > 90 or str(short_dir) in line] == []


@pytest.mark.processes
def test_kept_cluster_has_no_dead_agent(tmp_path: Path) -> None:
    stages: list[Stage] = []

    def kill_agent(stage: Stage) -> None:
        stages.append(stage)
        raft, client, dns, http = own_ports(4)
        stage.agents["h1"] = agent = LocalAgent(stage.folder / "h1", "h1", (dns, http))
        agent.configure([LocalServer(tmp_path, "s1", (raft, client))])
        agent.start()
        agent.kill()

    try:
        play([step("a", kill_agent)], Report(as_json=True), keep=True, broken=())
        assert stages[0].agents["h1"].running
    finally:
        stages[0].keep = False
        stages[0].close()


@pytest.mark.processes
def test_break_option_refuses_an_unknown_step(environment: dict[str, str]) -> None:
    command = [*COORDCTL, "demo", "--break", "leg"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, "there is no step leg; there are http, " in done.stderr) == (2, True)
