"""Runs every `*.txt` script in this directory, and compares its trace with the expected one. See `README.md`."""

import os
from pathlib import Path

import pytest

from tests.correctness.scenarios.interpreter import Interpreter

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))
INDENT = "    "


def with_actual_traces(text: str) -> str:
    """Return the script with its expected traces replaced by the actual ones."""
    interpreter = Interpreter()
    lines: list[str] = []
    for line in text.splitlines():
        if line.startswith(INDENT):
            continue
        lines.append(line)
        if line.startswith("> "):
            lines += [INDENT + traced for traced in interpreter.run(line[2:])]
    return "\n".join(lines) + "\n"


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_scenario(script: Path) -> None:
    text = script.read_text(encoding="utf-8")
    actual = with_actual_traces(text)
    if os.environ.get("COORDD_REWRITE_SCENARIOS"):
        script.write_text(actual, encoding="utf-8")
    assert actual.splitlines() == text.splitlines()


def test_wrong_trace_is_detected() -> None:
    text = SCRIPTS[0].read_text(encoding="utf-8")
    expected = next(line for line in text.splitlines() if line.startswith(INDENT))
    assert with_actual_traces(text.replace(expected, expected + " or not", 1)) != text.replace(
        expected, expected + " or not", 1
    )


def test_scripts_are_found() -> None:
    assert len(SCRIPTS) >= 8
