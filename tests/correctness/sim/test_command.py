"""Tests the output and exit status of `python -m tests.correctness.sim`."""

import re
import shlex
from pathlib import Path

import pytest

from tests.correctness.sim import summary
from tests.correctness.sim.__main__ import main
from tests.correctness.sim.bugs import BUGS
from tests.correctness.sim.mutation import planted

pytestmark = pytest.mark.slow

Capture = pytest.CaptureFixture[str]
SHORT = ["--seeds", "1", "--seconds", "2", "--quiet"]


@pytest.fixture
def no_floors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the minimum activity, which a short run does not reach."""
    for name in summary.FLOORS:
        monkeypatch.setitem(summary.FLOORS, name, (0.0, float("inf")))


@pytest.mark.usefixtures("no_floors")
def test_missed_floors_are_named_and_fail_the_run(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    assert main(SHORT) == 0
    assert "too little" not in capsys.readouterr().out
    missed = list(summary.FLOORS)[1:]
    for name in missed:
        monkeypatch.setitem(summary.FLOORS, name, (1e9, float("inf")))
    assert main(SHORT) == 1
    assert re.findall("too little activity: (.*): ", capsys.readouterr().out) == missed
    assert main([*SHORT, "--no-floors"]) == 0


@pytest.mark.usefixtures("no_floors")
def test_slow_run_is_reported_on_request(capsys: Capture) -> None:
    assert main([*SHORT, "--min-speed", "0.001"]) == 0
    assert main([*SHORT, "--min-speed", "1e9"]) == 1
    assert "too little activity: speed: " in capsys.readouterr().out


def test_printed_command_replays_the_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.chdir(tmp_path)  # the trace is written to the working directory
    with planted(*BUGS["vote not stored"].edits):
        assert main(["--seeds", "1..3", "--seconds", "3.5", "--servers", "3", "--paranoid"]) == 1
        output = capsys.readouterr().out
        failure, replay = (
            re.findall("^seed .* FAILED: .*$", output, re.M)[0],
            re.findall("^replay: (.*)$", output, re.M)[0],
        )
        python, option, module, *arguments = shlex.split(replay)
        assert (python, option, module) == ("python", "-m", "tests.correctness.sim")
        assert main(arguments) == 1
    assert failure in capsys.readouterr().out.splitlines()
    assert (tmp_path / "trace.txt").stat().st_size > 1000
    assert main([*arguments, "--no-floors"]) == 0, "without the bug it passes"
