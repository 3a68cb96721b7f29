"""Tests that the tables of the feature matrix agree with the docs and with each other."""

from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.e2e.matrix.__main__ import drills, select_pairs
from tests.e2e.matrix.accepted import ACCEPTED, Page, page
from tests.e2e.matrix.events import EVENTS
from tests.e2e.matrix.features import FEATURES

DOCS = Path(__file__).parents[3] / "docs"


@pytest.mark.parametrize("accepted", sorted({row[3] for row in ACCEPTED}))
def test_accepted_results_are_documented(accepted: Page) -> None:
    text = " ".join((DOCS / accepted.name).read_text(encoding="utf-8").split())
    assert accepted.words
    assert accepted.words in text


def test_parts_cover_each_pair_once() -> None:
    features, events = list(FEATURES), list(EVENTS)
    pairs = select_pairs(features, events, "1/1", "old")
    assert sorted(pairs) == sorted(
        pair for part in range(1, 8) for pair in select_pairs(features, events, f"{part}/7", "old")
    )
    assert {feature for feature, _ in pairs} == {*features}
    assert {event for _, event in pairs} >= {
        name for name, event in EVENTS.items() if not (event.disk_mib or event.is_drill_only)
    }


def test_drills_use_each_procedure() -> None:
    events = {event for _, event, _ in drills([], [], ["all"], "old")}
    assert {name for name, event in EVENTS.items() if event.is_drill_only} <= events <= {*EVENTS}


def test_accepted_outcomes_name_existing_features_and_events() -> None:
    for features, events, _, _ in ACCEPTED:
        assert {*events.split()} <= {*EVENTS}
        assert any(fnmatchcase(feature, features) for feature in FEATURES)


def test_undocumented_result_is_a_failure() -> None:
    assert "has lost it" in page("lease", "restored", "{}")
    assert page("key", "restored", "{}") == ""
    assert "Restart" in page("etcd-watch", "overtaken", "lost [5], twice []: n4n n6n")
