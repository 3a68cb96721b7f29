"""The setting `upgrade_hold` distinguishes a new cluster from an old one at the first feature level."""

from dataclasses import replace

import pytest

from coordd.messages import levels
from tests.unit.server.support import MakeWorld


@pytest.mark.parametrize("is_member", [True, False])
def test_setting_holds_only_an_existing_cluster_at_the_first_level(make_world: MakeWorld, is_member: bool) -> None:
    world = make_world(lead=is_member, bootstrapped=is_member)
    world.node.commit_state(world.now)
    world.settings = replace(world.settings, upgrade_hold=True)
    world.restart()
    assert world.node.machine.feature_level == levels.FIRST
    assert world.parts.levels.holds_upgrade is is_member
