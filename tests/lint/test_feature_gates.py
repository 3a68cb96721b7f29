"""Tests that every feature gate is a named row of `messages/levels.py`, and is in the table of feature levels."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.reference.feature_levels import FEATURES, PAGE, page

ROOT = Path(__file__).parents[2]


def sources() -> dict[Path, str]:
    paths = (path for top in ("coordd", "agent", "cli") for path in (ROOT / top).rglob("*.py"))
    return {path: text for path in paths if "level" in (text := path.read_text(encoding="utf-8"))}


def literal_gates(source: str) -> Iterator[int]:
    """Yield the lines that compare a level with a number, or with a constant of the same module."""
    tree = ast.parse(source)
    assignments = (node for node in tree.body if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant))
    constants = {ast.unparse(node.targets[0]) for node in assignments}
    for node in ast.walk(tree):
        if isinstance(node, ast.Compare):
            parts = [node.left, *node.comparators]
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "require_level":
            parts = [node.func, node.args[0]]
        else:
            continue
        texts = list(map(ast.unparse, parts))
        is_literal = any((text.isdecimal() and text != "0") or text in constants for text in texts)
        if is_literal and any(re.search(r"(\b|_)level$", text) for text in texts):
            yield node.lineno


@pytest.mark.parametrize(
    "gate", ["rows.feature_level >= 7", "7 > level", "_NEW = 7; command.level < _NEW", "self.require_level(2, '')"]
)
def test_literal_gate_is_detected(gate: str) -> None:
    assert list(literal_gates(gate)) == [1]


def test_no_gate_is_a_literal() -> None:
    gates = [f"{path}:{line}" for path, source in sources().items() for line in literal_gates(source)]
    assert not gates, "declare a Feature in coordd/messages/levels.py, and compare with it"


def test_every_feature_gates_something() -> None:
    words = set(re.findall(r"(?:\.|import |, |    )([A-Z_]{4,})\b", "".join(sources().values())))
    assert not set(FEATURES) - words


def test_table_of_levels_is_current() -> None:
    assert PAGE.read_text(encoding="utf-8") == page(), "run `python -m tests.reference.feature_levels`"
    assert "\n- " in page(), "the newest level has no description"
