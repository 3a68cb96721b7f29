"""docs/dev/rules.md lists each rule once, names code that exists, and a test fails if the rule is removed."""

import re
from typing import NamedTuple

import pytest

from tests.correctness.mutation import MUTATIONS
from tests.correctness.sim.bugs import BUGS
from tests.lint.definitions import ROOT, is_test, names_in

PAGE = ROOT / "docs" / "dev" / "rules.md"
RULES = range(1, 117)

LOCATION = re.compile(r"`([a-z_.]+):([A-Za-z_.0-9]+)`")


class Row(NamedTuple):
    number: int
    rule: str
    locations: list[tuple[str, str]]
    reason: str
    """Why no code implements the rule."""


def read_rows(text: str) -> list[Row]:
    rows = []
    for line in text.splitlines():
        if re.match(r"\| \d+ \|", line):
            number, rule, last = (cell.strip() for cell in line.strip("|").split(" | "))
            locations = LOCATION.findall(last)
            rows.append(Row(int(number), rule, locations, "" if locations else last))
    return rows


ROWS = read_rows(PAGE.read_text(encoding="utf-8"))


def test_every_rule_has_one_row() -> None:
    assert [row.number for row in sorted(ROWS)] == list(RULES)


@pytest.mark.parametrize("row", ROWS, ids=lambda row: str(row.number))
def test_code_that_a_rule_names_exists(row: Row) -> None:
    assert row.rule.endswith(".")
    for module, name in row.locations:
        path = ROOT / "coordd" / "coordd" / (module.replace(".", "/") + ".py")
        assert path.is_file(), module
        assert name in names_in(path), f"{module}:{name}"


@pytest.mark.parametrize("row", ROWS, ids=lambda row: str(row.number))
def test_rule_has_a_mutation_or_a_reason(row: Row) -> None:
    guarded = any(removal.rule == row.number for removal in MUTATIONS)
    guarded |= any(bug.rule == str(row.number) for bug in BUGS.values())
    if guarded:
        assert row.locations
    else:
        assert row.reason.startswith(("Does not apply: ", "Not yet: "))


def test_mutations_name_existing_tests() -> None:
    assert [test for removal in MUTATIONS for test in removal.tests if not is_test(f"tests/{test}")] == []


def test_invalid_row_is_detected() -> None:
    (row,) = read_rows("| 7 | A rule. | `raft.log:nowhere` |")
    with pytest.raises(AssertionError, match="nowhere"):
        test_code_that_a_rule_names_exists(row)
    assert not is_test("tests/unit/raft/test_log.py::test_nothing")
    assert not is_test("tests/unit/raft/no.py::test_nothing")
    assert not is_test("tests/correctness/scenarios/test_scenarios.py::test_scenario[nowhere]")
    (bare,) = read_rows("| 86 | A rule. | Something |")
    with pytest.raises(AssertionError):
        test_rule_has_a_mutation_or_a_reason(bare)


def test_design_table_lists_all_raft_modules() -> None:
    _, _, text = (
        (ROOT / "coordd/coordd/raft/DESIGN.md").read_text(encoding="utf-8").partition("| Module | Part (thesis) |")
    )
    named = set(re.findall(r"`(\w+\.py)`", text.partition("\n\n")[0]))
    vocabulary = {"__init__.py", "events.py", "output.py"}
    assert named == {module.name for module in (ROOT / "coordd" / "coordd" / "raft").glob("*.py")} - vocabulary
