"""Tests when a server holds an upgrade."""

from dataclasses import replace
from pathlib import Path

import pytest

from coordd.messages import levels
from coordd.server.members.upgrade_hold import FILE, UpgradeHold
from tests.support.server.harness import MakeNode

OLD = levels.SUPPORTED - 1


def test_setting_holds_each_upgrade_until_it_is_finalized(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def restart() -> UpgradeHold:
        return UpgradeHold(tmp_path, by_default=True, is_new=False)

    assert restart().applies(OLD)
    restart().set(held=False)
    assert not restart().applies(OLD)
    monkeypatch.setattr(levels, "SUPPORTED", levels.SUPPORTED + 1)
    assert restart().applies(OLD + 1)


@pytest.mark.parametrize("by_default", [True, False])
def test_finalized_server_reports_whether_it_holds_the_next_upgrade(tmp_path: Path, by_default: bool) -> None:
    hold = UpgradeHold(tmp_path, by_default=by_default, is_new=False)
    hold.set(held=False)
    assert hold.applies(levels.SUPPORTED) is by_default


def test_setting_does_not_hold_a_new_cluster_but_holds_after_joining_an_old_one(tmp_path: Path) -> None:
    new = UpgradeHold(tmp_path, by_default=True, is_new=True)
    assert (new.applies(levels.FIRST), new.applies(OLD)) == (False, True)
    assert UpgradeHold(tmp_path, by_default=True, is_new=False).applies(levels.FIRST)


def test_nothing_is_held_or_stored_by_default(tmp_path: Path) -> None:
    assert not UpgradeHold(tmp_path, by_default=False, is_new=False).applies(OLD)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("content", [b"", b"\xff\0", b"finalized", b"finalized x"])
def test_damaged_file_holds(tmp_path: Path, content: bytes) -> None:
    (tmp_path / FILE).write_bytes(content)
    assert UpgradeHold(tmp_path, by_default=False, is_new=False).applies(OLD)


def test_adopted_hold_is_durable_and_concerns_one_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def restart() -> UpgradeHold:
        return UpgradeHold(tmp_path, by_default=False, is_new=False)

    restart().adopt(OLD)
    assert (restart().applies(OLD), restart().applies(OLD + 1)) == (True, False)
    monkeypatch.setattr(levels, "SUPPORTED", levels.SUPPORTED + 1)
    assert (restart().applies(OLD), restart().applies(OLD + 1)) == (True, False)


@pytest.mark.parametrize("is_member", [True, False])
def test_setting_holds_only_an_existing_cluster_at_the_first_level(make_node: MakeNode, is_member: bool) -> None:
    harness = make_node(bootstrapped=is_member, level=levels.FIRST)
    harness.advance(2)
    harness.node.commit_state(harness.now)
    harness.settings = replace(harness.settings, upgrade_hold=True)
    harness.restart()
    assert harness.node.machine.feature_level == levels.FIRST
    assert harness.parts.levels.holds_upgrade is is_member
