"""`operator upgrade status` and `hold` name the oldest release to which servers can return."""

import pytest

from coordd.messages import levels
from coordd_cli.members.upgrade import Status, hold_summary, summary
from package_version import HISTORY, NEXT


def messages(level: int, supported: int) -> list[str]:
    statuses = [Status(name, NEXT, level, supported, holds=True) for name in ("s1", "s2")]
    return [summary(statuses), hold_summary(statuses, ["s1", "s2"])]


@pytest.mark.parametrize("level", range(levels.FIRST, levels.SUPPORTED + 1))
def test_oldest_release_with_the_clusters_level_is_named(level: int) -> None:
    oldest = next((each.release for each in HISTORY if each.release and each.level >= level), NEXT)
    for message in messages(level, supported=level) + messages(level, supported=level + 1):
        assert f"The oldest release that the servers can still run is {oldest}." in message


def test_no_release_is_named_for_a_level_of_a_newer_version() -> None:
    assert not any("release" in message for message in messages(levels.SUPPORTED + 1, levels.SUPPORTED + 1))


def test_no_release_is_named_if_no_server_has_responded() -> None:
    statuses = [Status("s1", None, None, None, None)]
    assert "release" not in summary(statuses) + hold_summary(statuses, ["s1"])
