"""The setting `upgrade_hold` distinguishes a new cluster from an old one at the first feature level."""

from dataclasses import replace

import pytest

from coordd.messages import levels
from tests.unit.server.support import MakeNode


@pytest.mark.parametrize("is_member", [True, False])
def test_setting_holds_only_an_existing_cluster_at_the_first_level(make_node: MakeNode, is_member: bool) -> None:
    harness = make_node(lead=is_member, bootstrapped=is_member)
    harness.node.commit_state(harness.now)
    harness.settings = replace(harness.settings, upgrade_hold=True)
    harness.restart()
    assert harness.node.machine.feature_level == levels.FIRST
    assert harness.parts.levels.holds_upgrade is is_member
