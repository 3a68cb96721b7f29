"""Tests that the feature matrix can fail, and that its tables agree with each other."""

from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import pytest

from tests.e2e.matrix.accepted import ACCEPTED, REFUSALS, page
from tests.e2e.matrix.events import EVENTS
from tests.e2e.matrix.features import FEATURES, SHOWN
from tests.e2e.matrix.plan import Trial, plan_drills, plan_matrix
from tests.e2e.matrix.steps import CrashError
from tests.e2e.matrix.trial import run_trial
from tests.e2e.matrix.verdicts import decide_verdict
from tests.support import fork_server


def test_plan_has_each_pair_once() -> None:
    planned = sorted((feature, trial.event) for trial in plan_matrix() for feature in trial.features)
    assert planned == sorted(
        (name, event_name)
        for event_name, event in EVENTS.items()
        for name, feature in FEATURES.items()
        if event.affects(feature) and not event.is_drill_only
    )
    assert {feature for feature, _ in planned} == {*FEATURES} == {*SHOWN}


def test_drills_use_each_procedure() -> None:
    events = {trial.event for trial in plan_drills(["all"])}
    assert {name for name, event in EVENTS.items() if event.is_drill_only} <= events <= {*EVENTS}


def test_accepted_outcomes_name_existing_features_and_events() -> None:
    for features, events, _, _ in (*ACCEPTED, *REFUSALS):
        assert {*events.split()} <= {*EVENTS}
        assert any(fnmatchcase(feature, features) for feature in FEATURES)


def test_undocumented_result_is_a_failure() -> None:
    assert page("lease", "restored", "{}") == "docs/backup.md#after-a-restore"
    assert page("key", "restored", "{}") == ""
    assert page("etcd-watch", "overtaken", "lost [5], twice []: n4n n6n") == "docs/from-etcd.md#main-differences"


def test_unlisted_refusal_is_a_failure() -> None:
    assert not decide_verdict("key", "restored", before="one", difference="", refusal="").is_fault
    assert decide_verdict("key", "restored", before="one", difference="", refusal="coordctl: internal error").is_fault
    assert decide_verdict("history", "upgraded", before="one", difference="[]", refusal="anything").is_fault


def test_listed_refusal_must_happen_with_its_message_and_without_effect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.e2e.matrix.accepted.REFUSALS", (("key", "restored", "*is in use", ""),))
    verdict = partial(decide_verdict, "key", "restored", before="one")
    assert verdict(difference="", refusal="the key is in use").word == "refused"
    assert verdict(difference="", refusal="another reason").is_fault
    assert verdict(difference="", refusal="").is_fault
    assert verdict(difference="two", refusal="the key is in use").is_fault
    assert Trial(("key",), "restored") in plan_matrix(), "the refusal would also affect the cluster's other features"


def test_features_that_share_a_cluster_survive_a_restore() -> None:
    verdicts = run_trial(Trial(("key", "binary-value", "external-node"), "restored"), "")
    assert [verdict.word for verdict in verdicts] == ["right"] * 3


def test_crash_of_the_event_is_no_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    run = fork_server.run

    def crash_in_backups(name: str, words: list[str], *more: Any, **options: Any) -> object:
        return run(name, words, *more, **options | ({"first": "1 / 0"} if words[:2] == ["backup", "save"] else {}))

    monkeypatch.setattr(fork_server, "run", crash_in_backups)
    with pytest.raises(CrashError, match="ZeroDivisionError"):
        run_trial(Trial(("key",), "restored"), "")
