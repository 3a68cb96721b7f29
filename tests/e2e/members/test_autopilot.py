"""Servers die while nobody looks, and standbys take their places."""

import time
from pathlib import Path

import msgspec
import pytest

from coordd.messages.autopilot import Autopilot, SetAutopilot
from tests.e2e.cluster import ServerCluster
from tests.e2e.members.test_servers import addition
from tests.e2e.processes.test_kills import read_all
from tests.e2e.writers import Writers, violations
from tests.support.waiting import TIMEOUT_S, wait_for

CALM = Autopilot(last_contact_ms=10_000, max_trailing_logs=10_000)
"""On a busy machine a healthy server may be silent, and lack entries, for some seconds."""


def voters(cluster: ServerCluster) -> set[str]:
    return {name for name, member in cluster.members().items() if member.voter}


def set_up(cluster: ServerCluster) -> None:
    cluster.bootstrap()
    wait_for(lambda: (cluster.info(cluster.leader()) or {}).get("feature_level", 0) >= 2, "feature level 2")
    with cluster.client() as client:
        client.write(SetAutopilot(CALM))
    for name in ("s6", "s7"):
        standby = msgspec.structs.replace(addition(cluster.join(name)), learner=True, standby=True)
        cluster.operate(standby)


@pytest.mark.timeout(900)
def test_two_of_five_die_in_turn_without_operator_action(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", 5, "[raft]\nelection_ms = 1000") as cluster:
        set_up(cluster)
        assert voters(cluster) == {"s1", "s2", "s3", "s4", "s5"}
        writers = Writers([(one.client_address, one.keys.public) for one in cluster.servers], each=1)
        writers.start()
        dead = set[str]()
        for victim in (cluster.leader(), cluster.followers()[0]):
            died = time.monotonic()
            victim.kill()
            dead.add(victim.name)
            # A leader that stood still judges nobody for a minute.
            wait_for(lambda: len(voters(cluster) - dead) == 5, "five living voters again", timeout_s=5 * TIMEOUT_S)
            print(f"{victim.name} died: five voters after {time.monotonic() - died:.1f} s")
        books = writers.finish()
        assert sum(len(book.acknowledged) for book in books.values()) > 0
        assert not violations(books, read_all(cluster))
        back = cluster.named(min(dead))
        back.start()
        wait_for(lambda: (cluster.info(back) or {}).get("role") == "follower", "its return")
        assert back.name in cluster.members()
        assert back.name not in voters(cluster)
