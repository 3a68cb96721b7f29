"""`python -m tests.correctness.sim` says what went wrong, and ends with 1 for it."""

import re
import shlex
from pathlib import Path

import pytest

from tests.correctness.sim import summary
from tests.correctness.sim.__main__ import main
from tests.correctness.sim.bugs import BUGS
from tests.correctness.sim.mutation import planted

Told = pytest.CaptureFixture[str]
SHORT = ["--seeds", "1", "--seconds", "2", "--quiet"]


@pytest.fixture
def no_floors(monkeypatch: pytest.MonkeyPatch) -> None:
    """A short run reaches few of them."""
    for name in summary.FLOORS:
        monkeypatch.setitem(summary.FLOORS, name, (0.0, float("inf")))


@pytest.mark.usefixtures("no_floors")
def test_missed_floors_are_named_and_fail_the_run(monkeypatch: pytest.MonkeyPatch, capsys: Told) -> None:
    assert main(SHORT) == 0
    assert "too little" not in capsys.readouterr().out
    missed = list(summary.FLOORS)[1:]
    for name in missed:
        monkeypatch.setitem(summary.FLOORS, name, (1e9, float("inf")))
    assert main(SHORT) == 1
    assert re.findall("too little: (.*): ", capsys.readouterr().out) == missed
    assert main([*SHORT, "--no-floors"]) == 0


@pytest.mark.usefixtures("no_floors")
def test_slow_run_is_reported_on_request(capsys: Told) -> None:
    assert main([*SHORT, "--least-speed", "0.001"]) == 0
    assert main([*SHORT, "--least-speed", "1e9"]) == 1
    assert "too little: speed: " in capsys.readouterr().out


def test_the_line_that_is_printed_replays_the_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Told
) -> None:
    monkeypatch.chdir(tmp_path)  # the trace lies where the command was typed
    with planted(*BUGS["vote not stored"].edits):
        assert main(["--seeds", "1..3", "--seconds", "3.5", "--servers", "3", "--paranoid"]) == 1
        told = capsys.readouterr().out
        failure, replay = re.findall("^seed .* FAILED: .*$", told, re.M)[0], re.findall("^replay: (.*)$", told, re.M)[0]
        python, option, module, *arguments = shlex.split(replay)
        assert (python, option, module) == ("python", "-m", "tests.correctness.sim")
        assert main(arguments) == 1
    assert failure in capsys.readouterr().out.splitlines()
    assert (tmp_path / "trace.txt").stat().st_size > 1000
    assert main([*arguments, "--no-floors"]) == 0, "without the bug it passes"
