"""The feature level is raised through the log, and a version that does not support it stops."""

from pathlib import Path
from typing import get_args

import pytest

from coordd.errors import UnsupportedError
from coordd.messages import levels
from coordd.messages.command import Command, Done, KvPut, RaiseFeatureLevel
from coordd.state.machine import Machine, examine
from tests.support.state.harness import StateHarness, entry, rows

NEXT = levels.SUPPORTED + 1


def test_every_kind_of_command_has_a_level_that_this_version_supports() -> None:
    assert set(levels.INTRODUCED) == set(get_args(Command))
    assert min(levels.INTRODUCED.values()) == levels.FIRST
    assert max(levels.INTRODUCED.values()) <= levels.SUPPORTED


def test_feature_level_is_raised_and_never_lowered(state: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(levels, "SUPPORTED", NEXT)
    before = state.machine.digest
    state.raise_level(NEXT)
    assert state.machine.feature_level == NEXT
    assert state.machine.digest != before
    for level in (NEXT, NEXT - 1, 0, -1):
        assert state.run(RaiseFeatureLevel(state.term, level)) == Done(state.index, ok=False)
    assert state.machine.feature_level == NEXT


def test_rule_95_raise_under_another_term_does_nothing(state: StateHarness) -> None:
    state.term = 7
    state.refused(RaiseFeatureLevel(6, 2))
    state.refused(RaiseFeatureLevel(6, 9))
    assert state.machine.feature_level == 1


def test_rule_95_version_that_does_not_know_the_level_stops_and_changes_nothing(state: StateHarness) -> None:
    state.done(KvPut("a", b"1"))
    before = rows(state.machine)
    batch = [(1, entry(KvPut("a", b"2"))), (1, entry(RaiseFeatureLevel(1, levels.SUPPORTED + 1)))]
    with pytest.raises(
        UnsupportedError, match=rf"^entry 3 of the log is of feature level {NEXT}, .* supports level {NEXT - 1}: "
    ):
        state.machine.apply(2, batch)
    assert rows(state.machine) == before
    assert state.machine.applied == 1


def test_rule_95_state_of_a_level_that_is_not_known_is_not_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = str(tmp_path / "state.db")
    with monkeypatch.context() as later:
        later.setattr(levels, "SUPPORTED", NEXT)
        state = StateHarness(path, level=NEXT)
        state.close()
    content = Path(path).read_bytes()
    for refuse in (examine, Machine.open):
        with pytest.raises(
            UnsupportedError, match=rf"state\.db is of feature level {NEXT}, this version .* level {NEXT - 1}"
        ):
            refuse(path)
    assert Path(path).read_bytes() == content
