"""Checks that no order of events loses or invents a change of a mirrored prefix, and that planted bugs are found."""

import pytest

from coordd.state.datacenters import mirror_rules
from tests.correctness.model_check.mirror.model import SCOPES, MirrorModel, Side, Tables
from tests.correctness.model_check.mirror.move_model import MOVES, MoveModel
from tests.correctness.model_check.search import Result, search
from tests.correctness.sim.mutation import Edit, planted

pytestmark = pytest.mark.slow

SECONDS = 60.0


def search_scope(scope: str) -> Result:
    return search(MoveModel(MOVES[scope]) if scope in MOVES else MirrorModel(*SCOPES[scope]), SECONDS)


@pytest.mark.parametrize("scope", [*SCOPES, *MOVES])
def test_every_order_of_events(scope: str) -> None:
    result = search_scope(scope)
    assert not result.violation, str(result)
    assert result.complete, str(result)


def test_position_differs_after_each_restart_of_the_mirror() -> None:
    first, second = (mirror_rules.begun("p", "dc1", Tables(Side(index=index))) for index in (1, 2))
    assert mirror_rules.position(first) != mirror_rules.position(second)


def test_few_inferred_deletions_need_no_confirmation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror_rules, "MAX_PARTS", 2)
    result = search_scope("copies")
    assert result.complete, str(result)


BUGS = {
    "a part is applied at any position": (
        "late answers",
        Edit("coordd.state.datacenters.mirror_rules:_taken", "or part.after != position(copy)", ""),
        "never had that state",
    ),
    "a page is sent without the changes of earlier pages": (
        "copies",
        Edit("coordd.state.datacenters.mirror_rules:next_part", "(*changes, *keys)", "keys"),
        "never had that state",
    ),
    "keys that the primary lacks are deleted without confirmation": (
        "own keys",
        Edit("coordd.state.datacenters.mirror_rules:_with_page", "and not copy.agreed", "and False"),
        "has inferred",
    ),
    "conflicts are not saved": (
        "promotion",
        Edit("coordd.state.datacenters.mirror_rules:_replace", "if copy.is_only_here(written)", "if False"),
        "has lost",
    ),
    "a restore on the other side goes unnoticed": (
        "restore",
        Edit("coordd.state.datacenters.mirror_rules:_taken", "if part.forked and copy.lineage", "if False"),
        "has lost",
    ),
    "reused revisions go unnoticed": (
        "lost history",
        Edit("coordd.state.datacenters.mirror_rules:next_part", "or not there.has_had(after)", ""),
        "never had that state",
    ),
    "a promotion keeps the epoch": (
        "two promotions",
        Edit("coordd.state.datacenters.mirror_rules:promoted", "epoch=copy.epoch + 1, ", ""),
        "writes despite",
    ),
    "the next owner does not wait for the last keys": (
        "one move",
        Edit("coordd.state.datacenters.mirror_rules:take", "new.whole and not part.more", "new.whole"),
        "lacks an acknowledged write",
    ),
    "any complete mirror becomes the owner": (
        "one move",
        Edit("coordd.state.datacenters.mirror_rules:take", "or new.holder != cluster", ""),
        "both clusters write",
    ),
    "a claim of an earlier epoch counts": (
        "three moves",
        Edit("coordd.state.groups:has_taken", " and claim.epoch >= home.epoch", ""),
        "gives up ownership too early",
    ),
}


@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_found(name: str) -> None:
    scope, edit, violation = BUGS[name]
    with planted(edit):
        result = search_scope(scope)
    assert violation in result.violation, str(result)
