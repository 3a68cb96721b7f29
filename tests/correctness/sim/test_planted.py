"""Tests that each planted bug still applies to the source, and has a recorded seed that detects it."""

import pytest

from tests.correctness.sim.bugs import BUGS, Bug
from tests.correctness.sim.mutation import Edit, planted
from tests.correctness.sim.planted import CPU_LIMIT_S, hunt, recorded


def test_all_packages_have_enough_planted_bugs() -> None:
    below = [name for name, bug in BUGS.items() if any(edit.where.startswith("coordd.storage") for edit in bug.edits)]
    served = [name for name, bug in BUGS.items() if any(edit.where.startswith("coordd.server") for edit in bug.edits)]
    assert len(BUGS) >= 30
    assert len(below) >= 6
    assert served


@pytest.mark.parametrize("name", BUGS)
def test_bug_applies_and_has_a_recorded_seed(name: str) -> None:
    with planted(*BUGS[name].edits):
        pass
    catch = recorded()[name]
    assert catch.seconds < CPU_LIMIT_S
    assert catch.by.startswith("seed ")


def test_no_records_of_removed_bugs() -> None:
    assert set(recorded()) <= set(BUGS)


@pytest.mark.slow
def test_harmless_edit_survives() -> None:
    name = "vote not stored"
    edit = BUGS[name].edits[0]
    BUGS["harmless"] = type(BUGS[name])("1", (edit._replace(new=edit.old),))
    try:
        assert hunt("harmless", range(1, 3)) is None
    finally:
        del BUGS["harmless"]


def test_edit_that_only_crashes_is_not_a_catch(monkeypatch: pytest.MonkeyPatch) -> None:
    edit = Edit("coordd.raft.leadership:advance_commit", "r.recount", "r.renamed")
    monkeypatch.setitem(BUGS, "stale", Bug("1", (edit,)))
    assert hunt("stale", range(1, 2)) is None
