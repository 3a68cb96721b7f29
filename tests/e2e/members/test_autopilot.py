"""Tests that autopilot replaces dead voters with standbys."""

from pathlib import Path

import pytest

from coordd.messages.autopilot import SetAutopilot
from tests.e2e.manual import steps
from tests.e2e.manual.cluster import ManualCluster
from tests.support.cluster import TOLERANT, ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for


def voters(cluster: ServerCluster) -> set[str]:
    return {name for name, member in cluster.members().items() if member.voter}


@pytest.mark.timeout(900)
def test_two_voters_die_in_turn_without_operator_action(tmp_path: Path) -> None:
    with ManualCluster(tmp_path, "[raft]\nelection_ms = 1000") as manual:
        manual.install()
        with manual.client() as client:
            client.write(SetAutopilot(TOLERANT))
        for name in ("delta", "echo"):
            steps.add_standby(manual, name)
        assert voters(manual) == {"alpha", "beta", "gamma"}
        dead = set[str]()
        with steps.losing_no_write(manual):
            for victim in (manual.leader(), manual.followers()[0]):
                victim.kill()
                dead.add(victim.name)
                # After a stall, a leader waits a minute before it declares a server dead.
                wait_for(lambda: len(voters(manual) - dead) == 3, "three living voters again", timeout_s=5 * TIMEOUT_S)
                manual.assert_works()
        back = manual.named(min(dead))
        back.start()
        wait_for(lambda: (manual.info(back) or {}).get("role") == "follower", "its return")
        assert back.name in manual.members()
        assert back.name not in voters(manual)
