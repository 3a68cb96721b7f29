"""Tests that autopilot replaces dead voters with standbys."""

import time
from pathlib import Path

import msgspec
import pytest

from coordd.messages.autopilot import SetAutopilot
from tests.support.cluster import TOLERANT, ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.support.writers import Writers, violations


def voters(cluster: ServerCluster) -> set[str]:
    return {name for name, member in cluster.members().items() if member.voter}


def set_up(cluster: ServerCluster) -> None:
    cluster.bootstrap()
    with cluster.client() as client:
        client.write(SetAutopilot(TOLERANT))
    for name in ("s6", "s7"):
        standby = msgspec.structs.replace(cluster.join(name).add_request(), learner=True, standby=True)
        cluster.operate(standby)


@pytest.mark.timeout(900)
def test_two_of_five_die_in_turn_without_operator_action(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", 5, "[raft]\nelection_ms = 1000") as cluster:
        set_up(cluster)
        assert voters(cluster) == {"s1", "s2", "s3", "s4", "s5"}
        writers = Writers(cluster.seeds, each=1)
        writers.start()
        dead = set[str]()
        for victim in (cluster.leader(), cluster.followers()[0]):
            died = time.monotonic()
            victim.kill()
            dead.add(victim.name)
            # After a stall, a leader waits a minute before it declares a server dead.
            wait_for(lambda: len(voters(cluster) - dead) == 5, "five living voters again", timeout_s=5 * TIMEOUT_S)
            print(f"{victim.name} died: five voters after {time.monotonic() - died:.1f} s")
        records = writers.finish()
        assert sum(len(record.acknowledged) for record in records.values()) > 0
        assert not violations(records, cluster.read_all())
        back = cluster.named(min(dead))
        back.start()
        wait_for(lambda: (cluster.info(back) or {}).get("role") == "follower", "its return")
        assert back.name in cluster.members()
        assert back.name not in voters(cluster)
