"""docs/dev/rules.md is true: every rule is there once, what it names exists, and something fails without it."""

import ast
import functools
import re
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.correctness.mutation import REMOVALS
from tests.correctness.sim.bugs import BUGS

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "dev" / "rules.md"
RULES = range(1, 113)
MAX_THAT_DO_NOT_APPLY = 15

PLACE = re.compile(r"`([a-z_.]+):([A-Za-z_.0-9]+)`")
TEST = re.compile(r"`(tests/[^`]+)`")


class Row(NamedTuple):
    number: int
    rule: str
    places: list[tuple[str, str]]
    reason: str
    """Why it lives nowhere."""


def read_rows(text: str) -> list[Row]:
    found = []
    for line in text.splitlines():
        if re.match(r"\| \d+ \|", line):
            number, rule, last = (cell.strip() for cell in line.strip("|").split(" | "))
            places = PLACE.findall(last)
            found.append(Row(int(number), rule, places, "" if places else last))
    return found


ROWS = read_rows(PAGE.read_text(encoding="utf-8"))


@functools.cache
def names_in(path: Path) -> frozenset[str]:
    """Qualified names of what a module defines: functions, classes, what they contain, and assignments."""
    names: set[str] = set()

    def collect(node: ast.AST, prefix: str) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                names.add(prefix + child.name)
                if isinstance(child, ast.ClassDef):
                    collect(child, f"{prefix}{child.name}.")
            elif isinstance(child, ast.Assign | ast.AnnAssign):
                targets = child.targets if isinstance(child, ast.Assign) else [child.target]
                names.update(prefix + target.id for target in targets if isinstance(target, ast.Name))

    collect(ast.parse(path.read_text(encoding="utf-8")), "")
    return frozenset(names)


def exists(test: str) -> bool:
    """Whether a node id names a test; of parameters, those of the scenarios are looked up too."""
    path, _, name = test.partition("::")
    name, _, case = name.partition("[")
    file = ROOT / path
    if not file.is_file() or name not in names_in(file) or not name.startswith(("test_", "Test")):
        return False
    return not case or (file.parent / f"{case.removesuffix(']')}.txt").is_file()


def test_every_rule_has_one_row() -> None:
    assert [row.number for row in sorted(ROWS)] == list(RULES)


@pytest.mark.parametrize("row", ROWS, ids=lambda row: str(row.number))
def test_what_a_row_names_exists(row: Row) -> None:
    assert row.rule.endswith(".")
    for module, name in row.places:
        path = ROOT / "coordd" / "coordd" / (module.replace(".", "/") + ".py")
        assert path.is_file(), module
        assert name in names_in(path), f"{module}:{name}"


@pytest.mark.parametrize("row", ROWS, ids=lambda row: str(row.number))
def test_something_fails_without_a_rule_or_the_row_says_why_not(row: Row) -> None:
    guarded = any(removal.rule == row.number for removal in REMOVALS)
    guarded |= any(bug.rule == str(row.number) for bug in BUGS.values())
    if guarded:
        assert row.places
    else:
        assert row.reason.startswith(("Does not apply: ", "Not yet: "))


def test_the_removals_name_tests_that_exist() -> None:
    assert [test for removal in REMOVALS for test in removal.tests if not exists(f"tests/{test}")] == []


def test_few_rules_do_not_apply() -> None:
    assert sum(row.reason.startswith("Does not apply") for row in ROWS) <= MAX_THAT_DO_NOT_APPLY


def test_a_wrong_row_is_noticed() -> None:
    (row,) = read_rows("| 7 | A rule. | `raft.log:nowhere` |")
    with pytest.raises(AssertionError, match="nowhere"):
        test_what_a_row_names_exists(row)
    assert not exists("tests/unit/raft/test_log.py::test_nothing")
    assert not exists("tests/unit/raft/no.py::test_nothing")
    assert not exists("tests/correctness/scenarios/test_scenarios.py::test_scenario[nowhere]")
    (bare,) = read_rows("| 86 | A rule. | Something |")
    with pytest.raises(AssertionError):
        test_something_fails_without_a_rule_or_the_row_says_why_not(bare)


def test_the_table_of_the_core_names_all_its_modules() -> None:
    _, _, text = (ROOT / "coordd" / "DESIGN.md").read_text(encoding="utf-8").partition("| Module | Part (thesis) |")
    named = set(re.findall(r"`(\w+\.py)`", text.partition("\n\n")[0]))
    vocabulary = {"__init__.py", "events.py", "output.py"}
    assert named == {module.name for module in (ROOT / "coordd" / "coordd" / "raft").glob("*.py")} - vocabulary
