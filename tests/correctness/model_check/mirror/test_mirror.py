"""No order of events loses or invents a change of a copied prefix, and the search finds planted faults."""

import pytest

from coordd.state.datacenters import mirror_rules
from tests.correctness.model_check.mirror.moving import MOVES, MovingWorld
from tests.correctness.model_check.mirror.search import search
from tests.correctness.model_check.mirror.world import SCOPES, Side, Tables, World
from tests.correctness.model_check.raft.search import Result
from tests.correctness.sim.mutation import Edit, planted

SECONDS = 60.0


def searched(scope: str) -> Result:
    return search(MovingWorld(MOVES[scope]) if scope in MOVES else World(*SCOPES[scope]), SECONDS)


@pytest.mark.parametrize("scope", [*SCOPES, *MOVES])
def test_every_order_of_events(scope: str) -> None:
    result = searched(scope)
    assert not result.violation, str(result)
    assert result.complete, str(result)


def test_no_answer_to_an_earlier_comparison_fits_the_next_one() -> None:
    first, second = (mirror_rules.begun("p", "dc1", Tables(Side(index=index))) for index in (1, 2))
    assert mirror_rules.position(first) != mirror_rules.position(second)


def test_few_keys_may_go_without_a_question(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mirror_rules, "MAX_PARTS", 2)
    result = searched("copies")
    assert result.complete, str(result)


FAULTS = {
    "a part is applied wherever the copy has got to": (
        "late answers",
        Edit("coordd.state.datacenters.mirror_rules:_taken", "or part.after != position(copy)", ""),
        "no state there was so",
    ),
    "the next keys are sent without the changes of the first": (
        "copies",
        Edit("coordd.state.datacenters.mirror_rules:next_part", "(*changes, *keys)", "keys"),
        "no state there was so",
    ),
    "keys that are missing there are deleted without a question": (
        "own keys",
        Edit("coordd.state.datacenters.mirror_rules:_with_page", "and not copy.agreed", "and False"),
        "has concluded",
    ),
    "nothing is set aside": (
        "promotion",
        Edit("coordd.state.datacenters.mirror_rules:_replace", "if copy.is_only_here(written)", "if False"),
        "has thrown away",
    ),
    "a restore on the other side goes unnoticed": (
        "restore",
        Edit("coordd.state.datacenters.mirror_rules:_taken", "if part.forked and copy.lineage", "if False"),
        "has thrown away",
    ),
    "numbers that are used again go unnoticed": (
        "lost history",
        Edit("coordd.state.datacenters.mirror_rules:next_part", "or not there.has_had(after)", ""),
        "no state there was so",
    ),
    "a promotion keeps the epoch": (
        "two promotions",
        Edit("coordd.state.datacenters.mirror_rules:promoted", "epoch=copy.epoch + 1, ", ""),
        "writes, but was told",
    ),
    "the next holder does not wait for the last keys": (
        "there",
        Edit("coordd.state.datacenters.mirror_rules:take", "new.whole and not part.more", "new.whole"),
        "lacks what was written",
    ),
    "whoever copies everything is in charge": (
        "there",
        Edit("coordd.state.datacenters.mirror_rules:take", "or new.holder != cluster", ""),
        "both clusters write",
    ),
    "a claim to an earlier time counts": (
        "and there again",
        Edit("coordd.state.groups:has_taken", " and claim.epoch >= home.epoch", ""),
        "lets go too early",
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_planted_bug_is_found(name: str) -> None:
    scope, edit, found = FAULTS[name]
    with planted(edit):
        result = searched(scope)
    assert found in result.violation, str(result)
